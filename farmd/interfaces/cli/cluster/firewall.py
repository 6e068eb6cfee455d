# SPDX-License-Identifier: Apache-2.0
"""`farmctl node firewall`, and the question with which `init`, `join` and `module add` offer to open ports."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.host import FIREWALL_FAILED
from farmd.base.findings.catalogue.usage import BAD_NETWORK, NO_PORTS_TO_OPEN
from farmd.base.places import DEFAULT_CONFIG
from farmd.interfaces.cli.options import ConfigOption
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import Session, verb
from farmd.model.plans import ChangePlan, PlanStep

if TYPE_CHECKING:
    from farmd.config.farm.values import FarmConfig
    from farmd.host.firewall.control import FirewallData
    from farmd.host.firewall.openings import Network, Opening

_QUESTION = "Open these ports?"
FirewallYes = Annotated[bool, typer.Option("--yes", "-y", help="Open ports in the firewall without asking")]
Examine = Callable[[bool], "FirewallData"]
"""Looks at the firewall of one node, and opens its ports if the argument is true."""


@verb()
def firewall(
    session: Session,
    opens: Annotated[bool, typer.Option("--open", help="Open them, now and for every boot")] = False,
    sources: Annotated[
        list[str] | None,
        typer.Option(
            "--from",
            metavar="NETWORK",
            help="Another address or network that needs the cluster's ports, such as a witness's; repeatable",
        ),
    ] = None,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Show or open the ports that this node's firewall closes.

    farmd knows firewalld, ufw and plain nftables. It opens the ports of services for everybody, private ones for the
    nodes and `allow_from`, the cluster's own ports for this node's network, and a mirror's port for its other node.
    Each is opened only on the interface by which its traffic comes. It closes nothing. Needs root, but no farmd.
    """
    from farmd.config.farm import reader
    from farmd.config.farm.values import MEMBERSHIP_PORT
    from farmd.control.joining import founding
    from farmd.host.firewall import control, needs

    source_networks = [_parse_network(text) for text in sources or ()]
    if reader.without_farm(config) is None:
        openings = needs.of_config(reader.load(config), source_networks)
    elif source_networks:
        openings = needs.to_join(
            founding.address_towards(source_networks[0][source_networks[0].num_addresses // 2]),
            source_networks,
            MEMBERSHIP_PORT,
        )
    else:
        raise NO_PORTS_TO_OPEN.error()
    if opens:
        session.agree(lambda: _opening_plan(control.examine(openings, opens=False)))
    data = control.examine(openings, opens=opens)
    session.emit("Firewall", data, _format_report(data))


def _opening_plan(data: FirewallData) -> ChangePlan:
    steps = tuple(PlanStep("open", f"Open {port} in {data['firewall']}") for port in data["closed"])
    return ChangePlan("Open this node's ports", steps, details="\n".join(data["commands"]))


def _parse_network(text: str) -> Network:
    """Parse the address or network of `--from`. Raise FarmError if it is invalid."""
    try:
        return ip_network(text, strict=False)
    except ValueError as error:
        raise BAD_NETWORK.error(text=repr(text)) from error


def _format_report(data: FirewallData) -> str:
    """Return the text that tells which needed ports the firewall closes, or which were just opened."""
    if not data["firewall"]:
        return (
            "Neither firewalld, ufw nor nftables closes ports by default on this node.\n"
            "farmd leaves rules that drop single ports alone: see `nft list ruleset` and `iptables-save`."
        )
    if not data["closed"]:
        return f"{data['firewall']} has a rule for each port that this node needs."
    if data["opened"]:
        return f"Opened in {data['firewall']}:{_indented(data['closed'])}\n{data['remark']}".rstrip()
    closed, commands = _indented(data["closed"]), _indented(data["commands"])
    return f"{data['firewall']} closes:{closed}\nWith --open, farmctl runs:{commands}"


def _indented(lines: Sequence[str]) -> str:
    return "".join(f"\n    {line}" for line in lines)


def offer_here(openings: Sequence[Opening], *, yes: bool, question: str = _QUESTION) -> bool:
    """Offer to open the ports of `openings` in this node's firewall, and return whether opening was agreed to.

    `question` is asked only if a port is closed. With `yes` the ports are opened without asking.
    """
    from farmd.host.firewall import control

    return offer_to_open(
        {"this node": lambda opens: control.examine(openings, opens=opens)}, yes=yes, question=question
    )


def offer_for_module(session: Session, config: Path, name: str, *, yes: bool) -> None:
    """Offer to open the firewall ports of the module `name` on the nodes that serve it.

    `config` is the path of farm.toml; if that cannot be loaded, nothing is done. With `yes` the ports are opened
    without asking.
    """
    from farmd.config.farm import reader
    from farmd.config.module.proxying import upstreams
    from farmd.config.module.reach import ports_of
    from farmd.host.firewall import needs

    try:
        farm = reader.load(config)
    except FarmError:  # The command goes on to report that.
        return
    for module in (candidate for candidate in farm.modules if candidate.name == name):
        if module.pair and module.pair.nodes:
            offer_for_mirror(session, module.pair.nodes, module.pair.port, yes=yes)
        nodes = module.pair.nodes if module.pair else [member.name for member in farm.nodes]
        proxied_ports = [port for upstream in upstreams(module, farm.modules) for port in upstream.ports]
        if proxied_ports := proxied_ports or farm.ports_between_nodes(module):
            offer_to_open({node: _peer_port_examiner(session, node, proxied_ports, nodes) for node in nodes}, yes=yes)
        private = [port for port in ports_of(module) if port.is_private]
        for port in private:
            numbers = [f"{port.ports[0]}-{port.ports[-1]}/{port.protocol}"]
            if sources := list(map(str, needs.private_sources(farm, module, port))):
                offer_to_open(
                    {node: _node_examiner(session, node, numbers, "", (), sources) for node in nodes}, yes=yes
                )
        closed = {(port.protocol, port.ports) for port in private}
        rules = [rule for rule in module.rules if (rule.protocol, rule.ports) not in closed]
        rules = [] if module.floating else rules  # Those of a floating VIP would open every port.
        ports = [f"{rule.ports[0]}-{rule.ports[-1]}/{rule.protocol}{'6' * (rule.vip.version == 6)}" for rule in rules]
        vips = [str(rule.vip) for rule in rules]
        offer_to_open({node: _node_examiner(session, node, ports, "", vips) for node in nodes if ports}, yes=yes)


def offer_for_new_node(session: Session, config: FarmConfig, *, yes: bool) -> None:
    """Offer to open the ports that this new node needs in the firewalls of the other nodes of `config`.

    With `yes` the ports are opened without asking.
    """
    from farmd.host.firewall import needs

    servers = {}
    for node in config.nodes if config.me in config.nodes else ():
        if node != config.me and (ports := needs.ports_at_peer(config, node.name)):
            servers[node.name] = _node_examiner(session, node.name, [f"{port}/tcp" for port in ports], config.me.name)
    offer_to_open(servers, yes=yes)


def offer_for_mirror(session: Session, nodes: Sequence[str], port: int, *, yes: bool) -> None:
    """Offer to open a mirror's TCP `port` in the firewall of each of its two `nodes`, for the other node.

    With `yes` the port is opened without asking.
    """
    pairs = zip(nodes, reversed(nodes), strict=True)
    offer_to_open({node: _node_examiner(session, node, [f"{port}/tcp"], peer) for node, peer in pairs}, yes=yes)


def _node_examiner(
    session: Session, node: str, ports: Sequence[str], peer: str, vips: Sequence[str] = (), sources: Sequence[str] = ()
) -> Examine:
    """Return a function that checks `ports` in the firewall of `node` through farmd's API, and can open them.

    `ports` are written like `80/tcp`. `peer` is the one node that needs them, or "" for the networks `sources`, or else
    for everybody. `vips` are the addresses at which clients use them.
    """

    def examine(opens: bool) -> FirewallData:
        """Return which of the ports the node's firewall closes, and open those if `opens` is true."""
        # Nodes of a hand-made cluster take no commands from the network.
        is_here = session.client().status().node == node
        client = replace(session, node=None if is_here else node).client()
        data: FirewallData = client.firewall(ports, peer=peer, opens=opens, vips=vips, sources=sources).data
        return data

    return examine


def _peer_port_examiner(session: Session, node: str, ports: Sequence[int], peers: Sequence[str]) -> Examine:
    """Return a function that checks, and can open, the TCP `ports` in the firewall of `node` for all `peers`."""

    def examine(opens: bool) -> FirewallData:
        """Check the ports for each peer, open them if `opens` is true, and merge the reports into one."""
        reports = []
        for peer in peers:
            reports.append(_node_examiner(session, node, [f"{port}/tcp" for port in ports], peer)(opens))
            if not reports[-1]["firewall"]:  # Each look starts a process on the node.
                break
        data = max(reports, key=lambda report: len(report["closed"])).copy()
        data["closed"] = [opening for report in reports for opening in report["closed"]]
        return data

    return examine


def offer_to_open(servers: Mapping[str, Examine], *, yes: bool, question: str = _QUESTION) -> bool:
    """Show the ports that the firewalls of `servers` close, ask `question`, and open them if the user agrees.

    `servers` has, by name, a function that examines one firewall. With `yes` the ports are opened without asking, and
    the result is True. Otherwise it is False if no port is closed, or the user does not agree. Never fails, and never
    waits without a terminal: the ports may be open in a way that farmd does not see.
    """
    from concurrent.futures import ThreadPoolExecutor

    def examine_all(names: Sequence[str], opens: bool) -> dict[str, FirewallData]:
        """Check the firewalls of the servers `names` in parallel, and return the reports that list closed ports.

        With `opens`, those ports are also opened. A server that fails is left out.
        """
        reports = {}
        with ThreadPoolExecutor() as workers:
            for name, future in {name: workers.submit(servers[name], opens) for name in names}.items():
                try:
                    reports[name] = future.result()
                except FarmError as error:
                    if FIREWALL_FAILED.matches(error):  # A node that is away is reported elsewhere.
                        print_note(f"farmctl: the firewall of {name}: {error}")
        return {name: data for name, data in reports.items() if data["closed"]}

    if not yes:
        if not (closed := examine_all(list(servers), False)):
            return False
        for name, data in closed.items():
            print_note(f"{data['firewall']} on {name} closes:{_indented(data['closed'])}")
        if not (sys.stdin.isatty() and typer.confirm(question, default=True, err=True)):
            print_note(
                "farmctl: they stay closed. To open them, add --yes, or run `farmctl node firewall --open` there later"
            )
            return False
    for name, data in examine_all(list(servers), True).items():
        print_note(f"opened in {data['firewall']} on {name}:{_indented(data['closed'])}\n{data['remark']}".rstrip())
    return True
