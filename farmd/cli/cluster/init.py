# SPDX-License-Identifier: Apache-2.0
"""`farmctl init`, `invite` and `join`: from bare servers to a cluster."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from farmd.base.errors import BadRequest, FarmError, Refused
from farmd.cli.cluster.configuration import AloneOption
from farmd.cli.cluster.firewall import FirewallYes, offer_here
from farmd.cli.output import note
from farmd.cli.session import Session, verb
from farmd.findings.catalogue.founding import PORT_NOT_SERVED, SERVER_CANNOT_SERVE, SERVER_WAS_REMOVED
from farmd.model.rules import RuleBook, ServicePorts
from farmd.operations.members import warn_of_missing_vote
from farmd.operations.progress import wait_until
from farmd.operations.undrain import SERVES_S, give_up_lost

if TYPE_CHECKING:
    from farmd.config.farm.values import FarmConfig
    from farmd.doctor.finding import Diagnosis
    from farmd.joining.farm_text import NewMember
    from farmd.model.rules import Address

_UNITS_S = 30


@verb()
def init(
    session: Session,
    vip: Annotated[str, typer.Option("--vip", metavar="ADDRESS", help="The address that the servers will share")],
    port: Annotated[
        list[str] | None,
        typer.Option(
            "--port",
            metavar="PORT",
            help="A port that they serve there: 80, 53/udp or 30000-30099. Repeat it for more; a module opens its own",
        ),
    ] = None,
    name: Annotated[
        str, typer.Option("--name", help="The cluster's name; clusters on one network need different names")
    ] = "web",
    timing: Annotated[
        str,
        typer.Option(
            "--timing",
            metavar="NAME",
            help="How soon a silent server counts as failed: default (0.5 s), fast (0.3 s), "
            "or slow (5 s) for virtual machines that pause",
        ),
    ] = "default",
    yes: FirewallYes = False,
) -> None:
    """Make this server the first one of a new cluster.

    Checks the server, writes /etc/farmd, offers to open ports in the firewall, starts farmd, and prints the line that
    lets the next server in. To undo it, run `systemctl stop farmd farm-engine farm-web farm-drain` and
    `farmd --purge`, and move /etc/farmd/farm.toml away.
    """
    from farmd.config.farm.values import TIMINGS
    from farmd.install import wheel
    from farmd.joining import farm_text, founding
    from farmd.joining.caller import PORT
    from farmd.revisions.files import ClusterFiles

    try:
        address = ip_address(vip)
    except ValueError as error:
        raise BadRequest("--vip", f"{vip!r} is not an IP address", "Give an address that no server has yet") from error
    if timing not in TIMINGS:
        raise BadRequest("--timing", f"there is no timing {timing!r}", f"Use one of {', '.join(TIMINGS)}")
    ports = _parse_ports(port or ())
    if _is_member_already(session, address, ports):
        return
    wheel.ensure(note)
    founding.check_new(founding.FOLDER)
    own = founding.address_beside(address)
    founding.check_free(address, own)
    me = farm_text.NewMember(os.uname().nodename, 0, str(own))
    files = ClusterFiles(farm_text.with_timing(_first_text(name, me, address, ports), timing), founding.new_keys(name))
    founding.write(founding.FOLDER, files, me.name, me.address)
    note(f"this server is {me.name} at {me.address}; its files are in {founding.FOLDER}")
    _examine(founding.FOLDER)
    _offer_ports(yes=yes)
    _start(session, me.name)
    invited = session.client().invite().data
    missing, served = _missing_service(session), ", ".join(map(str, ports))
    serves = f"{me.name} has {vip}, but {missing}" if missing else f"{me.name} serves {vip}:{served}"
    if not ports:
        serves = f"{me.name} has {vip}; `farmctl module add` opens a port there"
    text = (
        f"{serves}.\n\n"
        f"The console is at https://{own}:{PORT}. Make an account for yourself first: farmctl user add NAME\n\n"
    )
    session.emit("Invitation", invited, text + invitation(invited), node=me.name)


@verb(any_node=True)
def invite(session: Session, alone: AloneOption = False) -> None:
    """Print the command that lets one more server join. That command works once, for ten minutes.

    With --alone this server goes on without the servers that it cannot reach. Make sure that those servers are off.
    """
    if alone:
        session.follow(give_up_lost(session))
    answer = session.client().invite(alone=alone)
    session.show(answer, invitation(answer.data))


@verb()
def join(
    session: Session,
    address: Annotated[str, typer.Argument(metavar="ADDRESS", help="The address of any server of the cluster")],
    token: Annotated[
        str,
        typer.Argument(
            metavar="TOKEN", help="The token that `farmctl init` or `invite` printed; - reads it from stdin"
        ),
    ],
    witness: Annotated[
        bool, typer.Option("--witness", help="This server only votes and serves no clients; it may be a small machine")
    ] = False,
    yes: FirewallYes = False,
) -> None:
    """Let this server join the cluster of ADDRESS.

    The cluster serves its clients meanwhile. First both servers check that they can work together. Nothing changes
    before that check has passed, except that farmctl offers to open ports in the firewall, and installs its units
    after pipx. To undo the join, run `farmctl remove NODE` on another server. A cluster of two servers and a witness
    goes on when either server fails.
    """
    from farmd import __version__
    from farmd.config.farm import reader
    from farmd.doctor import ask_host, examine, host
    from farmd.host.firewall import needs
    from farmd.install import wheel
    from farmd.joining import caller, echo, founding, frames
    from farmd.joining.token import JoinToken
    from farmd.revisions.archive import RevisionArchive
    from farmd.revisions.files import FARM_TOML
    from farmd.revisions.revision import Revision

    known = JoinToken.parse(sys.stdin.readline().strip() if token == "-" else token)
    try:
        there = ip_address(address)
        if _is_member_already(session, there):
            return
        wheel.ensure(note)
        founding.check_new(founding.FOLDER)
        own = str((founding.address_towards if witness else founding.address_beside)(there))
    except ValueError as error:
        raise BadRequest(
            "ADDRESS", f"{address!r} is not an IP address", "Copy the line that the other server printed"
        ) from error
    _judge(host.judge_without_filter(ask_host.ask(examine.PINS)) if witness else examine.bare())
    authority = caller.authority_of(address, known)
    name = os.uname().nodename
    about = {"secret": known.secret.hex(), "name": name, "address": own, "version": __version__, "is_witness": witness}
    member = caller.RemoteServer(address, authority)
    _stop_web()
    heartbeat_port = member.heartbeat_port()
    openings = needs.to_join(ip_address(own), [ip_network(there)], heartbeat_port)
    yes |= offer_here(openings, yes=yes, question="Open these ports, and then those of the cluster's services?")
    with echo.answering(own, heartbeat_port, caller.PORT), frames.answering(ip_address(own)):
        got = member.post("/v1/join", "Admission", about)
    name, revision = got["name"], Revision.unpack(got["revision"])
    founding.write(founding.FOLDER, revision.files, name, own)
    RevisionArchive(reader.load(founding.FOLDER / FARM_TOML).state_dir).add(revision)
    note(f"this server is {name} at {own}, and belongs to the cluster {got['farm']} now")
    _offer_ports(yes=yes)
    _start(session, name)
    session.follow(warn_of_missing_vote(session))
    missing = _missing_service(session)
    does = "votes" if witness else f"is in, but {missing}" if missing else "serves"
    session.done(f"{name} {does}. See `farmctl status`; let another server in with `farmctl invite`.", node=name)


def _parse_ports(texts: Iterable[str]) -> list[ServicePorts]:
    """The values of `--port`, each once. Raises BadRequest."""
    try:
        ports = list(dict.fromkeys(map(ServicePorts.parse, texts)))
    except ValueError as error:
        raise BadRequest("--port", str(error), "Write for example 80, 53/udp or 30000-30099") from error
    for one, other in combinations(ports, 2):
        if one.overlaps(other):
            raise BadRequest("--port", f"{one} and {other} overlap", "Name each port once")
    return ports


def _is_member_already(session: Session, address: Address, ports: Iterable[ServicePorts] = ()) -> bool:
    """Whether this server is already in the cluster that has `address`, as when a playbook runs again.

    An interrupted `init` or `join` may have written the files without starting farmd. Then this function starts farmd.
    Raises Refused if the cluster does not serve `ports`, or has removed this server.
    """
    from farmd.config.farm import reader
    from farmd.joining import founding
    from farmd.revisions.files import FARM_TOML

    try:
        config = reader.load(founding.FOLDER / FARM_TOML)
    except FarmError:  # farm.toml is missing or invalid.
        return False
    others = {one for member in config.members if member.id != config.me.id for one in member.addresses}
    if address not in {*config.vips, *others}:
        return False
    name, farm = config.me.name, config.farm
    book = RuleBook(config.rules)
    for port in (one for one in ports if not all(book.find(address, one.protocol, number) for number in one.ports)):
        raise PORT_NOT_SERVED.error(address=address, port=str(port), farm=farm, path=founding.FOLDER / FARM_TOML)
    status = None
    with suppress(FarmError):  # farmd does not run.
        status = session.client().status().data
    if status is not None and status["farm"] == farm:
        for problem in status["problems"]:
            if problem.get("explains_all"):  # The cluster has removed this server.
                raise SERVER_WAS_REMOVED.error(me=name, cause=problem["text"], remedy=problem["next_step"])
        session.done(f"{name} is in cluster {farm} already: nothing to do.", node=name)
        return True
    _start(session, name)
    session.done(f"{name} was a member of cluster {farm} already, and had not started. It runs now.", node=name)
    return True


def invitation(data: Mapping[str, str]) -> str:
    """The text that shows the `farmctl join` command for a new server."""
    line = f"farmctl join {data['address']} {data['token']}"
    return f"To let another server join, run this line on it within ten minutes:\n\n    {line}\n"


def _first_text(farm: str, me: NewMember, vip: Address, ports: Sequence[ServicePorts]) -> str:
    """The farm.toml of the first server, with a delivery that its network allows."""
    from farmd.config.farm import reader
    from farmd.config.farm.values import Delivery
    from farmd.joining import farm_text, founding, frames

    router = founding.gateway() if vip.version == 4 else None
    if router is None:
        why = "this server has no default route" if vip.version == 4 else "the VIP is an IPv6 address"
        note(
            f"{why}, so farm.toml has no `gateway`: if one of two servers fails, the other server stops serving, too. "
            "Before the second server joins, set `gateway` there to your router's address, and run `farmctl apply`. "
            "Or let a third server join"
        )
    text = farm_text.first(farm, me, vip, ports, router)
    if frames.floods(ip_address(me.address), router, reader.virtual_mac(farm)):
        return text
    note('this network does not bring every client to every server, so farm.toml has delivery = "directed"')
    return farm_text.with_delivery(text, Delivery.DIRECTED)


def _examine(folder: Path) -> None:
    """Run the doctor's checks. If this server cannot serve, remove the new files and raise Refused."""
    from farmd.config.farm import reader
    from farmd.doctor import examine
    from farmd.joining import founding
    from farmd.revisions.files import FARM_TOML

    try:
        _judge(examine.examine(reader.load(folder / FARM_TOML)))
    except Refused:
        founding.remove(folder)
        raise


def _judge(findings: Iterable[Diagnosis]) -> None:
    """Raises Refused if a finding says that this server cannot serve."""
    from farmd.doctor.finding import Level

    for finding in findings:
        if finding.check == "firewall":  # `_offer_ports` follows.
            continue
        if finding.level is Level.FAIL:
            raise SERVER_CANNOT_SERVE.error(
                check=finding.check, cause=finding.text, remedy=finding.fix or "Run `farmctl doctor`"
            )
        if finding.level is Level.WARN:
            note(f"{finding.check}: {finding.text}")


def _offer_ports(*, yes: bool) -> None:
    """Offer to open all ports that this server's farm.toml needs."""
    from farmd.config.farm import reader
    from farmd.host.firewall import needs
    from farmd.joining import founding
    from farmd.revisions.files import FARM_TOML

    offer_here(needs.of_config(reader.load(founding.FOLDER / FARM_TOML)), yes=yes)


def _missing_service(session: Session) -> str:
    """A text about the first service that does not run on this server yet, with the next step; else ""."""
    services = session.client().status().data.get("services", ())
    return next((f"{one['why']} yet. Start your service" for one in services if not one["served"]), "")


def _stop_web() -> None:
    """Free farm-web's port, which `join` needs for its network test. farm-web may still run for a former cluster."""
    with suppress(FileNotFoundError):
        subprocess.run(["systemctl", "stop", "farm-web"], capture_output=True, timeout=_UNITS_S, check=False)


def start_units() -> None:
    """Restart farmd (which starts the engine), farm-web and farm-drain. Raises FarmError."""
    # One command for all units: systemd then restarts all of them even if farmctl is interrupted.
    command = ["systemctl", "restart", "farmd", "farm-web", "farm-drain"]
    with suppress(subprocess.TimeoutExpired):  # The server is busy; systemd goes on starting the units.
        done = subprocess.run(command, capture_output=True, text=True, timeout=_UNITS_S, check=False)
        if done.returncode:
            raise FarmError("farmd", f"it does not start: {done.stderr.strip()}", "See `journalctl -u farmd`")
    note("farmd starts")


def _start(session: Session, name: str) -> None:
    """Start the units, and wait until this node is in the phase "serving". Raises FarmError."""
    from farmd.config.farm import reader
    from farmd.joining import founding
    from farmd.revisions.files import FARM_TOML

    config = reader.load(founding.FOLDER / FARM_TOML)
    slack = config.timing.slack
    announce_changes(config)
    start_units()
    _wait_for_start(("farmd", "farm-engine"), lambda: bool(session.client().status().data["phase"]))
    _wait_for_start(("farm-web",), lambda: _web_listens(str(config.me.addresses[0])))
    if not wait_until(lambda: session.client().status().data["phase"] == "serving", SERVES_S * slack):
        step = "See `farmctl status`. When it serves, `farmctl invite` prints the line for the next server"
        raise FarmError(name, f"it does not serve after {SERVES_S * slack} s", step)


def announce_changes(config: FarmConfig) -> None:
    """Say what farmd's first start does to this server's network, before a person's session stalls."""
    from farmd.doctor.link import attach_interrupts
    from farmd.host.net import interfaces
    from farmd.host.vips import setup

    if config.me not in config.nodes:
        return
    with suppress(FarmError):  # farmd reports an interface that is missing.
        links = interfaces.present(interfaces.for_clients(config))
        filtered = links if config.filters else ()
        changes = [f"attaches its filter to {link.name} (XDP and tc)" for link in filtered]
        changes += ["adds the nftables table `inet farmd`"] * config.filters + setup.planned(config, links)
        if changes:
            note(f"On this server farmd {'; '.join(changes)}. `farmctl leave` or removing the package undoes that")
        for link in filtered:
            if attach_interrupts(link, config.attach_mode):
                note(
                    f"{link.driver} may restart {link.name} for that: this server's network may stall for some seconds"
                )


def _web_listens(address: str) -> bool:
    from farmd.joining.caller import PORT

    with suppress(OSError), socket.create_connection((address, PORT), timeout=_UNITS_S):
        return True
    return False


def _wait_for_start(units: Sequence[str], is_up: Callable[[], bool]) -> None:
    """Wait until these units are up, as long as they work on their start. Raises FarmError."""
    import asyncio

    from farmd.host import progress, systemd

    start = progress.StartProgress(time.monotonic())
    while not wait_until(is_up, progress.QUIET_S):
        used_ns = sum(asyncio.run(systemd.show(unit)).used_ns for unit in units)
        if not start.goes_on(time.monotonic(), used_ns):
            raise FarmError(units[0], start.verdict(), f"See `journalctl -u {' -u '.join(units)}`")
        note(f"{units[0]} is still starting")
