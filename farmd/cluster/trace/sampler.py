# SPDX-License-Identifier: Apache-2.0
"""Turns sampled frames and kernel events into the lines of a trace. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from farmd.cluster.filter.reasons import Reason
from farmd.cluster.filter.tap import Sample
from farmd.cluster.trace.packets import Packet, read_frame, read_ip
from farmd.cluster.trace.places import ClientPlaces
from farmd.cluster.trace.program import RecordKind
from farmd.cluster.trace.records import Form, TraceRecord, connection
from farmd.config.farm.values import FarmConfig
from farmd.model.network.rules import Address, Rule

SETTLED_NS = 50_000_000
"""CPUs and rings hand over out of turn; after this long nothing older comes any more."""
_NAMES = {
    RecordKind.STACK_DROP: "stack-drop",
    RecordKind.RESET_SENT: "reset-sent",
    RecordKind.RESET_RECEIVED: "reset-received",
    RecordKind.RETRANSMIT: "retransmit",
}
_ANSWERS = (Reason.ARP_ANSWERED, Reason.ND_ANSWERED)
_UNREMARKABLE = frozenset(("NOT_DROPPED_YET", "CONSUMED"))


@dataclass(frozen=True, slots=True)
class TraceLine:
    """One line of the trace: its time (CLOCK_MONOTONIC), what it says, and the frame if it is about one."""

    at_ns: int
    data: dict[str, Any]
    head: bytes = b""
    length: int = 0


class Sampler:
    """Buffers samples and kernel events for a moment, and yields their lines in the order of their times."""

    def __init__(self, config: FarmConfig, places: ClientPlaces, drop_reasons: Mapping[int, str]) -> None:
        self._config = config
        self._places = places
        self._drop_reasons = drop_reasons
        self._rules = {rule.index: rule for rule in config.rules}
        self._waiting: list[TraceRecord | Sample] = []

    def receive(self, record: TraceRecord | Sample) -> None:
        """Buffer a filter's verdict or a kernel event until `settle` can put it in order."""
        self._waiting.append(record)

    def settle(self, now_ns: int) -> Iterator[TraceLine]:
        """Yield, oldest first, the lines of all buffered records so old that no earlier record can still arrive."""
        self._waiting.sort(key=lambda waiting: waiting.at_ns)
        while self._waiting and now_ns - self._waiting[0].at_ns >= SETTLED_NS:
            waiting = self._waiting.pop(0)
            if isinstance(waiting, Sample):
                yield from self._verdict(waiting)
            else:
                yield from self._kernel_event(waiting)

    def _verdict(self, sample: Sample) -> Iterator[TraceLine]:
        """Yield the trace line for the filter's verdict in `sample`, unless its frame cannot be parsed."""
        packet = read_frame(sample.head)
        if packet is None:
            return
        if sample.reason in _ANSWERS:
            packet = packet.turned()  # it was taken as it left
        rule = self._rules.get(sample.rule)
        place = self._places.of(packet, rule)
        data = _common_fields("verdict", packet) | {
            "length": sample.length,
            "verdict": sample.verdict.value,
            "reason": None if sample.reason is None else sample.reason.value,
            "rule": None if rule is None else rule.name,
        }
        yield TraceLine(sample.at_ns, data | asdict(place), sample.head, sample.length)

    def _kernel_event(self, record: TraceRecord) -> Iterator[TraceLine]:
        """Yield the trace line for a drop, reset or retransmission, unless it is unreadable or unremarkable."""
        packet = connection(record.head) if record.form is Form.TUPLE else read_ip(record.head)
        if packet is None:
            return
        inbound = packet.target in self._config.vips
        packet = packet if inbound else packet.turned()
        detail = None
        if record.kind is RecordKind.STACK_DROP:
            number = record.reason
            detail = self._drop_reasons.get(number, str(number)).removeprefix("SKB_DROP_REASON_").removeprefix("SKB_")
            if detail in _UNREMARKABLE:
                return
            detail = detail.lower().replace("_", "-")
        rule = self._rule(packet.target, packet)
        data = _common_fields(_NAMES[record.kind], packet) | {"detail": detail, "rule": rule.name if rule else None}
        yield TraceLine(record.at_ns, data | asdict(self._places.of(packet, rule)))

    def _rule(self, vip: Address, packet: Packet) -> Rule | None:
        for rule in self._config.rules:
            if (rule.vip, rule.protocol.value) == (vip, packet.protocol) and packet.target_port in rule.ports:
                return rule
        return None


def _common_fields(kind: str, packet: Packet) -> dict[str, Any]:
    """Return the fields that every trace line has: its type `kind`, the client (the sender), the
    VIP and the protocol.
    """
    return {
        "type": kind,
        "client": str(packet.source),
        "port": packet.source_port,
        "vip": str(packet.target),
        "vport": packet.target_port,
        "protocol": packet.protocol,
        "flags": packet.flags,
    }
