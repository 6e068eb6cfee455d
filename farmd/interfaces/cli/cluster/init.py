# SPDX-License-Identifier: Apache-2.0
"""`farmctl init`, `invite` and `join`: from bare servers to a cluster."""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from ipaddress import ip_address, ip_network
from itertools import combinations
from typing import TYPE_CHECKING, Annotated

import typer

from farmd.base import programs
from farmd.base.errors import FarmError, Refused
from farmd.base.findings.catalogue.changes import SWITCH_DOES_NOT_FLOOD
from farmd.base.findings.catalogue.client import FARMD_CANNOT_START
from farmd.base.findings.catalogue.databases import INIT_SPREADS_DATABASE
from farmd.base.findings.catalogue.founding import (
    NEW_SERVER_BEHIND_ROUTER,
    PORT_NOT_SERVED,
    SERVER_CANNOT_SERVE,
    SERVER_WAS_REMOVED,
)
from farmd.base.findings.catalogue.install import NEW_NODE_DOES_NOT_SERVE, UNITS_DO_NOT_ANSWER, UNITS_DO_NOT_START
from farmd.base.findings.catalogue.usage import (
    AFFINITY_NEEDS_PORT,
    BAD_IP_VERSION,
    BAD_MEMBER_ADDRESS,
    BAD_NEW_VIP,
    BAD_OWN_ADDRESS,
    BAD_PORT,
    BAD_TIMING,
    ON_HOST_NEEDS_EXTERNAL,
    OPTION_NEEDS_VIP,
    PORTS_OVERLAP,
)
from farmd.base.places import NEW_NODE
from farmd.client import start_failure_file, why_not_started
from farmd.config import spellings
from farmd.config.farm.values import Delivery
from farmd.control.joining.plans import founding_plan, joining_plan, starting_plan
from farmd.control.operations.nodes.going_alone import give_up_lost
from farmd.control.operations.nodes.members import warn_of_missing_vote
from farmd.control.operations.nodes.new_node import wait_until_serving
from farmd.control.operations.nodes.undrain import SERVES_S
from farmd.control.operations.progress import wait_until
from farmd.interfaces.cli.cluster.configuration import AloneOption
from farmd.interfaces.cli.cluster.firewall import FirewallYes, offer_for_new_node, offer_here
from farmd.interfaces.cli.options import AffinityOption, ask_affinity, parse_affinity
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import Session, verb
from farmd.model.database_ports import DATABASE_PORTS
from farmd.model.network.rules import Affinity, Protocol, RuleBook, ServicePorts, at_port, may_be_site
from farmd.model.plans import Needs, Risk

if TYPE_CHECKING:
    from farmd.base.findings.finding import FindingKind
    from farmd.config.farm.values import FarmConfig
    from farmd.control.joining.farm_text import NewMember
    from farmd.control.joining.network import FirstNetwork
    from farmd.interfaces.doctor.finding import Diagnosis
    from farmd.model.network.rules import Address

_UNITS_S = 30
_ORIGINAL_S = 3.0
_AGAIN_S = 15.0
"""A farmd whose start has failed gets this long for further tries."""
OwnAddress = Annotated[
    str | None,
    typer.Option("--address", metavar="ADDRESS", help="Where the other nodes reach this one, if it has several"),
]


@verb()
def init(
    session: Session,
    vip: Annotated[
        str | None,
        typer.Option("--vip", metavar="ADDRESS", help="The address that the nodes will share; a module can bring it"),
    ] = None,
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
            help="How soon a silent node counts as failed: default (0.5 s), fast (0.3 s), fastest (0.06 s), "
            "or slow (5 s) for virtual machines that pause",
        ),
    ] = "default",
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not ask: open ports in the firewall, and keep the default affinity")
    ] = False,
    delivery: Annotated[
        Delivery | None,
        typer.Option(
            "--delivery",
            help="How clients reach the nodes; external: a load balancer or a provider's router picks the node. "
            "By default, what fits this node's network",
        ),
    ] = None,
    on_host: Annotated[
        bool,
        typer.Option("--on-host", help="With external: packets arrive with the VIP as their destination"),
    ] = False,
    own_address: OwnAddress = None,
    affinity: AffinityOption = None,
) -> None:
    """Make this node the first one of a new cluster.

    Checks the node, writes /etc/farmd, offers to open ports in the firewall, starts farmd, and prints the line that
    lets the next node in. To undo it, run `systemctl stop farmd farm-engine farm-web farm-drain` and
    `farmd --purge`, and move /etc/farmd/farm.toml away.
    """
    from farmd.config.farm.values import TIMINGS
    from farmd.control.joining import farm_text, founding, network
    from farmd.control.joining.caller import PORT
    from farmd.control.revisions.files import ClusterFiles

    address = _parse_address(vip, BAD_NEW_VIP)
    given_address = _parse_address(own_address, BAD_OWN_ADDRESS)
    if timing not in TIMINGS:
        raise BAD_TIMING.error(text=repr(timing), known=TIMINGS)
    ports = _parse_ports(port or ())
    if address is None and (ports or on_host):
        raise OPTION_NEEDS_VIP.error(option="--port" if ports else "--on-host")
    chosen_affinity = parse_affinity(affinity)
    if chosen_affinity and not ports:
        raise AFFINITY_NEEDS_PORT.error()
    if _is_member_already(session, address, ports, farm=name):
        return
    _refuse_databases(ports)
    _prepare_machine(session)
    first_network = network.of_first(address, given_address, delivery)
    own, is_external = first_network.address, first_network.delivery is Delivery.EXTERNAL
    on_host |= first_network.has_vip
    me = farm_text.NewMember(os.uname().nodename, 0, str(own))
    if is_external:
        text = _external_farm_toml(name, me, address, ports, first_network, chosen_affinity, on_host=on_host)
    elif on_host:
        raise ON_HOST_NEEDS_EXTERNAL.error()
    else:
        if address is not None:
            founding.check_free(address, own)
        if chosen_affinity is None and may_be_site(ports):
            chosen_affinity = ask_affinity(session, yes=yes)
        text = _first_farm_toml(name, me, address, ports, first_network.delivery, chosen_affinity)
    text = farm_text.with_timing(text, timing)
    session.agree(lambda: founding_plan(name, me.name, text))
    files = ClusterFiles(text, founding.new_keys(name))
    with _farmd_stopped():
        founding.write(founding.FOLDER, files, me.name, me.address)
        print_note(f"this node is {me.name} at {me.address}; its files are in {founding.FOLDER}")
        _check_new_node()
    _offer_ports(yes=yes)
    _start_node(session, me.name)
    invited = session.client().invite().data
    serves = _describe_service(me.name, address, ports, _missing_service(session), is_external=is_external)
    if is_external:
        serves += f".\n\n{_external_next_steps(own, address, on_host=on_host)}"
    text = (
        f"{serves}.\n\n"
        f"The console is at https://{at_port(own, PORT)}. "
        "Make an account for yourself first: farmctl user add NAME\n\n"
    )
    session.emit("Invitation", invited, text + invitation_text(invited), node=me.name)


@verb(any_node=True)
def invite(session: Session, alone: AloneOption = False) -> None:
    """Print the command that lets one more node join. That command works once, for ten minutes.

    With --alone this node goes on without the nodes that it cannot reach. Make sure that those nodes are off.
    """
    if alone:
        session.follow(give_up_lost(session))
    answer = session.client().invite(alone=alone)
    session.print_answer(answer, invitation_text(answer.data))


@verb()
def join(
    session: Session,
    address: Annotated[str, typer.Argument(metavar="ADDRESS", help="The address of any node of the cluster")],
    token: Annotated[
        str,
        typer.Argument(
            metavar="TOKEN", help="The token that `farmctl init` or `invite` printed; - reads it from stdin"
        ),
    ],
    witness: Annotated[
        bool, typer.Option("--witness", help="This node only votes and serves no clients; it may be a small machine")
    ] = False,
    yes: FirewallYes = False,
    own_address: OwnAddress = None,
) -> None:
    """Let this node join the cluster of ADDRESS.

    The cluster serves its clients meanwhile. First both nodes check that they can work together. Nothing changes
    before that check has passed, except that farmctl offers to open ports in the firewall, and installs its units
    after pipx. To undo the join, run `farmctl node remove NODE` on another node. A cluster of two nodes and a witness
    goes on when either node fails.

    The node gets the shared files, runs `prepare`, and starts its modules. farmctl waits until it serves, or names what
    it lacks, such as a program. Install that, and the module starts by itself.

    On a clone of a node, farmctl offers to set that node's files aside, and to join as a new node.
    """
    from farmd import __version__
    from farmd.control.joining import caller, echo, founding, frames, network
    from farmd.control.joining.token import JoinToken
    from farmd.control.revisions.archive import RevisionArchive
    from farmd.control.revisions.revision import Revision
    from farmd.host.firewall import needs
    from farmd.interfaces.doctor import ask_host, examine, host

    join_token = JoinToken.parse(sys.stdin.readline().strip() if token == "-" else token)
    try:
        member_address = ip_address(address)
    except ValueError as error:
        raise BAD_MEMBER_ADDRESS.error(text=repr(address)) from error
    given_address = _parse_address(own_address, BAD_OWN_ADDRESS)
    if given_address is not None and given_address.version != member_address.version:
        raise BAD_IP_VERSION.error(version=member_address.version)
    original = _original_of_clone()
    if original is None:
        if _is_member_already(session, member_address):
            return
        _prepare_machine(session)
    own = str(network.address_for(member_address) if given_address is None else network.own_address(given_address))
    member = caller.RemoteServer(address, caller.authority_of(address, join_token))
    meeting = member.meet(join_token.secret.hex())
    filters = not witness and meeting.delivery != Delivery.EXTERNAL
    if filters and meeting.delivery is not None and network.is_behind_router(member_address):
        raise NEW_SERVER_BEHIND_ROUTER.error(delivery=meeting.delivery, new=own, member=member_address)
    _refuse_failures(examine.bare() if filters else host.diagnose_without_filter(ask_host.ask(examine.PINS)))
    name, risks = os.uname().nodename, () if original is None else (_risk_of_clone(original),)
    session.agree(lambda: joining_plan(name, address, risks, is_witness=witness))
    request = {
        "secret": join_token.secret.hex(),
        "name": name,
        "address": own,
        "version": __version__,
        "is_witness": witness,
    }
    _systemctl("stop", "farm-web", *(["farmd"] if original else []))  # The network test needs farm-web's port.
    openings = needs.to_join(ip_address(own), list(map(ip_network, meeting.members)), meeting.port)
    yes |= offer_here(openings, yes=yes, question="Open these ports, and then those of the cluster's services?")
    answers_frames = frames.answering(ip_address(own)) if filters else nullcontext()
    with echo.answering(own, meeting.port, caller.PORT), answers_frames:
        admission = member.post("/v1/join", "Admission", request)
    name, revision = admission["name"], Revision.unpack(admission["revision"])
    if original is not None:
        _systemctl("stop", "farm-*")
        print_note(f"the files of {original.me.name} are set aside in {founding.set_aside(original)}")
    with _farmd_stopped():
        founding.write(founding.FOLDER, revision.files, name, own)
        config = _load_local_config()
        RevisionArchive(config.state_dir).add(revision)
        (config.state_dir / NEW_NODE).touch()
    print_note(f"this node is {name} at {own}, and belongs to the cluster {admission['farm']} now")
    _offer_ports(yes=yes)
    _start_node(session, name)
    session.follow(warn_of_missing_vote(session))
    offer_for_new_node(session, config, yes=yes)
    missing = (
        "" if witness else ". ".join(session.follow(wait_until_serving(session, name))) or _missing_service(session)
    )
    outcome = "votes" if witness else f"is in, but {missing}" if missing else "serves"
    session.done(f"{name} {outcome}. See `farmctl status`; let another node in with `farmctl invite`.", node=name)


def _prepare_machine(session: Session) -> None:
    """Install farmd's units after pipx, which the further checks need. Raise FarmError unless this machine is new."""
    from farmd.control.install import wheel
    from farmd.control.joining import founding

    if not session.is_dry_run:
        wheel.ensure(print_note)
    elif not founding.FOLDER.is_dir():
        return
    founding.check_new(founding.FOLDER)


def _original_of_clone() -> FarmConfig | None:
    """Return the configuration of the node whose files this machine has, but not its address; else None."""
    from farmd.control.joining import founding

    try:
        config = _load_local_config()
    except FarmError:
        return None
    return config if set(founding.own_addresses()).isdisjoint(config.me.addresses) else None


def _risk_of_clone(original: FarmConfig) -> Risk:
    """Return the risk of setting the files of `original` aside. Unless that node answers, this machine may be it."""
    from farmd.control.joining import caller

    name, address = original.me.name, original.me.addresses[0]
    files = f"This machine has the files of {name} of cluster {original.farm}, which are set aside"
    with suppress(FarmError, OSError, ValueError):
        if caller.ask_authority(str(address), _ORIGINAL_S):
            return Risk("clone", f"{files}. It is a clone, and needs a host name of its own")
    text = (
        f"{files}. {name} does not answer at {address}, so this may be {name} at a new address, and no clone. "
        "Then do not join: write the address into farm.toml on another node, and run `farmctl apply` there"
    )
    return Risk("may-be-the-original", text, Needs.CODE)


def _load_local_config() -> FarmConfig:
    from farmd.config.farm import reader
    from farmd.control.joining import founding
    from farmd.control.revisions.files import FARM_TOML

    return reader.load(founding.FOLDER / FARM_TOML)


def _parse_address(text: str | None, invalid: FindingKind) -> Address | None:
    """Parse an option's IP address; None if the option is not given. Raise the error `invalid` if it is malformed."""
    try:
        return None if text is None else ip_address(spellings.address(text) or text)
    except ValueError as error:
        raise invalid.error(text=repr(text)) from error


def _parse_ports(texts: Iterable[str]) -> list[ServicePorts]:
    """Parse the values of `--port`, without duplicates. Raise BadRequest if a value is invalid or two overlap."""
    try:
        ports = list(dict.fromkeys(map(ServicePorts.parse, texts)))
    except ValueError as error:
        raise BAD_PORT.error(cause=error) from error
    for first, second in combinations(ports, 2):
        if first.overlaps(second):
            raise PORTS_OVERLAP.error(ports=[str(first), str(second)])
    return ports


def _is_member_already(
    session: Session, address: Address | None, ports: Iterable[ServicePorts] = (), *, farm: str = ""
) -> bool:
    """Return whether this node is already in the cluster that has `address`, as when a playbook runs again.

    `address` is a VIP or another node's address; without it, the cluster is known by its name `farm`. For a member, the
    command's result is printed, and farmd is started if an interrupted `init` or `join` has only written the files.
    Raises Refused if the cluster does not serve `ports`, or has removed this node.
    """

    try:
        config = _load_local_config()
    except FarmError:  # farm.toml is missing or invalid.
        return False
    peer_addresses = {
        member_address for member in config.members if member.id != config.me.id for member_address in member.addresses
    }
    if not (farm == config.farm if address is None else address in {*config.vips, *peer_addresses}):
        return False
    name, farm = config.me.name, config.farm
    book = RuleBook(config.rules)
    for port in ports:
        if address is not None and not all(book.find(address, port.protocol, number) for number in port.ports):
            raise PORT_NOT_SERVED.error(address=address, port=str(port), farm=farm, path=config.path)
    status = None
    with suppress(FarmError):  # farmd does not run.
        status = session.client().status().data
    if status is not None and status["farm"] == farm:
        for problem in status["problems"]:
            if problem.get("explains_all"):  # The cluster has removed this node.
                raise SERVER_WAS_REMOVED.error(me=name, cause=problem["text"], remedy=problem["next_step"])
        session.done(f"{name} is in cluster {farm} already: nothing to do.", node=name)
        return True
    session.agree(lambda: starting_plan(name))
    _start_node(session, name)
    session.done(f"{name} was a member of cluster {farm} already, and had not started. It runs now.", node=name)
    return True


def invitation_text(data: Mapping[str, str]) -> str:
    """Return the text that shows the `farmctl join` command to run on a new node."""
    line = f"farmctl join {data['address']} {data['token']}"
    return f"To let another node join, run this line on it within ten minutes:\n\n    {line}\n"


def _refuse_databases(ports: Sequence[ServicePorts]) -> None:
    """Raise Refused if one of the `ports`, which all nodes will serve, is a database's."""
    for service in ports:
        if service.protocol is Protocol.TCP and (database := DATABASE_PORTS.get(service.ports[0])):
            raise INIT_SPREADS_DATABASE.error(port=service.ports[0], database=database)


def _first_farm_toml(
    farm: str,
    me: NewMember,
    vip: Address | None,
    ports: Sequence[ServicePorts],
    delivery: Delivery | None = None,
    affinity: Affinity | None = None,
) -> str:
    """Return the farm.toml for `me`, the first node of the cluster `farm`, whose nodes share a link.

    The cluster serves `ports` at `vip`, if there is one. Unless `delivery` names another mode than flood, this tests
    whether the switch floods. If it does not, the forwarding mode becomes `directed`; or FarmError is raised, if flood
    was asked for. Prints a note if the file can name no gateway.
    """
    from farmd.config.farm import reader
    from farmd.control.joining import farm_text, founding, frames

    is_ipv4 = (vip or ip_address(me.address)).version == 4
    router = founding.gateway() if is_ipv4 else None
    if router is None:
        why = "this node has no default route" if is_ipv4 else f"the {'VIP' if vip else 'address'} is an IPv6 address"
        print_note(
            f"{why}, so farm.toml has no `gateway`: if one of two nodes fails, the other node stops serving, too. "
            "Before the second node joins, set `gateway` there to your router's address, and run `farmctl apply`. "
            "Or let a third node join"
        )
    text = farm_text.first(farm, me, vip, ports, router, affinity=affinity)
    if delivery not in (None, Delivery.FLOOD):
        return farm_text.with_delivery(text, delivery)
    if frames.floods(ip_address(me.address), router, reader.virtual_mac(farm)):
        return text
    if delivery is Delivery.FLOOD:
        raise SWITCH_DOES_NOT_FLOOD.error(delivery=delivery, me=me.name, frames="unknown unicast")
    print_note('this network does not bring every client to every node, so farm.toml has delivery = "directed"')
    return farm_text.with_delivery(text, Delivery.DIRECTED)


def _external_farm_toml(
    farm: str,
    me: NewMember,
    vip: Address | None,
    ports: Sequence[ServicePorts],
    place: FirstNetwork,
    affinity: Affinity | None,
    *,
    on_host: bool,
) -> str:
    """Return the farm.toml for `me`, the first node of the cluster `farm`, with the forwarding mode `external`.

    `place` describes the node's network; a note is printed if that is why the mode was chosen. `on_host` says that
    packets arrive with the VIP as their destination. The file names no gateway: a provider's gateway answers on both
    sides of a partition, so both sides would serve.
    """
    from farmd.control.joining import farm_text

    if place.why_external:
        print_note(f'{place.why_external}, so farm.toml has delivery = "external"')
    text = farm_text.first(farm, me, vip, ports, None, on_host=on_host, affinity=affinity)
    text = farm_text.with_delivery(text, Delivery.EXTERNAL)
    return farm_text.with_health_on_ipv6(text) if place.address.version == 6 else text


def _describe_service(
    name: str, vip: Address | None, ports: Sequence[ServicePorts], missing: str, *, is_external: bool
) -> str:
    """Return the sentence with which `init` tells what the new node `name` serves, or what is still missing for that.

    `missing` is the hint of `_missing_service`, or "". With `is_external` a load balancer or router must still send
    clients, so the node is only called ready.
    """
    if vip is None:
        return f"{name} runs, and has no VIP yet; `farmctl module add` or `farmctl import` brings one"
    opening = f"{name} is ready for {vip}" if is_external else f"{name} has {vip}"
    if not ports:
        return f"{opening}; `farmctl module add` opens a port there"
    if missing:
        return f"{opening}, but {missing}"
    return f"{opening if is_external else f'{name} serves {vip}'}:{', '.join(map(str, ports))}"


def _external_next_steps(own: Address, vip: Address | None, *, on_host: bool) -> str:
    """Return the instructions for sending clients to this node, which farmd does not do in the mode `external`.

    `own` is this node's address. Unless `on_host` is set already, they explain that setting for a `vip` that is routed
    to the node.
    """
    from farmd.config.farm.values import HEALTH_PORT

    text = (
        "Clients come only if a load balancer or a router sends them here. "
        f"A balancer should ask http://{at_port(own, HEALTH_PORT)}/health"
    )
    if vip is not None and not on_host:
        text += f". If {vip} is routed here instead, set on_host = true in farm.toml, and run `farmctl apply`"
    return f"{text}. See `farmctl help rented-servers`"


def _check_new_node() -> None:
    """Run the doctor's checks. If this node cannot serve, remove the new files and raise Refused."""
    from farmd.control.joining import founding
    from farmd.interfaces.doctor import examine

    try:
        _refuse_failures(examine.examine(_load_local_config()))
    except Refused:
        founding.remove(founding.FOLDER)
        raise


def _refuse_failures(findings: Iterable[Diagnosis]) -> None:
    """Raise Refused if a check of the doctor has failed, and print its warnings. The firewall check is skipped."""
    from farmd.interfaces.doctor.finding import Level

    for finding in findings:
        if finding.check == "firewall":  # `_offer_ports` follows.
            continue
        if finding.level is Level.FAIL:
            raise SERVER_CANNOT_SERVE.error(
                check=finding.check, cause=finding.text, remedy=finding.fix or "Run `farmctl doctor`"
            )
        if finding.level is Level.WARN:
            print_note(f"{finding.check}: {finding.text}")


def _offer_ports(*, yes: bool) -> None:
    """Offer to open all firewall ports that this node's farm.toml needs. With `yes`, open them without asking."""
    from farmd.host.firewall import needs

    offer_here(needs.of_config(_load_local_config()), yes=yes)


def _missing_service(session: Session) -> str:
    services = session.client().status().data.get("services", ())
    return next((f"{service['why']} yet. Start your service" for service in services if not service["served"]), "")


def _systemctl(action: str, *units: str) -> None:
    with suppress(FileNotFoundError):
        programs.run(["systemctl", action, *units], _UNITS_S)


@contextmanager
def _farmd_stopped() -> Iterator[None]:
    """Stop farmd for the `with` block. farmd is started again only if the block fails; otherwise the caller does that.

    Right after its installation farmd may still be loading. It would then serve with files that are not checked yet.
    """
    _systemctl("stop", "farmd")
    try:
        yield
    except BaseException:
        _systemctl("start", "farmd")
        raise


def start_units() -> None:
    """Restart farmd (which starts the engine), farm-web and farm-drain. Raises FarmError."""
    # One command for all units: systemd then restarts all of them even if farmctl is interrupted.
    command = ["systemctl", "restart", "farmd", "farm-web", "farm-drain"]
    with suppress(TimeoutError):  # The node is busy; systemd goes on starting the units.
        if failure := programs.run(command, _UNITS_S).failure:
            raise UNITS_DO_NOT_START.error(said=failure)
    print_note("farmd starts")


def _start_node(session: Session, name: str) -> None:
    """Print the coming network changes, restart farmd's units, and wait until this node, `name`, serves.

    Raises FarmError if a unit does not start, or the node does not reach the phase "serving" in time.
    """

    config = _load_local_config()
    slack = config.timing.slack
    announce_changes(config)
    with suppress(OSError):
        start_failure_file(config.api_socket).unlink()
    start_units()
    _wait_for_start(("farmd", "farm-engine"), lambda: bool(session.client().status().data["phase"]))
    _wait_for_start(("farm-web",), lambda: _web_listens(str(config.me.addresses[0])))
    if not wait_until(lambda: session.client().status().data["phase"] == "serving", SERVES_S * slack):
        raise NEW_NODE_DOES_NOT_SERVE.error(me=name, within_s=SERVES_S * slack)


def announce_changes(config: FarmConfig) -> None:
    """Print how farmd's first start will change this node's network, before that can stall the user's session."""
    from farmd.host.net import interfaces
    from farmd.host.vips import setup
    from farmd.interfaces.doctor.link import attach_interrupts

    if config.me not in config.nodes:
        return
    with suppress(FarmError):  # farmd reports an interface that is missing.
        links = interfaces.present(interfaces.for_clients(config))
        filtered = links if config.filters else ()
        changes = [f"attaches its filter to {link.name} (XDP and tc)" for link in filtered]
        changes += ["adds the nftables table `inet farmd`"] * config.filters + setup.planned(config, links)
        if changes:
            print_note(
                f"On this node farmd {'; '.join(changes)}. `farmctl node leave` or removing the package undoes that"
            )
        for link in filtered:
            if attach_interrupts(link, config.attach_mode):
                print_note(
                    f"{link.driver} may restart {link.name} for that: this node's network may stall for some seconds"
                )


def _web_listens(address: str) -> bool:
    from farmd.control.joining.caller import PORT

    with suppress(OSError), socket.create_connection((address, PORT), timeout=_UNITS_S):
        return True
    return False


def _wait_for_start(units: Sequence[str], is_up: Callable[[], bool]) -> None:
    """Wait until `is_up` returns true, for as long as the systemd `units` make progress. Raise FarmError otherwise."""
    import asyncio

    from farmd.host import progress, systemd

    start = progress.StartProgress(time.monotonic())
    api_socket = _load_local_config().api_socket
    while not wait_until(lambda: bool(why_not_started(api_socket)) or is_up(), progress.QUIET_S):
        used_ns = sum(asyncio.run(systemd.show(unit)).used_ns for unit in units)
        if not start.goes_on(time.monotonic(), used_ns):
            raise UNITS_DO_NOT_ANSWER.error(process=units[0], why=start.verdict(), units=" -u ".join(units))
        print_note(f"{units[0]} is still starting")
    if why_not_started(api_socket) and not wait_until(is_up, _AGAIN_S):
        raise FARMD_CANNOT_START.error(socket=api_socket, why=why_not_started(api_socket))
