# SPDX-License-Identifier: Apache-2.0
"""The filter's table: what `farm.toml` decides, as the bytes of a `struct farm_table`. Pure: touches no kernel object.

VIPs lie in open-addressing tables whose seeds we choose: every key is in its home slot or one of the next
`FARM_PROBES` - 1, so that the filter's search is short and bounded. Rules are found through pages of 128 ports: two
loads, whether a rule names one port, a range or all of them.
"""

from __future__ import annotations

import random
from array import array
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import pairwise
from typing import Any

from farmd.cluster.filter._libbpf import ffi, lib
from farmd.config.farm.config_id import config_id
from farmd.config.farm.values import Delivery, FarmConfig
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address, Affinity, Protocol, Rule, RuleBook

_MASK = (1 << 64) - 1
_GOLDEN = 0x9E3779B97F4A7C15
_MAX_SEEDS = 100_000
_PAGE_PORTS = int(lib.FARM_PAGE_PORTS)

MAX_INTERFACES = int(lib.FARM_INTERFACES)


def ipv4_word(vip: Address) -> int:
    """Return an IPv4 address as the filter compares it: its bytes in the packet, as a little-endian number."""
    return int.from_bytes(vip.packed, "little")


def ipv6_words(vip: Address) -> tuple[int, int]:
    """Return an IPv6 address as the filter compares it: two little-endian 64-bit numbers."""
    return int.from_bytes(vip.packed[:8], "little"), int.from_bytes(vip.packed[8:], "little")


def ipv4_home(seed: int, word: int) -> int:
    """Return the hash slot at which the search for an IPv4 VIP begins. Mirrors find_ipv4_vip() in `ebpf/table.h`."""
    return (word * seed & _MASK) >> int(lib.FARM_VIP_SHIFT)


def ipv6_home(seed: int, words: tuple[int, int]) -> int:
    """Return the hash slot at which the search for an IPv6 VIP begins. Mirrors find_ipv6_vip() in `ebpf/table.h`."""
    return (((words[0] * _GOLDEN & _MASK) ^ words[1]) * seed & _MASK) >> int(lib.FARM_VIP_SHIFT)


def service_of(vip: int, protocol: Protocol) -> int:
    """Return the index in the table's `services` for a VIP number (from 1) and protocol. Mirrors C's service_of()."""
    return (vip - 1) << 1 | (protocol is Protocol.UDP)


def forwarding_mac_prefix(farm: str) -> bytes:
    """Return the first four bytes of the source MAC with which the cluster `farm` forwards frames.

    The address is unicast and locally administered.

    A sender's number and a count of hops follow: see `ebpf/forward.h`.
    """
    return b"\x06\xfa" + sha256(farm.encode()).digest()[:2]


def find_hash_layout(keys: Iterable[Any], home: Callable[[int, Any], int]) -> tuple[int, dict[int, Any]]:
    """Find a hash seed under which every key gets a slot near its `home`. Return the seed and the keys by slot.

    Raises ValueError if no seed does; with the sizes of `farm_abi.h` that does not happen.
    """
    keys = tuple(keys)
    for attempt in range(_MAX_SEEDS):
        seed = random.Random(attempt).getrandbits(64) | 1
        slots: dict[int, Any] = {}
        for key in keys:
            first = home(seed, key)
            free = next((slot for slot in range(first, first + int(lib.FARM_PROBES)) if slot not in slots), None)
            if free is None:
                break
            slots[free] = key
        else:
            return seed, slots
    raise ValueError(f"no seed places {len(keys)} keys")


def encode(
    config: FarmConfig,
    hash_key: bytes,
    interfaces: Sequence[InterfaceFacts],
    retired: Sequence[Address] = (),
    vips_at: bytes | None = None,
) -> bytes:
    """Serialize `config` as a `struct farm_table`, for a filter that is attached to `interfaces`.

    `retired`: VIPs that the configuration no longer has and this host still does. Without any rule, they are dropped.
    `vips_at`: the virtual MAC that is in use, which may be the spare one; by default that of `config`.

    Raises ValueError for more VIPs, rules or interfaces than the filter has room for: the reader of farm.toml and
    `Filter` check that before.
    """
    if len(config.vips) > int(lib.FARM_VIPS) or len(config.rules) > int(lib.FARM_RULES):
        raise ValueError(f"too many VIPs ({len(config.vips)}) or rules ({len(config.rules)})")
    if len(interfaces) > MAX_INTERFACES:
        raise ValueError(f"too many interfaces: {len(interfaces)}")
    if len(hash_key) != 16 or len(config.virtual_mac) != 6:
        raise ValueError("the hash key has 16 bytes and the virtual MAC 6")
    table = ffi.new("struct farm_table *")
    lib.farm_prepare_hash(ffi.from_buffer("uint64_t[2]", hash_key), ffi.addressof(table, "hash"))
    table.config_id = config_id(config, hash_key)
    table.directed = directed = config.delivery is Delivery.DIRECTED
    table.marker = int.from_bytes(forwarding_mac_prefix(config.farm), "little")
    table.node = config.me.id
    table.accept_without_rule = not config.drop_without_rule
    table.fenced = bool(config.fenced)
    for entry, facts in zip(table.interfaces, interfaces, strict=False):
        entry.ifindex = facts.ifindex
        ffi.memmove(entry.mac, facts.mac, 6)
        ffi.memmove(entry.announced, facts.mac if directed else vips_at or config.virtual_mac, 6)
    vips = (*config.vips, *(vip for vip in retired if vip not in config.vips))[: int(lib.FARM_VIPS)]
    numbers = {vip: number for number, vip in enumerate(vips, 1)}
    _fill_vips(table, numbers)
    _fill_rules(table, numbers, config.rules, config.fenced)
    for vip in config.floating_vips:
        table.orphans[service_of(numbers[vip], Protocol.TCP)] |= int(lib.FARM_FLOATING)
    return bytes(ffi.buffer(table))


def _fill_vips(table: Any, numbers: Mapping[Address, int]) -> None:
    by_word = {ipv4_word(vip): number for vip, number in numbers.items() if vip.version == 4}
    table.ipv4_seed, ipv4_slots = find_hash_layout(by_word, ipv4_home)
    for index, word in ipv4_slots.items():
        table.ipv4_vips[index].address = word
        table.ipv4_vips[index].vip = by_word[word]
    by_words = {ipv6_words(vip): number for vip, number in numbers.items() if vip.version == 6}
    table.ipv6_seed, ipv6_slots = find_hash_layout(by_words, ipv6_home)
    for index, words in ipv6_slots.items():
        table.ipv6_vips[index].address.words = words
        table.ipv6_vips[index].vip = by_words[words]


_AFFINITIES = {
    Affinity.CLIENT_IP: int(lib.FARM_CLIENT_IP),
    Affinity.CLIENT_IP_PORT: int(lib.FARM_CLIENT_IP_PORT),
    Affinity.CLIENT_NETWORK: int(lib.FARM_CLIENT_NETWORK),
    Affinity.PACKET_ID: int(lib.FARM_PACKET_ID),
}


def _fill_rules(table: Any, numbers: Mapping[Address, int], rules: Sequence[Rule], fenced: Container[int]) -> None:
    """Write `rules` into `table`, with the pages that map each port of a VIP and protocol to its rule.

    `numbers` has the number of each VIP, and `fenced` the fenced groups.
    """
    for rule in rules:
        entry = table.rules[rule.index]
        entry.number, entry.group, entry.affinity = rule.index, rule.group, _AFFINITIES[rule.affinity]
        entry.fenced = rule.group in fenced
    places: dict[bytes, int] = {bytes(2 * _PAGE_PORTS): 0}  # page 0 has no rules
    by_service: dict[int, list[Rule]] = {}
    for rule in rules:
        by_service.setdefault(service_of(numbers[rule.vip], rule.protocol), []).append(rule)
    for service, service_rules in by_service.items():
        pages: list[int] = []
        for content, count in _page_runs(service_rules):
            pages += [places.setdefault(content, len(places))] * count
        table.services[service].pages = pages
    for content, page_number in places.items():
        ffi.memmove(table.pages[page_number].rules, content, len(content))
    book = RuleBook(rules)
    for vip, protocol in book.services():
        if orphan := book.orphan(vip, protocol):
            table.orphans[service_of(numbers[vip], protocol)] = orphan.index


def _page_runs(rules: Sequence[Rule]) -> Iterator[tuple[bytes, int]]:
    """Yield the port pages for the `rules` of one VIP and protocol in order, each with how often it repeats.

    A page has the number of each port's rule, or 0. Pages differ only around the ends of rules.
    """
    ports = array("H", [0]) * 65536
    edges = {0, len(ports) // _PAGE_PORTS}
    for rule in rules:
        ports[rule.ports.start : rule.ports.stop] = array("H", [rule.index]) * len(rule.ports)
        edges |= {port // _PAGE_PORTS + step for port in (rule.ports[0], rule.ports[-1]) for step in (0, 1)}
    for first, following in pairwise(sorted(edges)):
        yield ports[first * _PAGE_PORTS : (first + 1) * _PAGE_PORTS].tobytes(), following - first
