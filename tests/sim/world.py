# SPDX-License-Identifier: Apache-2.0
"""The simulator: hosts, a network, one queue of events in true time, and the two checks.

*Safety* is checked at every write to any kernel: a filter changes only there and at deadlines, which only close.
*Availability* is sampled: which share of all buckets is accepted by somebody.
"""

from __future__ import annotations

import heapq
import json
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, fields, replace

from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.handover import Handover
from farmd.cluster.protocol.memory.pace import BeatPace
from farmd.cluster.protocol.serving import vouch
from farmd.cluster.protocol.values.commands import (
    Command,
    Event,
    Halt,
    Happened,
    Remember,
    Send,
    TellHalfOpen,
    WriteBitmaps,
    WriteLease,
    WriteTables,
)
from farmd.cluster.protocol.values.messages import ClusterMessage
from farmd.cluster.protocol.values.requests import Request, SetWeight
from farmd.cluster.protocol.values.settings import FAR_NS, NEVER_NS, Settings
from farmd.config.farm.values import Profile, Timing
from farmd.model.cluster.bitmaps import CLOSED
from farmd.model.cluster.buckets import BUCKETS
from farmd.model.cluster.nodes import BootId, NodeId, Role
from farmd.model.cluster.placement import Placed
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import NO_CONFIG, ConfigId, VoterSet, weights_table
from farmd.model.runtime.events import EventType
from tests.sim.host import Clock, Host, Service
from tests.sim.wiring import Wiring

MS = 1_000_000
SECOND = 1_000_000_000
SERVICES = 3
SIM_TIMING = Timing(100 * MS, 500 * MS, hold_down_ns=400 * MS, hold_down_max_ns=1600 * MS)
SIM_FAST = Timing(50 * MS, 300 * MS, hold_down_ns=400 * MS, hold_down_max_ns=1600 * MS)


class Violation(AssertionError):
    """Two nodes accept the same bucket at the same instant."""


@dataclass(slots=True)
class Network:
    """How bad the network is now. Delays in nanoseconds."""

    loss: float = 0.0
    duplication: float = 0.0
    delay_ns: tuple[int, int] = (MS // 10, MS)
    late: float = 0.0
    """Share of messages that are late by up to `late_ns`: they arrive out of order."""
    late_ns: int = 0
    cut: set[tuple[NodeId, NodeId]] = field(default_factory=set)
    """Directions that carry nothing."""


@dataclass(frozen=True, slots=True)
class Farm:
    """What is simulated."""

    nodes: int
    witness: bool = False
    groups: int = 1
    timing: Timing = SIM_TIMING
    profile: Profile = Profile.EXCLUSIVE
    clock_ppm: int = 9_000
    wire: bool = False
    """Seal and open real datagrams instead of handing messages over."""
    failing: float = 0.0
    """Chance that a command fails in a storm."""
    spare: int = 0
    """Servers that the first farm.toml does not name."""
    voters: int = 7
    """At most. A witness is one of them."""
    fenced: bool = False
    """All groups are databases: who has taken a bucket is the only one that answers its clients."""


@dataclass(frozen=True, slots=True)
class File:
    """A farm.toml, as far as it matters here."""

    id: ConfigId
    nodes: frozenset[NodeId]
    witnesses: frozenset[NodeId]
    voters: frozenset[NodeId]
    services: tuple[Service, ...]
    timing: Timing
    weight: int = 100
    names: tuple[str, ...] = ()
    """Of the groups, if others than their numbers."""

    @property
    def everyone(self) -> frozenset[NodeId]:
        return self.nodes | self.witnesses

    @property
    def groups(self) -> tuple[str, ...]:
        count = 1 + max(service.group for service in self.services)
        return self.names or tuple(f"group {number}" for number in range(count))

    @property
    def placement(self) -> tuple[Placed, ...]:
        """As `farmd.config.farm.config_id.placement`."""
        return tuple(Placed("vip", port, port, *service) for port, service in enumerate(self.services) if service.way)


class UnhurriedPace(BeatPace):
    """Of a node that sends no extra heartbeats and asks for none, as in release 8c51dd8b."""

    extra_ns = property(lambda _: FAR_NS, lambda *_: None)
    starved_until_ns = property(lambda _: NEVER_NS, lambda *_: None)


class World:
    """A farm in virtual time; everything in it follows from `seed`."""

    def __init__(self, seed: int, farm: Farm) -> None:
        self.random = random.Random(seed)
        self.seed = seed
        self.farm = farm
        self._unhurried: set[NodeId] = set()
        self.now_ns = 0
        self.network = Network()
        self.events: list[tuple[int, NodeId, Event]] = []
        self.sent = 0
        self.mid_stall = 0.0
        """Chance that a host stalls between two commands."""
        self.interrupted: set[NodeId] = set()
        """These stall once, in the middle of what they do when they next change their bitmaps."""
        self.failing = 0.0
        self.drop_backlog = True
        self._queue: list[tuple[int, int, Callable[..., None], tuple[object, ...]]] = []
        self._count = 0
        self.disk_ns = (MS // 10, 3 * MS)
        names = [NodeId(number) for number in range(farm.nodes + farm.witness + farm.spare)]
        self.nodes = frozenset(names[: farm.nodes])
        self.everyone = frozenset(names)
        witnesses = frozenset(names[farm.nodes : farm.nodes + farm.witness])
        voters = frozenset([*witnesses, *sorted(self.nodes)][: farm.voters])
        services = tuple(Service(number % farm.groups, number + 1) for number in range(SERVICES))
        self.file = File(ConfigId(1), self.nodes, witnesses, voters, services, farm.timing)
        """The newest."""
        self.services = {self.file.id: self.file.services}
        self.hosts = {name: self._host(name) for name in names}
        for name in sorted(self.file.everyone):
            self.hosts[name].files[self.file.id] = self.settings(name)
        self.cut_off: list[Host] = []
        """Servers whose address another one has taken."""
        self.is_torn = False
        """People had a node go on alone though the others ran: two may serve one client."""
        self.wiring = Wiring(farm.wire, self.random, self.everyone)

    def _host(self, name: NodeId) -> Host:
        clock = Clock(
            self.random.randrange(SECOND, 1000 * SECOND), self.random.choice((-1, 0, 1)) * self.farm.clock_ppm
        )
        return Host(name, clock, (CLOSED,) * self.farm.groups)

    def settings(self, name: NodeId) -> Settings:
        file = self.file
        self.services[file.id] = file.services
        table = weights_table(dict.fromkeys(file.nodes, file.weight))
        return Settings(
            me=name,
            role=self._role(name),
            voters=file.voters,
            nodes=file.nodes,
            witnesses=file.witnesses,
            config_id=file.id,
            groups=file.groups,
            placement=file.placement,
            weights=(table,) * len(file.groups),
            timing=file.timing,
            replicas={
                group: frozenset({NodeId(1), NodeId(2)}) for group in range(len(file.groups)) if self.farm.fenced
            },
            profile=self.farm.profile,
        )

    # ---- the queue ----

    def at(self, time_ns: int, call: Callable[..., None], *arguments: object) -> None:
        self._count += 1
        heapq.heappush(self._queue, (time_ns, self._count, call, arguments))

    def run(self, until_ns: int) -> None:
        queue = self._queue
        while queue and queue[0][0] <= until_ns:
            self.now_ns, _, call, arguments = heapq.heappop(queue)
            call(*arguments)
        self.now_ns = until_ns

    # ---- servers ----

    def boot(self, name: NodeId, handover: Handover | None = None) -> None:
        """Start the engine; the kernel is as an earlier engine left it."""
        host = self.hosts[name]
        if host.node is not None or not host.files:
            return
        host.boots += 1
        host.halted = False
        host.backlog.clear()
        host.dozed.clear()
        host.postponed.clear()
        host.stalled_until_ns = 0
        boot = BootId(self.random.getrandbits(64))
        self.wiring.boot(name, boot)
        *older, newest = (host.files[file] for file in sorted(host.files))
        host.tables = {host.active, *host.files}
        local = host.clock.local(self.now_ns)
        newest = replace(newest, overrides=host.overrides)
        host.node = Node(
            newest, boot, local, voter_set=host.voter_set, older=older[0] if older else None, handover=handover
        )
        self.never_hurry(self._unhurried & {name})
        self._tick(host)

    def never_hurry(self, names: Iterable[NodeId]) -> None:
        """These servers' engines have an `UnhurriedPace` from now on."""
        for name in names:
            self._unhurried.add(name)
            if (node := self.hosts[name].node) is not None:
                pace = node._state.pace
                node._state.pace = UnhurriedPace(*(getattr(pace, one.name) for one in fields(pace)))

    def boot_all(self) -> None:
        for name in self.hosts:
            self.boot(name)

    def hand_over(self, name: NodeId, gap_ns: int) -> bool:
        """Another engine takes the running one's place, which ends; nothing is heard of them for `gap_ns`."""
        node, host = self._running(name), self.hosts[name]
        handover = node.export_state() if node is not None and not host.postponed else None
        if handover is None:
            return False
        self.crash(name)
        self.at(self.now_ns + gap_ns, self.inherit, host, host.boots, json.dumps(handover))
        return True

    def inherit(self, host: Host, boots: int, handover: str) -> None:
        """The successor begins, if nobody else has.

        A successor fails that has no file for the filter's tables, and the daemon starts an engine that knows nothing.
        """
        if host.boots == boots and host.node is None:
            last_word = Handover(json.loads(handover))
            self.boot(host.id, last_word if last_word["tables"] in (NO_CONFIG, *host.files) else None)

    def give(self, name: NodeId, settings: Settings) -> None:
        """A new farm.toml is on a server's disk. Its daemon writes the tables, then tells the engine."""
        host = self.hosts[name]
        if host.files and settings.config_id <= max(host.files):
            return
        if host.node is not None and host.stalled_until_ns > self.now_ns:
            self.at(host.stalled_until_ns + 1, self.give, name, settings)
            return
        node = host.node
        keep = max(host.files, default=None) if node is None else node.status(self._local(name)).view.config_id
        host.files = {file: old for file, old in host.files.items() if file == keep}
        host.files[settings.config_id] = settings
        if node is not None:
            self._execute(host, node.withdraw(self._local(name)))
            host.tables = {file for file in host.tables if file == host.active}
            self.at(self.now_ns + self.random.randrange(100 * MS), self._offer, host, node)

    def give_newest(self, names: Iterable[NodeId]) -> None:
        """`give` these servers `file`, in this order."""
        for name in names:
            self.give(name, self.settings(name))

    def _offer(self, host: Host, node: Node) -> None:
        if host.node is not node:
            return
        if host.stalled_until_ns > self.now_ns:
            self.at(host.stalled_until_ns + 1, self._offer, host, node)
            return
        known = [host.files[file] for file in sorted(host.files, reverse=True)]
        host.tables = {host.active, *host.files}
        self._execute(host, node.offer(self._local(host.id), *known))

    def written(self, host: Host, node: Node, voter_set: VoterSet) -> None:
        """A write ends."""
        if host.node is not node:
            return
        if host.stalled_until_ns > self.now_ns:
            self.at(host.stalled_until_ns + 1, self.written, host, node, voter_set)
        else:
            host.voter_set, host.writing = voter_set, None
            self._execute(host, node.remembered(self._local(host.id), voter_set))

    def crash(self, name: NodeId) -> None:
        """Kill the engine; bitmaps and lease stay in the kernel."""
        host = self.hosts[name]
        host.node = None
        host.wake_ns = 0
        if host.writing is not None and self.random.random() < 0.5:
            host.voter_set = host.writing
        host.writing = None

    def fail(self, host: Host) -> None:
        """A command failed: the engine closes the filter and ends, and the daemon starts another one.

        In one case of four it cannot close the filter either.
        """
        if self.random.random() < 0.75:
            host.bitmaps = (CLOSED,) * self.farm.groups
            host.deadline_ns = 0
        self.crash(host.id)
        self.at(self.now_ns + SECOND, self.boot, host.id)

    def power_off(self, name: NodeId) -> None:
        """Engine and kernel are gone."""
        self.crash(name)
        host = self.hosts[name]
        host.boots += 1  # A successor that was on its way is gone as well.
        host.bitmaps = (CLOSED,) * self.farm.groups
        host.deadline_ns = 0

    def clone(self, name: NodeId) -> None:
        """Another server with the same disk takes this one's address. The kernel of the old one still has its lease."""
        self.crash(name)
        host = self.hosts[name]
        host.boots += 1  # A successor that was on its way is cut off as well.
        self.cut_off.append(host)
        closed = (CLOSED,) * self.farm.groups
        self.hosts[name] = replace(
            host, bitmaps=closed, deadline_ns=0, files=dict(host.files), backlog=[], dozed=[], postponed=[]
        )
        self.boot(name)

    def stall(self, name: NodeId, for_ns: int) -> None:
        """The engine does not run for a while; the kernel does."""
        host = self.hosts[name]
        if host.node is None or host.stalled_until_ns > self.now_ns:
            return
        host.stalled_since_ns = self.now_ns
        host.stalled_until_ns = self.now_ns + for_ns
        self.at(host.stalled_until_ns, self._resume, host, host.node)

    def request(self, name: NodeId, request: Request, *, is_lasting: bool = False) -> None:
        """Somebody asks a node for a change."""
        if (node := self._running(name)) is not None:
            self._execute(self.hosts[name], node.request(self._local(name), request, is_lasting=is_lasting))

    def gateway(self, name: NodeId, reachable: bool, *, lasts: bool = True) -> None:
        """Whether a node reaches the gateway: from now on if that `lasts`, otherwise now."""
        if (node := self._running(name)) is not None:
            now_ns = self._local(name)
            self._execute(self.hosts[name], node.gateway(now_ns, reachable, FAR_NS if lasts else now_ns))

    def service(self, name: NodeId, usable: bool) -> None:
        """Whether clients can reach a node; its peers still hear it."""
        if (node := self._running(name)) is not None:
            self._execute(self.hosts[name], node.service(self._local(name), usable))

    def mark_unavailable(
        self,
        name: NodeId,
        group: int,
        count: int,
        unavailability: Unavailability = Unavailability.NO_LISTENER,
        *,
        is_commanded: bool = False,
    ) -> None:
        """So many rules of a group have nobody who listens on this node; 0 or False: all are well."""
        if (node := self._running(name)) is not None:
            self._execute(
                self.hosts[name],
                node.mark_unavailable(self._local(name), group, unavailability, count, is_commanded=is_commanded),
            )

    def _running(self, name: NodeId) -> Node | None:
        """A node that is up and does not stall: a stalled one must not be made to act."""
        host = self.hosts[name]
        self._catch_up(host)
        return None if host.stalled_until_ns > self.now_ns else host.node

    def _catch_up(self, host: Host) -> None:
        """As the engine before each event: read what has come while it dozed."""
        while host.dozed and host.node is not None and host.stalled_until_ns <= self.now_ns:
            self._deliver(host, *host.dozed.pop(0))

    def _local(self, name: NodeId) -> int:
        return self.hosts[name].clock.local(self.now_ns)

    def _resume(self, host: Host, node: Node) -> None:
        if host.node is not node or host.stalled_until_ns > self.now_ns:
            return
        host.stalled_until_ns = 0
        postponed, host.postponed = host.postponed, []
        self._execute(host, postponed)
        backlog, host.backlog = host.backlog, []
        for_ns = self.now_ns - host.stalled_since_ns
        if self.drop_backlog and for_ns > self.farm.timing.lease_ns // 2:
            host.dozed.clear()
        elif host.node is node:
            self._catch_up(host)
            for sender, item in backlog:
                self._deliver(host, sender, item)
        if host.node is node and host.stalled_until_ns == 0:
            self._execute(host, node.stalled(host.clock.local(self.now_ns), for_ns))

    def _tick(self, host: Host) -> None:
        self._catch_up(host)
        if host.node is not None and host.stalled_until_ns <= self.now_ns:
            self._execute(host, host.node.tick(host.clock.local(self.now_ns)))

    def _wake(self, host: Host, node: Node, at_ns: int) -> None:
        if host.node is node and host.wake_ns == at_ns:
            host.wake_ns = 0
            if host.stalled_until_ns <= self.now_ns:
                self._tick(host)

    def _schedule(self, host: Host) -> None:
        node = host.node
        if node is None:
            return
        if host.dozed and not node.may_doze:
            self.at(self.now_ns, self._catch_up, host)
        wake_ns = max(self.now_ns + 1000, host.clock.true(node.next_wakeup_ns()))
        if host.wake_ns == 0 or wake_ns < host.wake_ns:
            host.wake_ns = wake_ns
            self.at(wake_ns, self._wake, host, node, wake_ns)

    # ---- commands ----

    def _execute(self, host: Host, commands: list[Command] | list[object]) -> None:
        changed = False
        commands = [command for command in commands if type(command) is not TellHalfOpen]  # There are no sockets.
        broken_off = self._broken_off(host, commands)
        for place, command in enumerate(commands):
            if place == broken_off or (self.mid_stall and self.random.random() < self.mid_stall):
                host.postponed = [*commands[place:], *host.postponed]
                self.stall(host.id, self.random.randrange(MS, 1500 * MS))
                return
            if self.failing and self.random.random() < self.failing:
                self.fail(host)
                return
            if isinstance(command, Send):
                everybody = [name for name in self.hosts if name not in command.without]
                self._send(host, everybody if command.to is None else (command.to,), command)
                continue
            changed = True
            if isinstance(command, WriteBitmaps):
                host.bitmaps = command.bitmaps
                self._check(host)
            elif isinstance(command, WriteLease):
                host.deadline_ns = host.clock.true(command.deadline_ns) if command.deadline_ns else 0
                self._check(host)
            elif isinstance(command, WriteTables):
                assert command.config_id in host.tables, "the filter has no such tables"
                host.active = command.config_id
                host.services = self.services[command.config_id]
                self._check(host)
            elif isinstance(command, Remember):
                assert host.writing is None, "one at a time"
                host.writing = command.voter_set
                late = self.random.choice((1, 1, 1, 1, 30))
                at_ns = self.now_ns + self.random.randrange(*self.disk_ns) * late
                self.at(at_ns, self.written, host, host.node, command.voter_set)
            elif isinstance(command, Happened):
                self._note(host.id, command.event)
            elif isinstance(command, Halt):
                self.crash(host.id)
                host.halted = True
                return
        if host.node is not None:
            if changed:
                host.node.check_invariants()
            if host.stalled_until_ns <= self.now_ns:
                self._schedule(host)

    def _note(self, name: NodeId, event: Event) -> None:
        self.events.append((self.now_ns, name, event))
        if event.type is EventType.SHARE_DOUBTED:
            self.at(self.now_ns, self.doubted, name, event.data["group"])

    def is_fenced(self, group: int) -> bool:
        """Whether a node must hold no connections of this group's buckets while another node owns them."""
        return self.farm.fenced

    def doubted(self, name: NodeId, group: int) -> None:
        """No register is here, so farmd vouches at once. It asks for no weight: that would undo people's orders."""
        if (node := self.hosts[name].node) is not None and self._running(name) is None:
            self.at(self.now_ns + 10 * MS, self.doubted, name, group)
        elif node is not None:
            vouch(node._state, self._local(name), SetWeight(name, 1, group))
            self._execute(self.hosts[name], node._take_commands())

    def _broken_off(self, host: Host, commands: list[Command] | list[object]) -> int | None:
        """At which command a host that is to be interrupted stalls."""
        kinds = {type(command) for command in commands}
        if host.id not in self.interrupted or not {Send, WriteBitmaps} <= kinds:
            return None
        self.interrupted.remove(host.id)
        return self.random.randrange(1, len(commands))

    def _send(self, host: Host, targets: object, send: Send) -> None:
        for item in self.wiring.seal(host.id, send.message, send.is_routine):
            self._transmit(host, targets, item, send.is_routine)

    def _transmit(self, host: Host, targets: object, item: ClusterMessage | bytes, is_routine: bool) -> None:
        network, rng, now = self.network, self.random, self.now_ns
        low, high = network.delay_ns
        for target in targets:  # type: ignore[attr-defined]
            if target == host.id or (host.id, target) in network.cut:
                continue
            self.sent += 1
            copies = 2 if network.duplication and rng.random() < network.duplication else 1
            for _ in range(copies):
                if network.loss and rng.random() < network.loss:
                    continue
                delay = low + int(rng.random() * (high - low))
                if network.late and rng.random() < network.late:
                    delay += int(rng.random() * network.late_ns)
                self._count += 1
                heapq.heappush(
                    self._queue, (now + delay, self._count, self._arrive, (target, host.id, item, is_routine))
                )

    def _arrive(self, target: NodeId, sender: NodeId, item: ClusterMessage | bytes, is_routine: bool = False) -> None:
        host = self.hosts[target]
        if host.node is None:
            return
        if host.stalled_until_ns > self.now_ns:
            if len(host.backlog) < 200:
                host.backlog.append((sender, item))
            return
        if is_routine and host.node.may_doze:
            host.dozed.append((sender, item, self.now_ns))
            return
        self._catch_up(host)
        self._deliver(host, sender, item)

    def arrived_ns(self, host: Host, true_ns: int) -> int:
        """What the engine takes for the time of an arrival."""
        return host.clock.local(true_ns)

    def _deliver(self, host: Host, sender: NodeId, item: ClusterMessage | bytes, at_ns: int | None = None) -> None:
        node = host.node
        if node is None:
            return
        if host.stalled_until_ns > self.now_ns:
            host.backlog.append((sender, item))
            return
        now_ns = host.clock.local(self.now_ns)
        message, answer = self.wiring.open(host.id, item, now_ns)
        if answer is not None and (host.id, sender) not in self.network.cut:
            self.at(self.now_ns + MS // 5, self._arrive, sender, host.id, answer)
        if message is not None:
            self._execute(host, node.receive(now_ns, sender, message, self.arrived_ns(host, at_ns or self.now_ns)))

    def _role(self, name: NodeId) -> Role:
        return Role.WITNESS if self.farm.nodes <= name < self.farm.nodes + self.farm.witness else Role.NODE

    # ---- the observer ----

    def _check(self, host: Host) -> None:
        """At most one node accepts any bucket at this instant; of a database, nobody else even ends connections."""
        if host.open_bitmaps(self.now_ns) is None or self.is_torn or self.farm.profile is Profile.AVAILABLE:
            return
        for other in (*self.hosts.values(), *self.cut_off):
            if other is host or other.deadline_ns <= self.now_ns:
                continue
            for here, there in zip(host.services, other.services, strict=False):
                own, theirs = host.own(here.group), other.own(there.group)
                both = own & theirs
                if not here.way or not there.way:
                    continue
                if own and theirs and here != there:
                    both = own | theirs  # the same buckets mean other clients
                if here == there and self.is_fenced(here.group):
                    both |= own & other.claims(there.group) | theirs & host.claims(here.group)
                if both:
                    seconds = self.now_ns / SECOND
                    raise Violation(f"{seconds:.3f} s: {both.bit_count()} buckets at {host.id} and at {other.id}")

    def served(self) -> float:
        """The share of group 0's buckets that somebody accepts now."""
        return self.open_now().bit_count() / BUCKETS

    def open_now(self) -> int:
        """The bitmap of group 0's buckets that somebody accepts now."""
        bitmap = 0
        for host in self.hosts.values():
            if host.deadline_ns > self.now_ns:
                bitmap |= host.bitmaps[0].own
        return bitmap

    def whole(self) -> bool:
        """Every running node is in one started view, and every bucket of every group is served."""
        views, file = set(), self.file
        for host in self.hosts.values():
            if host.id not in file.everyone:
                continue
            if host.node is None:
                return False
            status = host.node.status(host.clock.local(self.now_ns))
            view = status.view
            if not status.started or view.members != file.nodes or view.config_id != file.id or view.lacking:
                return False
            if view.voter_set.lists != (file.voters,):
                return False
            views.add(status.view.ballot)
        opened = [0] * len(file.groups)
        for host in self.hosts.values():
            if host.id in file.everyone:
                for group, own in enumerate(host.open_bitmaps(self.now_ns) or ()):
                    opened[group] |= own
        return len(views) == 1 and all(bitmap.bit_count() == BUCKETS for bitmap in opened)
