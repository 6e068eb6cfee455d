# SPDX-License-Identifier: Apache-2.0
"""`farmctl lab`: builds a whole cluster on this machine, and injects faults into it."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.usage import BAD_TIMING, LAB_PACKAGE_MISSING
from farmd.config.farm.values import TIMINGS, AttachMode, Delivery, Profile
from farmd.interfaces.cli.output import print_note, table
from farmd.interfaces.cli.session import Session, verb
from farmd.lab.lab import Lab, LabStatus
from farmd.lab.plan import COMPOSE_DEBIAN, DEFAULT_DEBIAN, LabPlan, NetworkManager, Routing
from farmd.lab.servers import Server
from farmd.model.cluster.nodes import Power

NameOption = Annotated[str, typer.Option("--name", help="Which lab: 1 to 8 lower-case letters and digits")]
HostArgument = Annotated[str, typer.Argument(metavar="HOST", help="node1 or n1, client1 or c1, witness")]
NetworkOption = Annotated[
    int,
    typer.Option(
        "--network", min=0, max=1, help="Which of its cables: 0 for clients, 1 for the second heartbeat network"
    ),
]
ServersOption = Annotated[
    int | None,
    typer.Option("--servers", help="Instead of nodes: whole Debian servers with systemd, farmd not installed"),
]
PackageOption = Annotated[
    list[str] | None,
    typer.Option(
        "--package",
        metavar="NAME|FILE",
        help="With --servers: install on them a package of Debian's, or a .deb file; repeatable",
    ),
]
DebianOption = Annotated[
    list[int] | None,
    typer.Option("--debian", metavar="12|13", help="With --servers: their release, 12 by default; repeat it to mix"),
]
ContainersOption = Annotated[
    str,
    typer.Option("--containers", metavar="docker|podman", help="With --servers: Debian 13 with it, and with Compose"),
]
ManagerOption = Annotated[
    list[NetworkManager] | None,
    typer.Option(
        "--network-manager",
        metavar="|".join(NetworkManager),
        help="With --servers: they configure their own network; repeat it to mix",
    ),
]
ProfileOption = Annotated[
    Profile, typer.Option("--profile", help="Without a majority of nodes: exclusive serves nobody, available goes on")
]
DeliveryOption = Annotated[
    Delivery, typer.Option("--delivery", help="How packets reach the nodes; external adds HAProxy in front")
]


@verb()
def demo(session: Session) -> None:
    """Build a cluster here, break it, and show what clients saw.

    Three nodes in network namespaces serve one VIP: a drain, a pulled cable, a frozen farmd, a dead web server. Exit
    0 only if every promise held. Needs root; leaves nothing behind, also after Ctrl-C.
    """
    from farmd.lab.demo import run

    raise typer.Exit(run(json_output=session.json))


@verb()
def up(
    session: Session,
    name: NameOption = "lab",
    nodes: Annotated[int, typer.Option("--nodes", help="How many nodes serve")] = 3,
    servers: ServersOption = None,
    package: PackageOption = None,
    debian: DebianOption = None,
    network_manager: ManagerOption = None,
    containers: ContainersOption = "",
    clients: Annotated[int, typer.Option("--clients", help="How many client hosts")] = 2,
    networks: Annotated[int, typer.Option("--networks", help="2 adds a second heartbeat network")] = 1,
    witness: Annotated[bool, typer.Option("--witness", help="Add a witness")] = False,
    console: Annotated[
        bool, typer.Option("--console", help="Run farm-web on every node, and print the console's addresses and login")
    ] = False,
    profile: ProfileOption = Profile.EXCLUSIVE,
    timing: Annotated[
        str, typer.Option("--timing", help="How fast nodes notice a failure: `timing` of farm.toml")
    ] = "default",
    delivery: DeliveryOption = Delivery.FLOOD,
    attach_mode: Annotated[
        AttachMode, typer.Option("--attach-mode", help="How the filter is attached; native needs --delivery directed")
    ] = AttachMode.AUTO,
    routing: Annotated[
        Routing, typer.Option("--routing", help="Put each host behind a router, in its own subnet or with a /32")
    ] = Routing.NONE,
    strict_switch: Annotated[
        bool, typer.Option("--strict-switch", help="Like a hypervisor's: it floods nothing, and drops foreign MACs")
    ] = False,
    edge: Annotated[
        bool, typer.Option("--edge", help="Add the host `internet`, behind delay, loss and a stateful firewall")
    ] = False,
) -> None:
    """Build the lab, or complete it. Safe to repeat.

    Nodes with farmd and nginx, clients, a switch between them. Commands that reach other nodes need --console: `apply`,
    `rollback`, `node remove`, and all with `--node`.
    """
    if timing not in TIMINGS:
        raise BAD_TIMING.error(text=repr(timing), known=TIMINGS)
    files = _existing([Path(file) for file in package or () if file.endswith(".deb")])
    plan = LabPlan(
        name=name,
        nodes=nodes if servers is None else servers,
        servers=servers is not None,
        packages=tuple(package_name for package_name in package or () if not package_name.endswith(".deb")),
        debian=tuple(debian or [COMPOSE_DEBIAN if containers else DEFAULT_DEBIAN]),
        containers=containers,
        network_managers=tuple(network_manager or ()),
        clients=clients,
        networks=networks,
        witness=witness,
        console=console,
        profile=profile,
        timing=timing,
        delivery=delivery,
        attach_mode=attach_mode,
        routing=routing,
        strict_switch=strict_switch,
        edge=edge,
    )
    lab = Lab(plan)
    lab.up(print_note)
    if plan.servers:
        _install_packages([lab.server(host.name) for host in plan.members], files)
        step = f"Work on a server: farmctl lab exec --name {name} node1 bash"
    else:
        step = f"Ask a node: farmctl lab exec --name {name} node1 farmctl status --wait"
        if not console:
            print_note("farm-web does not run: for `apply` or `--node`, build the lab with --console")
    text = f"lab {name} is up. {step}"
    if console:
        _show_console(session, lab, text)
    else:
        _report_change(session, name, "up", text)


def _show_console(session: Session, lab: Lab, text: str) -> None:
    """Make the lab's consoles reachable from this machine, and print `text` with their URLs.

    Unless the lab has whole servers (`--servers`), this also waits for the nodes, creates an account and prints its
    password.
    """
    from farmd.lab import console

    urls = console.publish(lab.plan)
    data: dict[str, Any] = {"urls": urls}
    lines = [text, *(f"Console of {node}: {url}" for node, url in urls.items())]
    if lab.plan.servers:
        lines.append("Each answers once its server is in a cluster. Make a login there with `farmctl user add`")
    else:
        print_note("waiting for the nodes")
        password = console.make_login(lab)
        data |= {"user": console.USER, "password": password}
        lines.append(f"Sign in as {console.USER} with the password {password}")
    lines.append("Your browser will warn of the certificate, which the lab has made itself")
    session.emit("Lab", {"name": lab.plan.name, "change": "up", "console": data}, "\n".join(lines))


def _existing(files: Sequence[Path]) -> Sequence[Path]:
    """Return `files`. Raise BadRequest if one is missing."""
    if missing := next((file for file in files if not file.is_file()), None):
        raise LAB_PACKAGE_MISSING.error(path=missing)
    return files


def _install_packages(servers: Sequence[Server], files: Sequence[Path]) -> None:
    for server in servers:
        for file in files:
            print_note(f"installing {file.name} on {server.name}")
            server.install(file)


@verb()
def add(
    session: Session,
    name: NameOption = "lab",
    package: Annotated[
        list[Path] | None, typer.Option("--package", metavar="FILE", help="Install this .deb file on it; repeatable")
    ] = None,
) -> None:
    """Add a fresh server to a lab of whole servers.

    It has the next name and address, and the packages of Debian's that the others began with. It is in no cluster.
    """
    files = _existing(package or ())
    server = Lab.open(name).add_server(print_note)
    _install_packages([server], files)
    text = f"{server.name} is up. Work on it: farmctl lab exec --name {name} {server.name} bash"
    session.emit("Lab", {"name": name, "change": "add", "host": server.name}, text)


@verb()
def down(session: Session, name: NameOption = "lab") -> None:
    """Remove the lab with its hosts, processes and files. Safe to repeat."""
    try:
        lab = Lab.open(name)
    except FarmError:
        # The lab's plan is missing, or another version wrote it. The lab's name is enough to find what is left.
        lab = Lab(LabPlan(name=name))
    lab.down()
    _report_change(session, name, "down", f"lab {name} is gone")


@verb()
def status(session: Session, name: NameOption = "lab") -> None:
    """Show the lab's hosts, processes and what is broken."""
    lab_status = Lab.open(name).status()
    rows = [
        (host_status.host.name, host_status.host.kind, str(host_status.host.addresses[0].ip), host_status.summary)
        for host_status in lab_status.hosts
    ]
    cuts = [f"cut: {source} -> {target}" for source, target in lab_status.cuts]
    shown = "\n".join([table(("HOST", "KIND", "ADDRESS", "RUNS"), rows), *cuts])
    session.emit("LabStatus", _status_data(lab_status), shown)


@verb(context_settings={"allow_interspersed_args": False})
def execute(
    session: Session,
    host: HostArgument,
    command: Annotated[list[str], typer.Argument(metavar="COMMAND...", help="What to run there")],
    name: NameOption = "lab",
) -> None:
    """Run COMMAND on a host, with this terminal.

    /etc/farmd, /run/farmd and /var/lib/farmd are that host's, and this machine's systemd is out of reach.
    Write options of farmctl before HOST. farmctl ends with the exit status of COMMAND.
    """
    argv = Lab.open(name).command(host, command[command[0] == "--" :], own_files=True)
    # A farmctl that was called by its path is found there, too.
    os.environ["PATH"] = os.pathsep.join([*os.get_exec_path(), str(Path(sys.executable).parent)])
    os.execvp(argv[0], argv)


@verb()
def kill(
    session: Session,
    node: HostArgument,
    name: NameOption = "lab",
    daemon: Annotated[
        bool, typer.Option("--daemon", help="Kill only farmd; the engine drains the node after 30 s")
    ] = False,
) -> None:
    """Kill a node's farmd and engine with SIGKILL. Its filter must stop by itself when the lease is over."""
    lab = Lab.open(name)
    (lab.kill_daemon if daemon else lab.kill)(node)
    _report_change(session, name, "kill", f"farmd on {node} is killed")


@verb()
def stop(session: Session, node: HostArgument, name: NameOption = "lab") -> None:
    """Ask a node's farmd to end, as systemd does (SIGTERM)."""
    Lab.open(name).stop(node)
    _report_change(session, name, "stop", f"farmd on {node} was asked to stop")


@verb()
def freeze(session: Session, node: HostArgument, name: NameOption = "lab") -> None:
    """Freeze a node's farmd and engine (SIGSTOP). Its filter must stop by itself when the lease is over."""
    Lab.open(name).freeze(node)
    _report_change(session, name, "freeze", f"farmd on {node} is frozen")


@verb()
def thaw(session: Session, node: HostArgument, name: NameOption = "lab") -> None:
    """Let a frozen node go on (SIGCONT)."""
    Lab.open(name).thaw(node)
    _report_change(session, name, "thaw", f"farmd on {node} goes on")


@verb()
def start(session: Session, node: HostArgument, name: NameOption = "lab") -> None:
    """Start a node's farmd (and nginx) again.

    That also brings a node back after `farmctl node leave`.
    """
    Lab.open(name).start(node)
    _report_change(session, name, "start", f"farmd on {node} is started")


@verb()
def power(
    session: Session,
    host: HostArgument,
    change: Annotated[
        Power, typer.Argument(metavar="on|off|reboot|cut", help="cut: what was not flushed to the disk is lost")
    ],
    name: NameOption = "lab",
) -> None:
    """Switch a server on or off, reboot it, or cut its power. For labs of `lab up --servers`.

    A server that is off still answers pings, and refuses connections. To make it silent, run `link-down` first.
    Then run `link-up` before you switch it on.
    """
    Lab.open(name).power(host, change)
    _report_change(session, name, "power", f"{host}: {change}")


@verb()
def cut(
    session: Session,
    source: Annotated[str, typer.Argument(metavar="FROM")],
    target: Annotated[str, typer.Argument(metavar="TO")],
    name: NameOption = "lab",
) -> None:
    """Drop packets from host FROM to host TO, in that direction only."""
    Lab.open(name).cut(source, target)
    _report_change(session, name, "cut", f"{source} -> {target} is cut")


@verb()
def split(
    session: Session,
    groups: Annotated[
        list[str], typer.Argument(metavar="HOST,HOST...", help="The hosts of one group; at least two groups")
    ],
    name: NameOption = "lab",
) -> None:
    """Split the network into groups of hosts.

    Hosts of different groups no longer reach each other. Hosts that you do not name belong to the first group.
    """
    Lab.open(name).split([group.split(",") for group in groups])
    _report_change(session, name, "split", f"split: {' | '.join(groups)}")


@verb()
def link_down(session: Session, host: HostArgument, name: NameOption = "lab", network: NetworkOption = 0) -> None:
    """Pull a host's cable."""
    Lab.open(name).link_down(host, network)
    _report_change(session, name, "link-down", f"the link of {host} is down")


@verb()
def link_up(session: Session, host: HostArgument, name: NameOption = "lab", network: NetworkOption = 0) -> None:
    """Plug a host's cable in again."""
    Lab.open(name).link_up(host, network)
    _report_change(session, name, "link-up", f"the link of {host} is up")


@verb()
def heal(session: Session, name: NameOption = "lab") -> None:
    """Undo every cut and split, and plug every cable in."""
    Lab.open(name).heal()
    _report_change(session, name, "heal", "the network is whole")


def _report_change(session: Session, name: str, change: str, text: str) -> None:
    session.emit("Lab", {"name": name, "change": change}, text)


def _status_data(seen: LabStatus) -> dict[str, Any]:
    hosts = [
        {
            "name": host_status.host.name,
            "kind": host_status.host.kind,
            "namespace": host_status.host.namespace,
            "addresses": [str(interface.ip) for interface in host_status.host.addresses],
            "present": host_status.present,
            "processes": [
                {"pid": process.pid, "part": process.part, "stopped": process.stopped}
                for process in host_status.processes
            ],
            "links_down": list(host_status.links_down),
        }
        for host_status in seen.hosts
    ]
    return {"name": seen.plan.name, "hosts": hosts, "cuts": [list(pair) for pair in seen.cuts]}
