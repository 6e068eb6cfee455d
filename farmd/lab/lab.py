# SPDX-License-Identifier: Apache-2.0
"""Builds a lab, injects faults, heals them and removes the lab. Each action may be called from a process of its own."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.lab import (
    HOST_WITHOUT_FARMD,
    HOST_WITHOUT_LINK,
    LAB_BUSY,
    LAB_CANNOT_GROW,
    LAB_EXISTS,
    LAB_PROCESS_MISSING,
    LAB_STATE_UNREADABLE,
    LAB_WITHOUT_ROUTER,
    LAB_WITHOUT_SERVERS,
    NO_SUCH_LAB,
)
from farmd.base.places import DEFAULT_SOCKET, LABS_DIR
from farmd.client import Client
from farmd.config.farm.values import AttachMode, Delivery, Profile
from farmd.host.net import ethtool
from farmd.lab import container_engines, edge, isolation, netns, network_managers, pool, render, router
from farmd.lab.mirrors import forget_mirrors
from farmd.lab.netns import Process, ProcessRole
from farmd.lab.plan import PIN_DIR, POOL_PORT, POOL_TLS_PORT, VIP, Host, HostKind, LabPlan, NetworkManager, Routing
from farmd.lab.servers import Server, forget, kill_server, wait_free
from farmd.model.cluster.nodes import Power
from farmd.model.network.rules import Address

FARMD_PARTS = (ProcessRole.DAEMON, ProcessRole.ENGINE)
_STREAM_LINES = 1 << 15
_SERVER_TOOLS = {"systemd-nspawn": "systemd-container", "mmdebstrap": "mmdebstrap", "mkfs.ext4": "e2fsprogs"}


@dataclass(frozen=True, slots=True)
class HostStatus:
    """The state of one host: its processes, and which of its cables are pulled."""

    host: Host
    present: bool
    processes: tuple[Process, ...]
    links_down: tuple[str, ...]

    @property
    def summary(self) -> str:
        """The host's processes and pulled cables in one line, such as "daemon, engine, 2 nginx, eth0 down"."""
        if not self.present:
            return "gone"
        seen = Counter(f"{process.part}{' (stopped)' if process.stopped else ''}" for process in self.processes)
        words = [part if count == 1 else f"{count} {part}" for part, count in seen.items()]
        words += [f"{device} down" for device in self.links_down]
        return ", ".join(words) or "idle"


@dataclass(frozen=True, slots=True)
class LabStatus:
    """A lab as it is now. `cuts` are directed pairs of switch ports that the switch drops."""

    plan: LabPlan
    hosts: tuple[HostStatus, ...]
    cuts: tuple[tuple[str, str], ...]


class Lab:
    """One farm on this machine.

    `up` writes down what it is about to build before it builds, so `down` removes everything even if the process that
    built it was killed. Errors: NotPermitted without root, FarmError with the package to install, KernelError when
    `ip`, `nft` or a process fails.
    """

    def __init__(self, plan: LabPlan) -> None:
        self.plan = plan

    @classmethod
    def open(cls, name: str, *, run_dir: Path = LABS_DIR, pin_dir: Path = PIN_DIR) -> Lab:
        """Return the existing lab called `name` on this machine. Raises NotFound if there is none."""
        plan = _read_plan(LabPlan(name, run_dir=run_dir, pin_dir=pin_dir))
        if plan is None:
            raise NO_SUCH_LAB.error(lab=name)
        return cls(plan)

    # -- building and removing ------------------------------------------------------------------------------------

    def up(self, progress: Callable[[str], None] = lambda _: None) -> None:
        """Build the lab unless it is there, and start those of its processes and servers that do not run.

        The remains of a half-built lab are removed first, and so is a build that fails. Raises FarmError if a complete
        lab of this name has another plan. `progress` gets a line for each step.
        """
        extra = {"haproxy": "haproxy"} if self.plan.balancers else {}
        netns.require_tools(extra | (_SERVER_TOOLS if self.plan.servers else {}))
        with self._build_lock():
            present = _read_plan(self.plan)
            if present is not None and present != self.plan and _is_whole(present):
                raise LAB_EXISTS.error(lab=self.plan.name)
            if present != self.plan or not _is_whole(self.plan):
                self._remove()
                try:
                    self._build(progress)
                except BaseException:
                    self._remove()
                    raise
            for host in self.plan.balancers:
                self._start_balancer(host)
            for host in self.plan.members:
                self._start_missing(host, progress)
            for host in self.plan.members if self.plan.servers else ():
                self.server(host.name).wait_up()

    def add_server(self, progress: Callable[[str], None] = lambda _: None) -> Server:
        """Plug a fresh server into the switch, boot it, and return it. It has the next name, and no farmd."""
        plan = self.plan
        if not plan.servers:
            raise LAB_WITHOUT_SERVERS.error(lab=plan.name)
        # A witness has the number after the last node's, and the guards of a router or strict switch are fixed.
        if plan.witness or plan.is_routed or plan.strict_switch:
            raise LAB_CANNOT_GROW.error(lab=plan.name)
        with self._build_lock():
            self.plan = replace(plan, nodes=plan.nodes + 1)
            _write_plan(self.plan)
            host = self.plan.members[-1]
            self._connect([host])
            self._make_servers([host], progress)
            self._start_missing(host, progress)
        server = self.server(host.name)
        server.wait_up()
        return server

    def down(self) -> None:
        """Remove namespaces, processes, pins and files, whatever state they are in. Safe to repeat."""
        netns.require_tools()
        with self._build_lock():
            self._remove()

    def status(self) -> LabStatus:
        """Return the lab's hosts, processes and cut links as the kernel shows them. A node's API has the cluster's
        status.
        """
        hosts = tuple(self._host_status(host) for host in self.plan.hosts)
        return LabStatus(self.plan, hosts, self._cuts())

    # -- hosts ----------------------------------------------------------------------------------------------------

    def exec(self, host: str, argv: Sequence[str], *, timeout: float | None = None) -> subprocess.CompletedProcess[str]:
        """Run `argv` on `host`, and return its exit status and captured output. A failure raises nothing.

        Raises `subprocess.TimeoutExpired` after `timeout` seconds.
        """
        return subprocess.run(self.command(host, argv), capture_output=True, text=True, check=False, timeout=timeout)

    def command(self, host: str, argv: Sequence[str], *, own_files: bool = False) -> list[str]:
        """Return the command line that runs `argv` on `host`, for callers that start it themselves.

        farmctl asks that host's farmd. With `own_files`, /etc/farmd, /run/farmd and /var/lib/farmd are the host's too,
        but what the command mounts ends with it. A whole server always has its own files.
        """
        target = self.plan.host(host)
        if self.plan.servers and target.is_member:
            return self.server(host).command(argv)
        home = self.plan.home(target)
        if own_files:
            argv = isolation.with_own_files(self.plan.name, home, argv)
        variables = [f"{name}={value}" for name, value in isolation.environment(home).items()]
        return ["env", *variables, *netns.enter(target.namespace, argv)]

    def server(self, host: str) -> Server:
        """Return the member `host` as a `Server` that can be rebooted and powered off. Refused in a lab without
        servers.
        """
        member = self._member(host)
        if not self.plan.servers:
            raise LAB_WITHOUT_SERVERS.error(lab=self.plan.name)
        own_links = [link.device for link in member.links] if self.plan.network_managers else []
        return Server(member.name, member.namespace, self.plan.home(member), own_links)

    def api(self, host: str) -> Client:
        """Return a client for the local API of the member `host`."""
        if self.plan.servers:
            return Client(self.server(host).path(str(DEFAULT_SOCKET)))
        return Client(self.plan.home(self._member(host)) / "api.sock")

    def kill(self, host: str) -> None:
        """Kill the daemon and engine of `host` with SIGKILL. Its filter and nginx stay, so the lease must stop it."""
        self.send_signal(host, FARMD_PARTS, signal.SIGKILL)

    def kill_application(self, host: str) -> None:
        """Kill the nginx of `host` with SIGKILL. `start` brings it back."""
        self.send_signal(host, (ProcessRole.NGINX,), signal.SIGKILL)

    def kill_daemon(self, host: str) -> None:
        """Kill only the daemon of `host` with SIGKILL. Its engine lives on for its grace period."""
        self.send_signal(host, (ProcessRole.DAEMON,), signal.SIGKILL)

    def stop(self, host: str) -> None:
        """Ask a node's daemon to end as a service manager would (SIGTERM)."""
        self.send_signal(host, (ProcessRole.DAEMON,), signal.SIGTERM)

    def freeze(self, host: str, parts: Sequence[ProcessRole] = FARMD_PARTS) -> None:
        """Stop the processes `parts` of `host` with SIGSTOP; by default its daemon and engine."""
        self.send_signal(host, parts, signal.SIGSTOP)

    def thaw(self, host: str, parts: Sequence[ProcessRole] = FARMD_PARTS) -> None:
        """Continue the processes `parts` of `host` with SIGCONT, after `freeze`."""
        self.send_signal(host, parts, signal.SIGCONT)

    def send_signal(self, name: str, parts: Sequence[ProcessRole], number: signal.Signals) -> None:
        """Send the signal `number` to the processes `parts` of the member `name`. Raises FarmError if none of them
        runs.
        """
        host = self._member(name)
        # The daemon first: one that sees its engine die starts another at once.
        order = sorted(netns.processes(host.namespace), key=lambda process: process.part is not ProcessRole.DAEMON)
        hit = [
            process for process in order if process.part in parts and netns.send_signal(host.namespace, process, number)
        ]
        if not hit:
            raise LAB_PROCESS_MISSING.error(host=host.name, processes=" or ".join(parts))

    def start(self, host: str) -> None:
        """Start those of farmd, nginx and the lab's other programs that do not run on the member `host`.

        In a lab of whole servers, this powers the server on instead.
        """
        self._start_missing(self._member(host), lambda _: None)

    def power(self, host: str, change: Power) -> None:
        """Switch a whole server on or off, reboot it, or cut its power; returns when that is done."""
        server = self.server(host)
        match change:
            case Power.ON:
                server.power_on()
                server.wait_up()
            case Power.OFF:
                server.power_off()
            case Power.REBOOT:
                server.reboot()
            case Power.CUT:
                server.power_cut()

    # -- the wire -------------------------------------------------------------------------------------------------

    def link_down(self, host: str, network: int = 0) -> None:
        """Pull the cable of `host`: its carrier goes, and the switch forgets what it learned on that port.

        `network` is 0 for the service network, and 1 for the second heartbeat network.
        """
        self._link(host, network, up=False)

    def link_up(self, host: str, network: int = 0) -> None:
        """Plug the cable of `host` in again. `network` is 0 for the service network, and 1 for the second one."""
        self._link(host, network, up=True)

    def cut(self, source: str, target: str) -> None:
        """Drop all traffic from the host `source` to the host `target` on every network; the way back stays open.

        The name `gateway` stands for the lab's gateway.
        """
        self._cut([(source, target)])

    def split(self, groups: Sequence[Sequence[str]]) -> None:
        """Partition the network into `groups` of host names, so that hosts of different groups cannot reach each other.

        Hosts that no group names belong to the first.
        """
        self._cut(render.split_pairs(self.plan, groups))

    def heal(self) -> None:
        """Undo every cut and split, and plug every cable in."""
        netns.nft(self.plan.switch, render.HEAL_RULES + (router.HEAL_RULES if self.plan.is_routed else ""))
        commands = "".join(render.link_command(link, up=True) for host in self.plan.hosts for link in host.links)
        netns.ip_batch(self.plan.switch, commands)

    def route_vip(self, vip: Address | str, *hosts: str) -> None:
        """Have the lab's router send packets for `vip` to `hosts`, as a provider does.

        Several hosts share them by ECMP, and without any they reach nobody. Raises FarmError unless the lab is routed.
        """
        self._need_router()
        netns.ip_batch(
            self.plan.switch, router.route_command(ip_address(vip), [self.plan.host(host) for host in hosts])
        )

    def foreign_frames(self) -> dict[str, int]:
        """Return, by host, how many frames the router or the strict switch has dropped for a foreign MAC."""
        if not self.plan.strict_switch:
            self._need_router()
        argv = netns.enter(self.plan.switch, ["nft", "-j", "list", "counters", "table", *router.GUARD_TABLE.split()])
        listing = json.loads(netns.tool(argv, subject=self.plan.switch))
        counters = [entry["counter"] for entry in listing["nftables"] if "counter" in entry]
        return {counter["name"]: counter["packets"] for counter in counters if counter["packets"]}

    # -- how it is done -------------------------------------------------------------------------------------------

    def _need_router(self) -> None:
        """Raise LAB_WITHOUT_ROUTER unless this is a routed lab."""
        if not self.plan.is_routed:
            raise LAB_WITHOUT_ROUTER.error(lab=self.plan.name)

    def _cut(self, pairs: Sequence[tuple[str, str]]) -> None:
        """Drop all traffic from the first host of each of `pairs` to the second, at the switch and the router."""
        rules = render.cut_rules(self.plan, pairs)
        if self.plan.is_routed:
            host = self.plan.host
            rules += router.cut_rules((host(a), host(b)) for a, b in pairs if render.GATEWAY_NAME not in (a, b))
        netns.nft(self.plan.switch, rules)

    @contextlib.contextmanager
    def _build_lock(self) -> Iterator[None]:
        """Hold the lock for building or removing this lab, or raise LAB_BUSY. The lock ends with its process."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as lock:
            try:
                lock.bind(f"\0farmd-lab/{self.plan.directory}")
            except OSError as error:
                raise LAB_BUSY.error(lab=self.plan.name) from error
            yield

    def _build(self, progress: Callable[[str], None]) -> None:
        """Create the lab's namespaces, cables, packet filters and files, and mark the lab as complete."""
        plan = self.plan
        make_folder(plan.directory)
        _write_plan(plan)
        progress(f"switch and {len(plan.hosts)} hosts")
        netns.tool(["ip", "netns", "add", plan.switch], subject=plan.switch)
        netns.write_sysctls(plan.switch, router.SYSCTLS if plan.is_routed else render.sysctls(None))
        netns.ip_batch(plan.switch, render.switch_batch(plan))
        self._connect(plan.hosts)
        netns.nft(plan.switch, render.switch_rules())
        if plan.is_routed:
            netns.ip_batch(plan.switch, router.router_batch(plan))
            netns.nft(plan.switch, router.router_rules())
        if plan.is_routed or plan.strict_switch:
            netns.nft(plan.switch, router.guard_rules(plan))
        for host in plan.balancers:
            plan.home(host).mkdir()
            (plan.home(host) / "haproxy.cfg").write_text(render.haproxy_cfg(plan))
        if plan.edge:
            edge.build(plan)
        if plan.servers:
            self._make_servers(plan.members, progress)
        else:
            self._write_files()
        (plan.directory / "whole").touch()

    def _connect(self, hosts: Sequence[Host]) -> None:
        plan = self.plan
        for host in hosts:
            netns.tool(["ip", "netns", "add", host.namespace], subject=host.namespace)
            netns.write_sysctls(host.namespace, render.sysctls(host))
        netns.ip_batch(plan.switch, render.cable_batch(plan, hosts))
        netns.bridge_batch(plan.switch, render.port_batch(plan, hosts))
        if plan.attach_mode is AttachMode.NATIVE:
            self._prepare_native(hosts)
        for host in hosts:
            netns.ip_batch(host.namespace, render.host_batch(host))

    def _prepare_native(self, hosts: Sequence[Host]) -> None:
        """Set the offloads of the hosts' veth pairs so that native XDP works on them as it does on real network cards.

        The switch's end takes what native XDP sends (it does so with GRO on), and hosts compute their checksums: veth
        leaves that undone, which XDP cannot know.
        """
        for host in hosts:
            for link in host.links:
                netns.in_namespace(self.plan.switch, partial(ethtool.switch, link.port, ethtool.GRO, True))
                netns.in_namespace(host.namespace, partial(ethtool.switch, link.device, ethtool.TX_CHECKSUM, False))

    def _make_servers(self, hosts: Sequence[Host], progress: Callable[[str], None]) -> None:
        from farmd.lab import serverdisk

        with ThreadPoolExecutor() as pool:  # Copying a disk takes seconds.
            copies = []
            for host in hosts:
                network = network_managers.setup(self.plan.network_manager_of(host), host)
                engine = container_engines.SETUPS[self.plan.containers]
                packages = self.plan.packages + network.packages + engine.packages
                image = serverdisk.disk(packages, progress, self.plan.debian_of(host))
                site, stream = render.nginx_site(host, "/var/www/stream.txt"), _stream(host)
                files = (
                    {"etc/nginx/conf.d/farm.conf": site, "var/www/stream.txt": stream} | network.files | engine.files
                )
                copies.append(pool.submit(self.server(host.name).prepare, image, files, network.units))
        for copy in copies:
            copy.result()

    def _write_files(self) -> None:
        from farmd.control.joining import founding  # Slow to import, and only `up` needs it.
        from farmd.control.revisions.files import ClusterFiles

        keys = founding.new_keys(self.plan.name)
        for host in self.plan.members:
            home = self.plan.home(host)
            (home / "nginx" / "tmp").mkdir(parents=True)
            (home / "state").mkdir()
            text = render.farm_toml(self.plan, host)
            (home / "farm.toml").write_text(text)  # Its [node] table stays.
            founding.write(home, ClusterFiles(text, keys), host.name, str(host.addresses[0].ip))
            (home / "nginx" / "nginx.conf").write_text(render.nginx_conf(host))
            (home / "nginx" / "stream.txt").write_text(_stream(host))
            # nginx's worker gives up root before it reads stream.txt.
            for folder in (home / "nginx" / "tmp", home / "nginx", home, self.plan.directory, self.plan.run_dir):
                folder.chmod(0o755)

    def _start_missing(self, host: Host, progress: Callable[[str], None]) -> None:
        """Start those of nginx, the pool application, farmd and farm-web that `host` should run and does not.

        In a lab of whole servers, this powers the server on instead. `progress` gets a line about it.
        """
        if self.plan.servers:
            progress(f"{host.name} boots")
            self.server(host.name).power_on()
            return
        home = self.plan.home(host)
        running = {process.part for process in netns.processes(host.namespace)}
        if host.kind is HostKind.NODE and ProcessRole.NGINX not in running:
            prefix = f"{home / 'nginx'}/"
            argv = ["nginx", "-p", prefix, "-c", f"{prefix}nginx.conf", "-e", f"{prefix}error.log"]
            netns.start_detached(host.namespace, argv, log=home / "nginx.log")
        if self.plan.pool and host.kind is HostKind.NODE and ProcessRole.POOL not in running:
            self._start_pool(host)
        if ProcessRole.DAEMON not in running:
            self._start_daemon(host, progress)
        if self.plan.console and ProcessRole.WEB not in running:
            argv = [
                sys.executable,
                "-P",
                "-m",
                "farmd.interfaces.web",
                "--folder",
                str(home),
                "--socket",
                str(home / "api.sock"),
            ]
            netns.start_detached(host.namespace, argv, log=home / "web.log")

    def _start_daemon(self, host: Host, progress: Callable[[str], None]) -> None:
        progress(f"farmd on {host.name}")
        home = self.plan.home(host)
        argv = [sys.executable, "-P", "-m", "farmd.daemon", "--config", str(home / "farm.toml")]
        netns.start_detached(host.namespace, argv, log=home / "farmd.log", environment=isolation.environment(home))

    def _start_pool(self, host: Host) -> None:
        home = self.plan.home(host)
        replace_file(home / pool.CERTIFICATE, pool.new_certificate(str(VIP)).encode(), mode=0o600)
        argv = [sys.executable, "-P", "-m", "farmd.lab.pool", host.name, str(home), str(POOL_PORT), str(POOL_TLS_PORT)]
        netns.start_detached(host.namespace, argv, log=home / "pool.log")

    def _start_balancer(self, host: Host) -> None:
        home = self.plan.home(host)
        if ProcessRole.HAPROXY not in {process.part for process in netns.processes(host.namespace)}:
            argv = ["haproxy", "-db", "-f", str(home / "haproxy.cfg")]
            netns.start_detached(host.namespace, argv, log=home / "haproxy.log")

    def _remove(self) -> None:
        namespaces = [name for name in netns.namespaces() if self.plan.owns_namespace(name)]
        for namespace in namespaces:
            kill_server(namespace)
            netns.clear(namespace)
        # A pin keeps its program attached, so pins go before the interfaces they hold on to.
        shutil.rmtree(self.plan.pins, ignore_errors=True)
        for disk in self.plan.directory.glob("*/disk.img"):
            wait_free(disk)
        for namespace in namespaces:
            forget(namespace)
            netns.delete_namespace(namespace)
        isolation.remove_mount_points(self.plan.name)
        forget_mirrors(self.plan.directory)
        shutil.rmtree(self.plan.directory, ignore_errors=True)
        with contextlib.suppress(OSError):  # other labs live there too, and each has its folder before its pins
            self.plan.run_dir.rmdir()
            self.plan.pin_dir.rmdir()

    def _member(self, name: str) -> Host:
        """Return the host called `name`. Raises FarmError unless it is a member of the cluster."""
        host = self.plan.host(name)
        if not host.is_member:
            raise HOST_WITHOUT_FARMD.error(host=host.name)
        return host

    def _link(self, name: str, network: int, *, up: bool) -> None:
        host = self.plan.host(name)
        if not 0 <= network < len(host.links):
            raise HOST_WITHOUT_LINK.error(host=host.name, network=network, links=len(host.links))
        netns.ip_batch(self.plan.switch, render.link_command(host.links[network], up=up))

    def _host_status(self, host: Host) -> HostStatus:
        """Return the processes and pulled cables of `host`, or that its namespace is gone."""
        if host.namespace not in netns.namespaces():
            return HostStatus(host, False, (), ())
        links = json.loads(netns.tool(["ip", "-n", self.plan.switch, "-json", "link"], subject=self.plan.switch))
        up = {link["ifname"] for link in links if "UP" in link["flags"]}
        down = tuple(link.device for link in host.links if link.port not in up)
        return HostStatus(host, True, tuple(netns.processes(host.namespace)), down)

    def _cuts(self) -> tuple[tuple[str, str], ...]:
        """Return the pairs of switch ports (from, to) between which the switch drops traffic."""
        if self.plan.switch not in netns.namespaces():
            return ()
        argv = netns.enter(self.plan.switch, ["nft", "-j", "list", "set", *render.TABLE.split(), "cuts"])
        listing = json.loads(netns.tool(argv, subject=self.plan.switch))
        sets = [entry["set"] for entry in listing["nftables"] if "set" in entry]
        pairs = [element["concat"] for entry in sets for element in entry.get("elem", [])]
        return tuple(sorted((source, target) for source, target in pairs))


def make_folder(path: Path) -> None:
    """Create the folder `path` with its parents, retrying if another lab's removal deletes the parent meanwhile."""
    for _ in range(100):
        with contextlib.suppress(FileNotFoundError):
            path.mkdir(parents=True, exist_ok=True)
            return
    path.mkdir(parents=True, exist_ok=True)


def _stream(host: Host) -> str:
    """Return the text of the long file that nginx on `host` sends slowly, to hold connections open."""
    return f"{host.name} holds this connection open\n" * _STREAM_LINES


def _state_file(plan: LabPlan) -> Path:
    return plan.directory / "lab.json"


def _write_plan(plan: LabPlan) -> None:
    """Store `plan` in the lab's folder, so that other processes can open and remove the lab."""
    fields = {key: value for key, value in asdict(plan).items() if key not in ("run_dir", "pin_dir")}
    replace_file(_state_file(plan), f"{json.dumps(fields, indent=2)}\n".encode(), mode=0o644)


def _read_plan(like: LabPlan) -> LabPlan | None:
    try:
        fields = json.loads(_state_file(like).read_text())
        kinds: dict[str, Any] = {
            "profile": Profile,
            "delivery": Delivery,
            "attach_mode": AttachMode,
            "routing": Routing,
        }
        fields = {key: tuple(value) if isinstance(value, list) else value for key, value in fields.items()}
        fields["network_managers"] = tuple(map(NetworkManager, fields.get("network_managers", ())))
        # A plan that an earlier release has stored lacks newer keys.
        return replace(like, **fields | {key: kind(fields[key]) for key, kind in kinds.items() if key in fields})
    except FileNotFoundError:
        return None
    except (ValueError, TypeError) as error:
        raise LAB_STATE_UNREADABLE.error(path=_state_file(like), cause=error, lab=like.name) from error


def _is_whole(plan: LabPlan) -> bool:
    """Return whether the lab was built to its end and nobody removed a namespace since."""
    expected = {plan.switch, *(host.namespace for host in (*plan.hosts, *plan.far_hosts))}
    return (plan.directory / "whole").exists() and expected <= set(netns.namespaces())
