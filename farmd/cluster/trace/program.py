# SPDX-License-Identifier: Apache-2.0
"""Builds the source of the trace's probes: `probes.c`, with definitions of offsets, namespace, clients and limits."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path

from farmd.base.findings.catalogue.tools import KERNEL_SYMBOLS_HIDDEN
from farmd.cluster.trace.btf import Types
from farmd.model.network.rules import MAX_VIPS, mapped

HEAD_BYTES = 160
"""Of each frame: enough for two tags, IPv6 with extension headers, and TCP with options."""
_RING_PAGES = 64
_WINDOWS_PER_S = 10
_LEAST_BURST = 20
"""In one window: a whole short connection, even at a low rate."""
_SOURCE = Path(__file__).with_name("probes.c")
_FIELDS = {
    "SKB_DEV": ("sk_buff", "dev"),
    "SKB_DST": ("sk_buff", "_skb_refdst"),
    "SKB_SK": ("sk_buff", "sk"),
    "DST_DEV": ("dst_entry", "dev"),
    "SKB_HEAD": ("sk_buff", "head"),
    "SKB_NETWORK": ("sk_buff", "network_header"),
    "DEVICE_NET": ("net_device", "nd_net.net"),
    "NET_INUM": ("net", "ns.inum"),
    "SOCK_NET": ("sock_common", "skc_net.net"),
    "SOCK_FAMILY": ("sock_common", "skc_family"),
    "SOCK_LOCAL": ("sock_common", "skc_rcv_saddr"),
    "SOCK_REMOTE": ("sock_common", "skc_daddr"),
    "SOCK_LOCAL6": ("sock_common", "skc_v6_rcv_saddr"),
    "SOCK_REMOTE6": ("sock_common", "skc_v6_daddr"),
    "SOCK_LOCAL_PORT": ("sock_common", "skc_num"),
    "SOCK_REMOTE_PORT": ("sock_common", "skc_dport"),
}
_QUESTIONS = ("inet_rtm_getroute", "inet6_rtm_getroute")
"""These functions answer `ip route get`, as farmd asks each second. They make a packet up, and may drop it."""
_FILTERS = ("do_xdp_generic", "netif_receive_generic_xdp", "veth_xdp_rcv_skb", "veth_xdp_rcv", "veth_poll")
"""The kernel's functions in which an XDP program runs on an skb (generic mode, and veth's native one), and from which
the frames it drops are freed."""


class RecordKind(IntEnum):
    """What a record reports."""

    STACK_DROP = 1
    RESET_SENT = 2
    RESET_RECEIVED = 3
    RETRANSMIT = 4


@dataclass(frozen=True, slots=True)
class Scope:
    """The scope of a trace: the network namespace's number, the clients (None: all), and the most events a second."""

    namespace: int
    client: IPv4Network | IPv6Network | None
    events_per_s: int
    at_tc: bool = False
    """The filter is at tc ingress, where its drops look like those of other tc filters."""


def source(types: Types, symbols: Sequence[str], scope: Scope) -> str:
    """Return the probes' C source for this kernel and `scope`. `symbols` are the lines of /proc/kallsyms.

    Raises KernelError if the kernel lacks a symbol or field that the probes need.
    """
    filters = code_of(_FILTERS, symbols)
    if not filters:
        raise KERNEL_SYMBOLS_HIDDEN.error(function=_FILTERS[0])
    mask, value = client_words(scope.client)
    names: dict[str, object] = {name: types.offset(*where) for name, where in _FIELDS.items()}
    names |= {f"KIND_{kind.name}": kind.value for kind in RecordKind}
    names |= {
        "HEAD": HEAD_BYTES,
        "RING_PAGES": _RING_PAGES,
        "MAX_VIPS": MAX_VIPS,
        "NAMESPACE": scope.namespace,
        "CLIENT_MASK_0": f"{mask[0]}ULL",
        "CLIENT_MASK_1": f"{mask[1]}ULL",
        "CLIENT_0": f"{value[0]}ULL",
        "CLIENT_1": f"{value[1]}ULL",
        "EVENT_LIMIT": events_per_window(scope.events_per_s),
        "FILTER_CODE": _within(filters),
        "FILTER_REASON": _tc_reason(types) if scope.at_tc else "~0U",
        "QUESTION_CODE": _within(code_of(_QUESTIONS, symbols)),
    }
    return "".join(f"#define {name} {value}\n" for name, value in names.items()) + _SOURCE.read_text()


def _tc_reason(types: Types) -> int:
    numbers = {name: number for number, name in types.enumerators("skb_drop_reason").items()}
    return numbers["SKB_DROP_REASON_TC_INGRESS"]


def events_per_window(a_second: int) -> int:
    """Convert a limit of events per second into the limit for one of the probes' 100 ms windows, 20 at least."""
    return max(_LEAST_BURST, a_second // _WINDOWS_PER_S)


def code_of(functions: Sequence[str], symbols: Sequence[str]) -> list[tuple[int, int]]:
    """Return the address ranges of the code of the kernel `functions`, from the /proc/kallsyms lines `symbols`.

    The compiler may put a function's unlikely part elsewhere, under the name with a suffix.
    """
    text = [(int(words[0], 16), words[2]) for words in map(str.split, symbols) if words[1] in "tT"]
    starts = sorted({begin for begin, _name in text})
    return [
        (begin, starts[starts.index(begin) + 1])
        for begin, name in text
        if name.split(".")[0] in functions and 0 < begin < starts[-1]
    ]


def _within(ranges: Sequence[tuple[int, int]]) -> str:
    """Return a C condition that is true if the return address `where` lies in one of `ranges`.

    The end is included, because an address that follows a call may be the end of its function.
    """
    return " || ".join(f"(where > {begin:#x}ULL && where <= {end:#x}ULL)" for begin, end in ranges) or "0"


def client_words(network: IPv4Network | IPv6Network | None) -> tuple[tuple[int, int], tuple[int, int]]:
    """Return the mask and value, two 64-bit words each, that match addresses of `network` in IPv6 form. None matches
    all.
    """
    if network is None:
        return (0, 0), (0, 0)
    bits = network.prefixlen + (96 if network.version == 4 else 0)
    mask = (((1 << bits) - 1) << (128 - bits)).to_bytes(16, "big")
    return _words(mask), _words(mapped(network.network_address))


def _words(packed: bytes) -> tuple[int, int]:
    """Split the 16 bytes `packed` into two 64-bit words in the machine's byte order."""
    first, second = struct.unpack("=QQ", packed)
    return first, second
