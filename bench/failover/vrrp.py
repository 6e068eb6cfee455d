# SPDX-License-Identifier: Apache-2.0
"""keepalived in a lab: one node has the VIPs, nginx runs on all. VRRP 3, since 2 knows whole seconds only."""

from __future__ import annotations

import time
from collections.abc import Sequence

from farmd.base.errors import TimedOut
from farmd.lab import netns
from farmd.lab.lab import Lab
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import PORT_BY_CONNECTION, VIP, VIP6, Host

KEEPALIVED = {"keepalived": "keepalived"}
"""The command and the package it comes in, for `netns.require_tools`."""
_ROUTER = 51
_GLOBALS = """global_defs {
    script_user root
    enable_script_security
    vrrp_version 3
    vrrp_rt_priority 50
    vrrp_rlimit_rttime 1000000
}
"""
"""By default, the kernel kills the real-time process when it runs for 10 ms on end, as it does on a slow machine."""
_CONFIG = """vrrp_script web {{
    script "/bin/bash -c '</dev/tcp/127.0.0.1/{port}'"
    interval 1
    timeout 1
    fall 1
    rise 1
}}
vrrp_instance farm {{
    interface eth0
    state BACKUP
    virtual_router_id {router}
    priority {priority}
    advert_int {advert_s}
    virtual_ipaddress {{ {vip}/32 dev eth0 }}
    virtual_ipaddress_excluded {{ {vip6}/128 dev eth0 }}
    track_script {{ web }}
}}
"""
_BYSTANDER = """vrrp_instance every{advert_ms} {{
    interface eth0
    state BACKUP
    virtual_router_id {router}
    priority {priority}
    advert_int {advert_s}
    virtual_ipaddress {{ 198.51.100.{router}/32 dev eth0 }}
}}
"""
_SETTLE_S = 5.0


class Bystanders:
    """keepalived beside farmd on every node: an instance for each advert interval, whose address nobody uses."""

    def __init__(self, lab: Lab, adverts_ms: Sequence[int]) -> None:
        self._lab, self._adverts_ms = lab, adverts_ms
        self._at_start = dict.fromkeys(adverts_ms, 0)

    def start(self) -> None:
        """Returns when the last node has all addresses."""
        for host in reversed(self._lab.plan.serving):
            instances = (
                _BYSTANDER.format(advert_ms=ms, advert_s=ms / 1000, router=router, priority=100 + host.number)
                for router, ms in enumerate(self._adverts_ms, _ROUTER)
            )
            _start(self._lab, host, "".join(instances))
        time.sleep(_SETTLE_S)
        if not all(self._promotions(self._lab.plan.serving[-1], ms) for ms in self._adverts_ms):
            raise TimedOut("keepalived", "an instance has no master", "Read its log")
        self._at_start = self.failovers()

    def failovers(self) -> dict[int, int]:
        """By interval, how often a backup has made itself master since the start; two at once count once."""
        backups = self._lab.plan.serving[:-1]
        return {ms: max(self._promotions(one, ms) for one in backups) - self._at_start[ms] for ms in self._adverts_ms}

    def _promotions(self, host: Host, advert_ms: int) -> int:
        return (self._lab.plan.home(host) / "keepalived.log").read_text().count(f"(every{advert_ms}) Entering MASTER")


class Vrrp:
    """keepalived on every node of a lab, in place of farmd; with real-time priority, as farmd's engine has it."""

    def __init__(self, lab: Lab, advert_s: float) -> None:
        """`advert_s`: how often the master says that it lives. A backup takes over after three that are missing."""
        self._lab = lab
        self._advert_s = advert_s

    def start(self) -> None:
        """Take farmd, its filter and its VIPs away, and let keepalived serve."""
        running = list(filter(self._runs_farmd, self._lab.plan.serving))
        for host in running:
            self._lab.api(host.name).leave(force=True, within_s=0)
        self._wait("farmd has left", lambda: not any(map(self._runs_farmd, self._lab.plan.serving)))
        for host in running:
            config = str(self._lab.plan.home(host) / "farm.toml")
            netns.tool(netns.enter(host.namespace, _purge(config)), subject=host.name)
        for host in self._lab.plan.serving:
            self.join(host.name)
        self._wait("somebody has the VIP", lambda: self.master() is not None)

    def stop(self) -> None:
        """End keepalived on all nodes."""
        for host in self._lab.plan.serving:
            self.leave(host.name)
        files = [self._lab.plan.home(host) / "keepalived.pid" for host in self._lab.plan.serving]
        self._wait("it has ended", lambda: not any(file.exists() for file in files))

    def master(self) -> str | None:
        """The node that has the VIP; None if none has, or several."""
        found = [host.name for host in self._lab.plan.serving if self._has_vip(host)]
        return found[0] if len(found) == 1 else None

    def join(self, node: str) -> None:
        """Start keepalived on a node."""
        host = self._lab.plan.host(node)
        text = _CONFIG.format(
            port=PORT_BY_CONNECTION,
            router=_ROUTER,
            priority=100 + host.number,
            advert_s=self._advert_s,
            vip=VIP,
            vip6=VIP6,
        )
        _start(self._lab, host, text)

    def leave(self, node: str) -> None:
        """Ask keepalived on a node to end, which hands the VIP over."""
        pid = (self._lab.plan.home(self._lab.plan.host(node)) / "keepalived.pid").read_text().strip()
        netns.tool(["kill", pid], subject=node)

    def wait_settled(self, node: str | None = None) -> None:
        """Wait until one node, or this one, has the VIP and has had it for a while."""
        self._wait("one node has the VIP", lambda: self.master() is not None and node in (None, self.master()))
        time.sleep(1)

    def _runs_farmd(self, host: Host) -> bool:
        parts = {process.part for process in netns.processes(host.namespace)}
        return bool(parts & {ProcessRole.DAEMON, ProcessRole.ENGINE})

    def _has_vip(self, host: Host) -> bool:
        return f" {VIP}/32 " in netns.tool(
            ["ip", "-n", host.namespace, "-4", "addr", "show", "eth0"], subject=host.name
        )

    def _wait(self, what: str, condition: object, seconds: float = 60) -> None:
        deadline = time.monotonic() + seconds
        while not condition():  # type: ignore[operator]
            if time.monotonic() > deadline:
                raise TimedOut("keepalived", f"{seconds:.0f} s were not enough until {what}", "Read its log")
            time.sleep(0.1)


def _start(lab: Lab, host: Host, text: str) -> None:
    home = lab.plan.home(host)
    config = home / "keepalived.conf"
    config.write_text(_GLOBALS + text)
    argv = ["keepalived", "--vrrp", "--dont-fork", "--log-console", "--use-file", str(config)]
    argv += ["--pid", str(home / "keepalived.pid"), "--vrrp_pid", str(home / "vrrp.pid")]
    netns.start_detached(host.namespace, argv, log=home / "keepalived.log")


def _purge(config: str) -> list[str]:
    import sys

    return [sys.executable, "-m", "farmd.daemon", "--config", config, "--purge"]
