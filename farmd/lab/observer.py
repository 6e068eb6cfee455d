# SPDX-License-Identifier: Apache-2.0
"""An independent witness on the wire: who answered which SYN, and when.

It listens on the switch's client ports, so it sees what clients see, whatever the nodes believe about themselves. Times
are the kernel's receive times (CLOCK_REALTIME, nanoseconds).
"""

from __future__ import annotations

import select
import socket
import struct
import threading
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from farmd.base.net.packet_socket import PacketSocket
from farmd.host.frames.packet_filter import attach
from farmd.lab.netns import in_namespace
from farmd.lab.packets import Announcement, Flow, capture_filter, read_announcement, read_syn
from farmd.lab.plan import GROUP_MAC, VIP, VIP6, VIRTUAL_MAC, LabPlan

_ETH_P_ALL = 0x0003
_SO_RCVBUFFORCE, _SO_TIMESTAMPNS = 33, 35
_SOL_PACKET, _PACKET_STATISTICS, _PACKET_OUTGOING = 263, 6, 4
_RECEIVE_BUFFER = 32 << 20
_BURST = 256
_EXAMPLES = 5


@dataclass(slots=True)
class Asked:
    """One SYN (one sequence number of one flow), and every answer to it as (time, node's MAC)."""

    flow: Flow
    at_ns: int
    answers: list[tuple[int, bytes]] = field(default_factory=list)

    @property
    def answered_by(self) -> frozenset[bytes]:
        """The MACs of the nodes that answered this SYN. More than one breaks the cluster's guarantee."""
        return frozenset(mac for _, mac in self.answers)


@dataclass(frozen=True, slots=True)
class Observation:
    """The summary of the packets captured in a span of time."""

    syns: int
    answered: int
    by_node: dict[str, int]
    doubles: int
    """SYNs that more than one node answered; must never be."""
    examples: tuple[str, ...]
    """The first few of those, in words."""
    virtual_mac_sources: int
    """Frames that came from the virtual MAC; one would teach the switch a port, and flooding would end."""
    wrong_announcements: tuple[str, ...]
    """Somebody told a client another MAC for a VIP than the virtual one, or in delivery `directed` than a node's."""
    lost_frames: int
    """Frames the capture had no room for; anything but 0 weakens the rest."""

    @property
    def clean(self) -> bool:
        """Whether the capture shows no fault: no double answer, no wrong MAC for a VIP, and no lost frame.

        A frame that came from the virtual MAC is a fault, too.
        """
        return not (self.doubles or self.wrong_announcements or self.virtual_mac_sources or self.lost_frames)


class Observer:
    """A capture on every client's port of a lab's switch, from `start` (or `with`) until `stop`."""

    def __init__(self, plan: LabPlan, *, moves: bool = False, other_macs: Collection[bytes] = ()) -> None:
        """Prepare a capture. `moves` says that the delivery may change, so a VIP may be announced in any mode's way.

        `other_macs`: virtual MACs that the farm may get meanwhile, beside the lab's own.
        """
        self.plan = plan
        self._moves = moves
        self._other_macs = other_macs
        self.announcements: list[tuple[int, Announcement]] = []
        self._asked: dict[tuple[Flow, int], Asked] = {}
        self._from_virtual_mac = 0
        self._lost = 0
        self._sockets: list[socket.socket] = []
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start capturing on the clients' switch ports, in a thread. The lab must be up."""
        ports = [host.links[0].port for host in self.plan.client_hosts]
        self._sockets = in_namespace(self.plan.switch, lambda: [open_capture(port) for port in ports])
        self._thread = threading.Thread(target=self._listen, name="observer", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop listening; what was seen stays. Safe to repeat."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()
        for capture in self._sockets:
            self._lost += lost_frames(capture)
            capture.close()
        self._sockets = []

    def __enter__(self) -> Observer:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def asked(self, since_ns: int = 0, until_ns: int | None = None) -> list[Asked]:
        """Return the SYNs captured from `since_ns` to `until_ns` (None: now), in order, each with its answers."""
        seen = list(self._asked.values())
        return [asked for asked in seen if since_ns <= asked.at_ns and (until_ns is None or asked.at_ns < until_ns)]

    def observation(self, since_ns: int = 0, until_ns: int | None = None) -> Observation:
        """Summarize the capture from `since_ns` to `until_ns`: who answered, double answers and wrong announcements."""
        self._lost += sum(lost_frames(capture) for capture in self._sockets)
        announced = [
            announcement
            for at, announcement in self.announcements
            if since_ns <= at and (until_ns is None or at < until_ns)
        ]
        announced = [announcement for announcement in announced if announcement.announced_mac not in self._other_macs]
        return classify(
            self.plan, self.asked(since_ns, until_ns), announced, self._from_virtual_mac, self._lost, moves=self._moves
        )

    def _listen(self) -> None:
        """Read frames from all capture sockets until `stop`. Runs in its own thread."""
        poller = select.poll()
        by_number = {capture.fileno(): capture for capture in self._sockets}
        for number in by_number:
            poller.register(number, select.POLLIN)
        while not self._stopping.is_set():
            for number, _ in poller.poll(100):
                self._drain(by_number[number])

    def _drain(self, capture: socket.socket) -> None:
        for _ in range(_BURST):
            try:
                frame, extra, _, address = capture.recvmsg(256, 64)
            except OSError:  # Nothing more is there, or the port is gone.
                return
            self._record_frame(frame, received_at(extra), outgoing=address[2] == _PACKET_OUTGOING)

    def _record_frame(self, frame: bytes, at_ns: int, *, outgoing: bool) -> None:
        """Record `frame`, seen at `at_ns`, if it is a client's SYN, an answer to one, or an address announcement.

        `outgoing` says that the switch sends the frame to a client. Outgoing frames from the virtual MAC are also
        counted.
        """
        if outgoing and frame[6:12] in (self.plan.virtual_mac, *self._other_macs):
            self._from_virtual_mac += 1
        segment = read_syn(frame)
        # The switch floods a SYN to the other clients too: only the port it came in on counts.
        if segment is not None and not outgoing and not segment.answer:
            self._asked.setdefault((segment.flow, segment.sequence), Asked(segment.flow, at_ns))
        elif segment is not None and outgoing and segment.answer:
            asked = self._asked.get((segment.flow, segment.sequence))
            if asked is not None:
                asked.answers.append((at_ns, segment.source_mac))
        elif outgoing and (announcement := read_announcement(frame)) is not None:
            self.announcements.append((at_ns, announcement))


def classify(
    plan: LabPlan,
    asked: Iterable[Asked],
    announced: Iterable[Announcement],
    from_virtual_mac: int,
    lost: int,
    *,
    moves: bool = False,
) -> Observation:
    """Summarize the SYNs `asked` and the announcements `announced`: answers by node, double answers and wrong MACs.

    `from_virtual_mac` counts the frames that came from the virtual MAC, and `lost` those that the capture dropped; both
    are passed through. With `moves` the delivery may change, so the MACs of all modes are right. Pure.
    """
    syns = answered = 0
    by_node: Counter[str] = Counter()
    doubles: list[Asked] = []
    for syn in asked:
        syns += 1
        names = sorted(plan.node_of_mac(mac) or mac.hex(":") for mac in syn.answered_by)
        answered += bool(names)
        by_node.update(names)
        if len(names) > 1:
            doubles.append(syn)
    at_nodes = {host.links[0].mac for host in plan.serving}
    right = {VIRTUAL_MAC, GROUP_MAC, *at_nodes} if moves else {plan.virtual_mac} if plan.virtual_mac else at_nodes
    wrong = [
        f"{announcement.address} was announced at {announcement.announced_mac.hex(':')} "
        f"by {announcement.source_mac.hex(':')}"
        for announcement in announced
        if announcement.address in (VIP, VIP6)
        and announcement.announced_mac not in right
        and not (announcement.announced_mac == announcement.source_mac and (moves or not plan.virtual_mac))
    ]
    examples = tuple(_in_words(plan, syn) for syn in doubles[:_EXAMPLES])
    return Observation(syns, answered, dict(by_node), len(doubles), examples, from_virtual_mac, tuple(wrong), lost)


def _in_words(plan: LabPlan, syn: Asked) -> str:
    """Describe which nodes answered `syn`, and how many milliseconds after it."""
    answers = ", ".join(
        f"{plan.node_of_mac(mac) or mac.hex(':')} after {(at - syn.at_ns) / 1e6:.1f} ms" for at, mac in syn.answers
    )
    return f"{syn.flow} at {syn.at_ns / 1e9:.3f} was answered by {answers}"


def open_capture(device: str) -> socket.socket:
    """Open a non-blocking packet socket on `device` that captures SYNs, ARP and Neighbour Discovery with timestamps."""
    capture = PacketSocket()
    attach(capture, list(struct.iter_unpack("HBBI", capture_filter())))
    capture.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER)
    capture.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
    capture.bind((device, _ETH_P_ALL))
    return capture


def received_at(extra: list[tuple[int, int, bytes]]) -> int:
    """Return the kernel's receive time from a message's ancillary data `extra`, in nanoseconds of CLOCK_REALTIME."""
    for level, kind, data in extra:
        if level == socket.SOL_SOCKET and kind == _SO_TIMESTAMPNS:
            seconds, nanoseconds = struct.unpack("qq", data[:16])
            return int(seconds * 1_000_000_000 + nanoseconds)
    raise ValueError("the kernel gave no receive time")


def lost_frames(capture: socket.socket) -> int:
    """Return how many frames the kernel has dropped from `capture` for lack of room since the last call."""
    _, dropped = struct.unpack("II", capture.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))
    return int(dropped)
