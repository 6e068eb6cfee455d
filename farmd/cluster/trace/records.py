# SPDX-License-Identifier: Apache-2.0
"""Decodes the records that the trace's probes deliver. Pure. Mirrors `struct record` of `probes.c`."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum

from farmd.cluster.trace.packets import Packet
from farmd.cluster.trace.program import HEAD_BYTES, RecordKind
from farmd.model.network.rules import unmapped

_RECORD = struct.Struct(f"=QIIII{HEAD_BYTES}s")
_TUPLE = struct.Struct("=16s16sHH")


class Form(IntEnum):
    """What a record's head holds."""

    NONE = 0
    IP = 1
    TUPLE = 2


@dataclass(frozen=True, slots=True)
class TraceRecord:
    """One record. `at_ns` is CLOCK_MONOTONIC; `reason` the kernel's number for a dropped packet."""

    kind: RecordKind
    at_ns: int
    reason: int
    form: Form
    head: bytes


def decode(raw: bytes) -> TraceRecord:
    """Decode the bytes of one `struct record` from the probes' ring buffer."""
    at_ns, kind, reason, captured, form, head = _RECORD.unpack_from(raw)
    captured = min(captured, HEAD_BYTES)
    return TraceRecord(RecordKind(kind), at_ns, reason, Form(form), head[:captured])


def connection(head: bytes) -> Packet:
    """Decode the `head` of a record of form TUPLE into a TCP packet from this node to the other side."""
    source, target, source_port, target_port = _TUPLE.unpack_from(head)
    return Packet(unmapped(source), source_port, unmapped(target), target_port, "tcp", "")
