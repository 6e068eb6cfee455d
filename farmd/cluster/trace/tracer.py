# SPDX-License-Identifier: Apache-2.0
"""The trace itself: compiles and attaches the probes, and hands on what they see, within bounds.

The kernel detaches everything when this process ends, however it ends.
"""

from __future__ import annotations

import ctypes
import os
import struct
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.api import NO_SUCH_VIP
from farmd.base.findings.catalogue.tools import KERNEL_SYMBOLS_UNREADABLE, NO_FILTER_TO_TRACE, PROBES_NOT_ATTACHED
from farmd.client import Client
from farmd.cluster.filter.links import mode_of
from farmd.cluster.filter.reasons import Verdict
from farmd.cluster.filter.tap import HEAD_BYTES, Tap, WantedPackets
from farmd.cluster.trace import btf, loader, program
from farmd.cluster.trace.pcap import PcapFile
from farmd.cluster.trace.places import ClientPlaces
from farmd.cluster.trace.records import decode
from farmd.cluster.trace.sampler import Sampler
from farmd.config.farm.values import AttachMode, ClusterConfig, Delivery, FarmConfig
from farmd.host.net import interfaces
from farmd.model.network.rules import Address, mapped

_POLL_MS = 20
_FOLLOW_NS = 500_000_000
"""How often to look whether farmd has put a new filter in the place of the one that is watched."""
_KALLSYMS = Path("/proc/kallsyms")
_API_TIMEOUT_S = 1.0

TraceOutput = Callable[[dict[str, Any]], None]


@dataclass(frozen=True, slots=True)
class TraceRequest:
    """The traffic to trace, and the limits of the trace. A `limit` of None means until the time is over."""

    client: IPv4Network | IPv6Network | None = None
    vip: Address | None = None
    verdicts: frozenset[Verdict] = frozenset(Verdict)
    rate: int = 100
    seconds: float = 30.0
    limit: int | None = None
    pcap: Path | None = None


def run(config: FarmConfig, options: TraceRequest, emit: TraceOutput) -> None:
    """Trace as `options` say, and pass each event to `emit`. The first has the type "start", the last "summary".

    Errors: FarmError with the package to install without bcc or headers; KernelError without root, BTF, or a filter
    (start farmd first); NotFound for a VIP that is none.
    """
    if config.delivery is Delivery.EXTERNAL:
        raise NO_FILTER_TO_TRACE.error()
    vips = config.vips if options.vip is None else (options.vip,)
    if not set(vips) <= set(config.vips):
        raise NO_SUCH_VIP.error(vip=options.vip, known=", ".join(map(str, config.vips)))
    with ExitStack() as stack:
        tap = stack.enter_context(Tap(config.pin_dir, _wanted_packets(options)))
        pcap = None if options.pcap is None else stack.enter_context(closing(PcapFile(options.pcap, HEAD_BYTES)))
        types = btf.running_kernel()
        modes = _modes(config)
        probes, headers = _compile(types, options, vips, at_tc=AttachMode.TC in modes.values())
        stack.callback(probes.cleanup)
        daemon = Client(config.api_socket, _API_TIMEOUT_S)
        places = ClientPlaces(config, daemon, time.monotonic_ns)
        names = types.enumerators("skb_drop_reason")
        sampler = Sampler(config, places, names)
        before = _counters(daemon)
        tap.read(0)  # What came during the compilation is not in the summary's counts.
        emit(_start_line(config, modes, headers))
        pace = _emit_events(probes, tap, sampler, options, emit, pcap)
        emit(_summary(probes, tap, pace, before, _counters(daemon)))


def _compile(types: btf.Types, options: TraceRequest, vips: tuple[Address, ...], *, at_tc: bool) -> tuple[Any, str]:
    """Compile and attach the kernel probes for `vips`. Return bcc's object, and a description of the headers used.

    `at_tc` says that the filter is attached at tc ingress, so that its own drops there are not reported as the
    kernel's.
    """
    bcc = loader.load_bcc()
    scope = program.Scope(
        namespace=os.stat("/proc/thread-self/ns/net").st_ino,
        client=options.client,
        events_per_s=options.rate,
        at_tc=at_tc,
    )
    try:
        symbols = _KALLSYMS.read_text().splitlines()
    except OSError as error:
        raise KERNEL_SYMBOLS_UNREADABLE.error(path=_KALLSYMS, cause=reason(error)) from error
    text = program.source(types, symbols, scope)
    with loader.kernel_headers() as headers:
        try:
            probes = bcc.BPF(text=text)
        except Exception as error:  # bcc raises nothing more precise, and prints the compiler's words to stderr
            raise PROBES_NOT_ATTACHED.error(cause=error) from error
    table = probes["vips"]
    for vip in vips:
        table[table.Key.from_buffer_copy(mapped(vip))] = ctypes.c_uint8(1)
    return probes, headers


def _wanted_packets(options: TraceRequest) -> WantedPackets:
    """Translate the trace's `options` into the selection of packets that the filter should sample."""
    mask, client = (struct.pack("=QQ", *words) for words in program.client_words(options.client))
    vip = bytes(16) if options.vip is None else mapped(options.vip)
    return WantedPackets(options.verdicts, mask, client, vip, options.rate)


def _emit_events(
    probes: Any, tap: Tap, sampler: Sampler, options: TraceRequest, emit: TraceOutput, pcap: PcapFile | None
) -> LineLimit:
    """Pass the filter's samples from `tap` and the events of the kernel `probes` to `emit`, in order of time.

    Ends at the time or line limit in `options`. The frames also go to `pcap`, if given. Return the rate limiter, which
    has counted the lines.
    """
    raw: list[bytes] = []
    probes["records"].open_ring_buffer(lambda _context, data, size: raw.append(ctypes.string_at(data, size)))
    epoch_ns = time.time_ns() - time.monotonic_ns()
    end_ns = time.monotonic_ns() + int(options.seconds * 1e9)
    follow_ns = 0
    pace = LineLimit(options.rate)
    while (now_ns := time.monotonic_ns()) < end_ns:
        if now_ns >= follow_ns:
            tap.follow()
            follow_ns = now_ns + _FOLLOW_NS
        for sample in tap.read(_POLL_MS):
            sampler.receive(sample)
        probes.ring_buffer_poll(0)
        while raw:
            sampler.receive(decode(raw.pop(0)))
        for event in sampler.settle(time.monotonic_ns()):
            if not pace.allows(time.monotonic_ns()):
                continue
            emit({"at_ns": epoch_ns + event.at_ns, **event.data})
            if pcap is not None and event.head:
                pcap.write(epoch_ns + event.at_ns, event.head, event.length)
            if pace.emitted == options.limit:
                return pace
    return pace


class LineLimit:
    """At most `rate` events in any second of the clock; counts what was emitted and what was not."""

    def __init__(self, rate: int) -> None:
        self._rate = rate
        self._second = -1
        self._used = 0
        self.emitted = 0
        self.withheld = 0

    def allows(self, now_ns: int) -> bool:
        """Return whether the rate allows another event at `now_ns`, and count it as emitted or withheld."""
        if now_ns // 1_000_000_000 != self._second:
            self._second, self._used = now_ns // 1_000_000_000, 0
        if self._used >= self._rate:
            self.withheld += 1
            return False
        self._used += 1
        self.emitted += 1
        return True


def _modes(config: FarmConfig) -> dict[str, AttachMode]:
    served = interfaces.facts(interfaces.for_clients(config))
    return {facts.name: mode_of(config.pin_dir, facts.ifindex) or AttachMode.GENERIC for facts in served}


def _start_line(config: ClusterConfig, modes: dict[str, AttachMode], headers: str) -> dict[str, Any]:
    attached = [{"interface": name, "mode": mode.value} for name, mode in modes.items()]
    return {"type": "start", "node": config.me.name, "interfaces": attached, "headers": headers}


def _counters(daemon: Client) -> dict[tuple[str | None, str], int]:
    """Return the filter's packet counts by rule and reason; empty if the daemon does not answer."""
    try:
        rows = daemon.counters().data["counters"]
    except FarmError:
        return {}
    return {(row["rule"], row["reason"]): row["packets"] for row in rows}


def _summary(
    probes: Any,
    tap: Tap,
    pace: LineLimit,
    before: Mapping[tuple[str | None, str], int],
    after: Mapping[tuple[str | None, str], int],
) -> dict[str, Any]:
    """Return the trace's last line: the events emitted and suppressed, and what the filter counted meanwhile.

    `before` and `after` are the filter's packet counts by rule and reason, at the trace's start and end.
    """
    held_back = sum(int(value.value) for value in probes["suppressed"].values())
    counted = [
        {"rule": rule, "reason": reason, "packets": packets - before.get((rule, reason), 0)}
        for (rule, reason), packets in sorted(after.items(), key=lambda item: (item[0][0] or "", item[0][1]))
        if packets > before.get((rule, reason), 0)
    ]
    return {
        "type": "summary",
        "events": pace.emitted,
        "suppressed": {"frames": tap.suppressed, "kernel_events": held_back, "over_rate": pace.withheld},
        "counted": counted,
    }
