# SPDX-License-Identifier: Apache-2.0
"""How nodes ask each other for probes, and tell each other the results.

They talk in signed Ethernet frames, because the firewall under test may close every port.

An announcement without news begins with a space. It goes to a socket of its own, and wakes nobody: in a large cluster
that would cost more than all else. It is read before the next announcement here, and before any other frame.

An *echo* is a frame that the peer sends back in the same size. Zeros after its body make that size, and are not signed.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
import secrets
import socket
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address
from typing import Any

from farmd.base.net.packet_socket import queued
from farmd.base.tasks import Tasks
from farmd.config.farm.values import FarmConfig
from farmd.daemon.policy.probe_sizes import LargeFrames
from farmd.daemon.policy.probe_verdict import NETWORKS, is_port
from farmd.host.frames import client_probe
from farmd.host.frames.client_probe import ClientProbe, Outcome
from farmd.host.frames.neighbour import ETH_P_FARM
from farmd.host.frames.packet_filter import LOAD_BYTE, LOAD_WORD, accept_if, open_capture
from farmd.host.net.link_ioctl import mtu_of
from farmd.model.cluster.nodes import NodeId
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address, ClientConnection, Rule

MOST_PROBES = 48
"""In one request, which must fit into a frame."""
_MOST_FAILED = 8
_MOST_ADDRESSES = {4: 4, 6: 4}
_MOST_NEAR = {4: 24, 6: 5}
"""Sources, and hosts, in one frame, by IP version."""
_TAG, _SIGNATURE, _BODY = slice(14, 18), slice(18, 34), slice(34, None)
_NEWS, _NO_NEWS = b"{", b" "
"""How a frame's body begins."""
_EVERYBODY = b"\xff" * 6
_FRAME_BYTES, _AT_ONCE = 2048, 128
_FRESH_S = 6.0
_ANSWER_S = 1.0


@dataclass(frozen=True, slots=True)
class ProbePeer:
    """Another node's last announcement on one of this node's interfaces. For subjects, see `probe_verdict`."""

    node: NodeId
    interface: str
    mac: bytes
    addresses: tuple[Address, ...]
    passed: frozenset[int]
    suspect: frozenset[int]
    failed: Mapping[int, Outcome]
    heard_s: float
    sources: tuple[Address, ...] = ()
    hosts: tuple[Address, ...] = ()
    """The peer's addresses in all networks with a VIP, and other hosts there. A dead network cannot carry these."""
    mtu: int = 0
    """Of its interface; 0 if it answers no echo, as release 7227c079."""
    large_frames: LargeFrames = LargeFrames.UNKNOWN


class ProbePeers:
    """Exchanges probe requests and results with the other nodes, and carries out their requests by itself."""

    def __init__(self, config: FarmConfig, key: bytes, on_news: Callable[[frozenset[int]], None]) -> None:
        """Derive the frames' key from `key`, a secret of the nodes.

        `on_news` is called for a new peer, and with a peer's new suspects.
        """
        self._config, self._on_news = config, on_news
        self._rules = {rule.index: rule for rule in config.rules}
        # Messages name rules by index, so a node with other rules must not understand them.
        rules = " ".join(f"{rule.index}={rule.served_at}" for rule in config.rules)
        self._key = hashlib.blake2b(rules.encode(), key=key, person=b"farmd probes").digest()
        self._tag = b"fp" + hashlib.blake2b(self._key).digest()[:2]
        self._run, self._sent = secrets.randbits(48), 0
        self._newest: dict[tuple[str, int], int] = {}
        self._wires: dict[InterfaceFacts, socket.socket] = {}
        self._quiet_wires: dict[InterfaceFacts, socket.socket] = {}
        self._announced: dict[str, Mapping[str, object]] = {}
        self._peers: dict[tuple[NodeId, str], ProbePeer] = {}
        self._latest: dict[NodeId, tuple[tuple[int, int], ProbePeer]] = {}
        """By node, its newest announcement, with the run and the number of that frame."""
        self._waiting: dict[int, asyncio.Future[list[Outcome]]] = {}
        self._echoes: dict[int, asyncio.Future[None]] = {}
        self._tasks = Tasks()

    @property
    def heard(self) -> list[ProbePeer]:
        """The recent announcements of the other nodes, one for each node and interface."""
        since_s = time.monotonic() - _FRESH_S * self._config.timing.slack
        return [peer for peer in self._peers.values() if peer.heard_s > since_s]

    @property
    def latest(self) -> list[ProbePeer]:
        """The newest announcement of each node in `heard`, on whichever interface it came."""
        return [self._latest[node][1] for node in sorted({peer.node for peer in self.heard})]

    @property
    def has_second_way(self) -> bool:
        """Whether this node would still hear the others if one interface were dead."""
        return len(self._wires) > 1

    def mtu(self, interface: str) -> int:
        """Return the present MTU of `interface`; 0 if this node does not listen there."""
        return next((mtu_of(interface, wire) for link, wire in self._wires.items() if link.name == interface), 0)

    def listen(self, links: Sequence[InterfaceFacts]) -> None:
        """Open the sockets on `links`, and close those on all other interfaces. Raises KernelError."""
        for link in self._wires.keys() - set(links):
            asyncio.get_running_loop().remove_reader(wire := self._wires.pop(link))
            wire.close()
        for link in self._quiet_wires.keys() - set(links):
            self._quiet_wires.pop(link).close()
        for link in set(links) - self._quiet_wires.keys():
            self._quiet_wires[link] = self._open(link, _NO_NEWS)
        for link in set(links) - self._wires.keys():
            self._wires[link] = self._open(link, _NEWS)
            asyncio.get_running_loop().add_reader(self._wires[link], self._read, link)

    def _open(self, link: InterfaceFacts, first: bytes) -> socket.socket:
        """Open a socket on `link` that receives this cluster's probe frames whose body begins with the byte `first`."""
        ours = accept_if([(LOAD_WORD, _TAG.start, int.from_bytes(self._tag)), (LOAD_BYTE, _BODY.start, first[0])])
        return open_capture(link.name, ETH_P_FARM, list(ours))

    def close(self) -> None:
        """Cancel the running probes, and close all sockets."""
        self._tasks.cancel()
        self.listen(())

    def name_hosts(self, sources: Sequence[Address], hosts: Sequence[Address]) -> None:
        """Broadcast this node's addresses `sources`, and the `hosts` that peers can probe in each network.

        A dead network cannot carry these, so they go out on all interfaces. A node with only one interface sends
        nothing.
        """
        near = [_first_addresses(addresses, _MOST_NEAR) for addresses in (sources, hosts)]
        for link in self._wires if self.has_second_way else ():
            self._send(link, _EVERYBODY, {"near": near}, is_news=False)

    def announce(
        self,
        addresses: Mapping[str, Sequence[Address]],
        passed: Collection[int],
        suspect: Collection[int],
        failed: Mapping[int, Outcome],
        large_frames: Mapping[str, LargeFrames],
    ) -> None:
        """Broadcast which probe subjects have `passed`, are `suspect` or have `failed` on this node.

        A subject is the number of a rule, a port, routers or networks. `addresses` are those from which this node can
        probe, by interface. `large_frames` is by interface, too.
        """
        results: dict[str, object] = {
            "passed": _encode_subjects(passed),
            "suspect": _encode_subjects(suspect),
            "ports": [sorted(filter(is_port, subjects)) for subjects in (passed, suspect)],
            "failed": sorted(failed.items())[:_MOST_FAILED],
        }
        for link, wire in self._wires.items():
            self._read(link)
            before = self._announced.get(link.name)
            message = results | {"addresses": _first_addresses(addresses.get(link.name, ()), _MOST_ADDRESSES)}
            message |= {"mtu": mtu_of(link.name, wire), "large": large_frames.get(link.name, LargeFrames.UNKNOWN)}
            self._announced[link.name] = message
            self._send(link, _EVERYBODY, message, is_news=message != before)

    async def ask(self, peer: ProbePeer, source: Address, ports: Mapping[Rule, int]) -> list[Outcome] | None:
        """Have `peer` probe each rule in `ports` on this node, from the address `source`.

        The values of `ports` are the client ports to probe from.

        Returns the outcomes in the order of `ports`, or None if `peer` does not answer in time.
        """
        request = secrets.randbits(48)
        self._waiting[request] = answer = asyncio.get_running_loop().create_future()
        probes = [(rule.index, port) for rule, port in ports.items()]
        message = {"request": request, "source": str(source), "probes": probes, "at": [rule.port for rule in ports]}
        try:
            for link in (link for link in self._wires if link.name == peer.interface):
                self._send(link, peer.mac, message)
            await asyncio.wait([answer], timeout=2 * _ANSWER_S * self._config.timing.slack)
        finally:
            del self._waiting[request]
        return answer.result() if answer.done() else None

    async def echo(self, peer: ProbePeer, size: int) -> bool | None:
        """Return whether a frame with a payload of `size` bytes gets to `peer` and back; None if that is unknown.

        A small echo follows it. Only that one's return shows that the large one is lost, and the peer not just busy.
        """
        link = next((link for link in self._wires if link.name == peer.interface), None)
        large, small = secrets.randbits(48), secrets.randbits(48)
        loop = asyncio.get_running_loop()
        self._echoes[large], self._echoes[small] = loop.create_future(), loop.create_future()
        try:
            if link is None or not self._send(link, peer.mac, {"echo": large, "size": size}, size=size):
                return None
            self._send(link, peer.mac, {"echo": small, "size": 0})
            await asyncio.wait([self._echoes[small]], timeout=_ANSWER_S * self._config.timing.slack)
            if self._echoes[large].done():
                return True
            return False if self._echoes[small].done() else None
        finally:
            del self._echoes[large], self._echoes[small]

    def _read(self, link: InterfaceFacts) -> None:
        """Read the queued frames on `link`, and handle those with a valid signature, in their sender's order."""
        frames = []
        for wire in (self._quiet_wires[link], self._wires[link]):
            for frame in queued(wire, _AT_ONCE, _FRAME_BYTES):
                body = frame[_BODY].rstrip(b"\0")
                if hmac.compare_digest(frame[_SIGNATURE], self._signature(frame[:12], body)):
                    frames.append((frame[:6], frame[6:12], json.loads(body)))
        for to, mac, message in sorted(frames, key=lambda entry: entry[2]["n"]):
            self._handle_message(link, to, mac, message)

    def _handle_message(self, link: InterfaceFacts, to: bytes, mac: bytes, message: dict[str, Any]) -> None:
        """Handle a peer's `message`, which came on `link` from the MAC `mac` to the MAC `to`.

        It is a probe request or an echo, an answer to one, a list of hosts, or the peer's results. Replays, this node's
        own frames and those for another MAC are ignored.
        """
        node, run = NodeId(message["node"]), (link.name, message["run"])
        if node == self._config.me.id or to not in (link.mac, _EVERYBODY) or message["n"] <= self._newest.get(run, 0):
            return
        self._newest[run] = message["n"]
        if "probes" in message:
            self._tasks.start(self._probe(link, mac, message))
        elif "echo" in message:
            self._send(link, mac, {"echoed": message["echo"]}, size=message["size"])
        elif (echo := self._echoes.get(message.get("echoed", 0))) is not None and not echo.done():
            echo.set_result(None)
        elif (answer := self._waiting.get(message.get("request", 0))) is not None and not answer.done():
            answer.set_result(list(map(Outcome, message["outcomes"])))
        elif "near" in message:
            if peer := self._peers.get((node, link.name)):
                sources, hosts = (tuple(map(ip_address, addresses)) for addresses in message["near"])
                self._peers[node, link.name] = replace(peer, sources=sources, hosts=hosts)
        elif "passed" in message:
            self._store_results(link, mac, message)

    def _store_results(self, link: InterfaceFacts, mac: bytes, message: dict[str, Any]) -> None:
        node = NodeId(message["node"])
        passed_ports, suspect_ports = message["ports"]
        previous = self._peers.get((node, link.name))
        peer = ProbePeer(
            node,
            link.name,
            mac,
            addresses=tuple(map(ip_address, message["addresses"])),
            passed=_decode_subjects(message["passed"]).union(passed_ports),
            suspect=_decode_subjects(message["suspect"]).union(suspect_ports),
            failed={subject: Outcome(outcome) for subject, outcome in message["failed"]},
            heard_s=time.monotonic(),
            sources=previous.sources if previous else (),
            hosts=previous.hosts if previous else (),
            mtu=message.get("mtu", 0),
            large_frames=LargeFrames(message.get("large", "")),
        )
        self._peers[node, link.name] = peer
        (run, number), before = self._latest.get(node, ((-1, 0), peer))
        is_new = run != message["run"]
        if not is_new and number > message["n"]:
            return
        self._latest[node] = (message["run"], message["n"]), peer
        if is_new:
            self._announced.clear()  # To that peer all is news.
        # Networks are tried all the time anyway.
        news = frozenset(
            subject for subject in peer.suspect if subject not in NETWORKS and (is_new or subject not in before.suspect)
        )
        if news or is_new:
            self._on_news(news)

    async def _probe(self, link: InterfaceFacts, mac: bytes, message: dict[str, Any]) -> None:
        """Carry out the probes that `message` requests against the node at `mac`, and send it the outcomes."""
        source = ip_address(message["source"])
        probes = [
            probe_of(replace(self._rules[index], port=vip_port), source, port)
            for (index, port), vip_port in zip(message["probes"], message["at"], strict=True)
        ]
        with suppress(OSError):  # Without an answer the other node learns nothing, which is right.
            outcomes = await client_probe.ask(probes, link.name, mac, _ANSWER_S * self._config.timing.slack)
            self._send(link, mac, {"request": message["request"], "outcomes": outcomes})

    def _send(
        self, link: InterfaceFacts, to: bytes, message: Mapping[str, object], *, is_news: bool = True, size: int = 0
    ) -> bool:
        """Send `message` as a numbered and signed frame to the MAC `to`, and return whether the kernel took it.

        Unless it `is_news`, it wakes no receiver. Its payload is padded to `size` bytes.
        """
        self._sent += 1
        head = {"node": self._config.me.id, "run": self._run, "n": self._sent}
        body = (b"" if is_news else _NO_NEWS) + json.dumps({**head, **message}, separators=(",", ":")).encode()
        frame = to + link.mac + ETH_P_FARM.to_bytes(2) + self._tag + self._signature(to + link.mac, body) + body
        with suppress(OSError, KeyError):  # The interface is down, full or gone.
            self._wires[link].send(frame.ljust(_TAG.start + size, b"\0"))
            return True
        return False

    def _signature(self, macs: bytes, body: bytes) -> bytes:
        """Return the keyed hash that authenticates a frame with the addresses `macs` and `body`."""
        return hashlib.blake2b(macs + body, digest_size=16, key=self._key).digest()


def probe_of(rule: Rule, source: Address, port: int) -> ClientProbe:
    """Return the probe of `rule`, which has a single port, from the client address `source` and `port`."""
    return ClientProbe(rule.protocol, ClientConnection(source, port, rule.vip, rule.port))


def _first_addresses(addresses: Sequence[Address], most: Mapping[int, int]) -> list[str]:
    by_version = {version: [str(address) for address in addresses if address.version == version] for version in most}
    return [text for version, texts in by_version.items() for text in texts[: most[version]]]


def _encode_subjects(subjects: Iterable[int]) -> str:
    """Encode the `subjects` that are not ports as a bit mask in hex. The inverse of `_decode_subjects`."""
    return f"{sum(1 << subject for subject in subjects if not is_port(subject)):x}"


def _decode_subjects(bits: str) -> frozenset[int]:
    """Decode the hex bit mask `bits` into a set of subjects. The inverse of `_encode_subjects`."""
    number = int(bits, 16)
    return frozenset(subject for subject in range(number.bit_length()) if number >> subject & 1)
