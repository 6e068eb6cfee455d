# SPDX-License-Identifier: Apache-2.0
"""Plain nftables: see nft(8) and libnftables-json(5).

A packet must pass every chain of the input hook, so a table of farmd's own could not open a port. The rules go into
each chain that drops by default. For the next boot they go into a file, which that of nftables.service includes.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from stat import S_IMODE
from typing import Any

from farmd.base.errors import writing
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.host import NFT_NOT_LASTING
from farmd.host.firewall.openings import (
    ALL_PORTS,
    ANYONE,
    Allowed,
    Network,
    Opening,
    is_settled,
    names_interface,
    network_of,
    run,
    succeeds,
)

RULES = Path("/etc/nftables-farmd.nft")
_INCLUDE = 'include "/etc/nftables-farmd*.nft"'
"""With a wildcard it is no error if somebody deletes the file."""
_HEAD = "# Ports that farmd needs: `farmctl node firewall` adds them here. You may edit this file.\n"
_VERSIONS = {"inet": (4, 6), "ip": (4,), "ip6": (6,)}
_CARD = ({"meta": {"key": "iif"}}, {"meta": {"key": "iifname"}})
_Statements = Sequence[Mapping[str, Any]]


@dataclass(frozen=True, slots=True)
class InputChain:
    """A chain of the input hook that drops what it has no rule for, as the packets of one interface meet it."""

    family: str
    table: str
    name: str
    allowed: tuple[Allowed, ...]
    has_last_word: bool
    """A rule, not the policy, drops the rest. So a new rule must come first."""

    def lacks(self, opening: Opening) -> bool:
        """Return whether this chain sees the packets of `opening`, and has no rule that accepts them."""
        return opening.network.version in _VERSIONS[self.family] and not is_settled(opening, self.allowed)

    def rule(self, opening: Opening) -> str:
        """Return the nft command that adds a rule for `opening` to this chain."""
        source = f"ip{'6' * (opening.network.version == 6)} saddr {opening.source}"
        card = f'iifname "{opening.interface}" ' if opening.interface else ""
        match = f"{card}{source} {opening.protocol} dport {opening.ports()}"
        verb = "insert" if self.has_last_word else "add"
        return f'{verb} rule {self.family} {self.table} {self.name} {match} accept comment "farmd"'


class Ruleset:
    """The output of `nft --json list ruleset`. Pure."""

    def __init__(self, text: str) -> None:
        self._objects = [(kind, body) for item in json.loads(text)["nftables"] for kind, body in item.items()]

    def input_chains(self, interface: str | None = None) -> list[InputChain]:
        """Return the input chains that drop by default on `interface`, or on any interface if that is None.

        Those of iptables, which are called INPUT, are left out: it cannot read rules that nft has added.
        """
        chains = []
        for chain in self._objects_of_kind("chain", hook="input", type="filter"):
            table = {"family": chain["family"], "table": chain["table"]}
            if chain["family"] not in _VERSIONS or (chain["name"] == "INPUT" and chain["family"] != "inet"):
                continue
            rules = [rule for rule in self._rules(table, chain["name"]) if self._sees(table, rule, interface)]
            has_last_word = any(_has(rule, "drop", "reject") and _is_general(rule) for rule in rules)
            if has_last_word or chain.get("policy") == "drop":
                allowed = tuple(
                    accepted for rule in rules if _has(rule, "accept") for accepted in self._allowed(table, rule)
                )
                chains.append(InputChain(chain["family"], chain["table"], chain["name"], allowed, has_last_word))
        return chains

    def _objects_of_kind(self, kind: str, **wanted: str) -> list[Mapping[str, Any]]:
        return [body for object_kind, body in self._objects if object_kind == kind and wanted.items() <= body.items()]

    def _rules(self, table: Mapping[str, str], chain: str) -> Iterator[_Statements]:
        """Yield the statements of each rule of `chain` in `table`, following jumps.

        The rules of a chain that is jumped to begin with the conditions of the jump.
        """
        written = self._objects_of_kind("rule", **table, chain=chain)
        for rule in (
            expanded for written_rule in written for expanded in self._expand_interface_map(table, written_rule["expr"])
        ):
            yield rule
            for jump in (statement[verb] for statement in rule for verb in ("jump", "goto") if verb in statement):
                yield from ([*rule, *below] for below in self._rules(table, jump["target"]))

    def _expand_interface_map(self, table: Mapping[str, str], rule: _Statements) -> Iterator[_Statements]:
        """Yield `rule` itself, or one rule for each entry of its `iifname vmap`."""
        verdicts = rule[-1].get("vmap") if rule else None
        if verdicts is None or verdicts["key"] not in _CARD:
            yield rule
            return
        for name, verdict in self._elements(table, verdicts["data"]):
            yield [*rule[:-1], {"match": {"op": "==", "left": verdicts["key"], "right": name}}, verdict]

    def _sees(self, table: Mapping[str, str], rule: _Statements, interface: str | None) -> bool:
        """Return whether `rule` applies to the packets of `interface`; always True if that is None."""
        if interface is None:
            return True
        for match in (condition for condition in _matches(rule) if condition["left"] in _CARD):
            is_named = any(
                names_interface(str(pattern), interface) for pattern in self._elements(table, match["right"])
            )
            if is_named == (match["op"] == "!="):
                return False
        return True

    def _allowed(self, table: Mapping[str, str], rule: _Statements) -> Iterator[Allowed]:
        """Yield the protocols, ports and sources that the accepting `rule` lets in, as far as farmd understands it."""
        protocol, ports, sources = "", list[range](), list[Network | None]()
        conditions = [condition for condition in _matches(rule) if condition["left"] not in _CARD]
        if _matches(rule) and not conditions and not _has(rule, "limit", "xt"):
            yield Allowed()  # The whole interface is trusted.
        for match in conditions:
            left = match["left"].get("payload", {}) if match["op"] in ("==", "in") else {}
            if left.get("field") == "dport":
                protocol = "" if left["protocol"] == "th" else left["protocol"]
                ports = [_ports(element) for element in self._elements(table, match["right"])]
            elif left.get("field") == "saddr" and left["protocol"] in ("ip", "ip6"):
                sources = [
                    network for network in map(_network, self._elements(table, match["right"])) if network is not None
                ]
                sources = sources or [network_of(ANYONE[6 if left["protocol"] == "ip6" else 4])]
        if ports or (sources and len(conditions) == 1):
            yield from (
                Allowed(protocol, port_range, source)
                for port_range in ports or [ALL_PORTS]
                for source in sources or [None]
            )

    def _elements(self, table: Mapping[str, str], value: Any) -> list[Any]:
        """Return the single values on the right side of a match, with named and anonymous sets expanded."""
        if isinstance(value, str) and value.startswith("@"):
            named = [
                named_set
                for kind in ("set", "map")
                for named_set in self._objects_of_kind(kind, **table, name=value[1:])
            ]
            value = {"set": [element for named_set in named for element in named_set.get("elem", ())]}
        values = value["set"] if isinstance(value, dict) and "set" in value else [value]
        return [
            element["elem"]["val"] if isinstance(element, dict) and "elem" in element else element for element in values
        ]


def _has(rule: _Statements, *verdicts: str) -> bool:
    return any(verdict in statement for statement in rule for verdict in verdicts)


def _matches(rule: _Statements) -> list[Mapping[str, Any]]:
    """Return the matches of the nftables `rule` whose left side is an expression."""
    return [statement["match"] for statement in rule if isinstance(statement.get("match", {}).get("left"), dict)]


def _is_general(rule: _Statements) -> bool:
    """Return whether `rule` is for any address and port: it matches at most the protocol, interface or the like."""
    return all("meta" in match["left"] for match in _matches(rule))


def _ports(value: Any) -> range:
    """Convert a port or port range in nft's JSON to a range, which is empty for anything else."""
    first, last = value.get("range", (0, -1)) if isinstance(value, dict) else (value, value)
    return range(first, last + 1) if isinstance(first, int) else range(0)


def _network(value: Any) -> Network | None:
    """Convert an address or prefix in nft's JSON to a network; None for anything else."""
    if isinstance(value, dict) and "prefix" in value:
        value = f"{value['prefix']['addr']}/{value['prefix']['len']}"
    return network_of(str(value))


def with_rules(text: str, rules: Sequence[tuple[InputChain, str]]) -> str:
    """Return `text`, the content of the file `RULES`, with `rules` added.

    Each rule first creates its table and chain if they are gone: an error would load no firewall at all.
    """
    lines = (text or _HEAD).splitlines()
    for chain, rule in rules:
        table = f"{chain.family} {chain.table}"
        lines += [line for line in (f"add table {table}", f"add chain {table} {chain.name}", rule) if line not in lines]
    return "\n".join(lines) + "\n"


class Nftables:
    """Implements `Firewall`."""

    name = "nftables"

    def __init__(self) -> None:
        text = run(["nft", "--json", "list", "ruleset"]) if shutil.which("nft") else '{"nftables": []}'
        self._chains = cache(Ruleset(text).input_chains)

    def runs(self) -> bool:
        """Return whether nftables is this server's firewall: some input chain drops by default."""
        return bool(self._chains())

    def closed(self, openings: Sequence[Opening]) -> list[Opening]:
        """Return the `openings` that the nftables rules in force do not accept."""
        return [opening for opening in openings if self._missing_rules([opening])]

    def _missing_rules(self, openings: Sequence[Opening]) -> list[tuple[InputChain, str]]:
        lacking = (
            (chain, opening)
            for opening in openings
            for chain in self._chains(opening.interface)
            if chain.lacks(opening)
        )
        return list(dict.fromkeys((chain, chain.rule(opening)) for chain, opening in lacking))

    def commands(self, opening: Opening) -> list[list[str]]:
        """Return the nft commands that allow `opening`, one for each chain that lacks it."""
        return [["nft", rule] for _, rule in self._missing_rules([opening])]

    def open(self, openings: Sequence[Opening]) -> str:
        """Add rules for `openings` now, and to the file `RULES` for the next boot.

        Also makes the file of nftables.service include `RULES`. Returns a warning if that is not possible, so that the
        rules will not last; else "".

        The rules come into force without a reload, which would flush the tables of other programs.
        """
        rules = self._missing_rules(openings)
        run(["nft", "; ".join(rule for _, rule in rules)])
        with writing(RULES, "The ports are open until the next boot. Add the rules to your firewall's own file"):
            replace_file(RULES, with_rules(RULES.read_text() if RULES.exists() else "", rules).encode())
            if (main := _boot_file()) is None:
                lasting = NFT_NOT_LASTING(file=RULES)
                return f"{lasting.text}. {lasting.remedy}"
            if _INCLUDE.encode() not in (text := main.read_bytes()):
                # Not appended: a power cut could leave zeros at its end, and the next boot without any firewall.
                status = main.stat()
                replace_file(main, text + f"\n{_INCLUDE}\n".encode(), mode=S_IMODE(status.st_mode), group=status.st_gid)
        return ""


def _boot_file() -> Path | None:
    """Return the file that nftables.service loads at boot; None if that unit is not enabled, or has no file."""
    if not succeeds(["systemctl", "is-enabled", "nftables.service"]):
        return None
    match = re.search(r" -f (/\S+)", run(["systemctl", "show", "--property=ExecStart", "nftables.service"]))
    return Path(match[1]).resolve() if match and Path(match[1]).is_file() else None
