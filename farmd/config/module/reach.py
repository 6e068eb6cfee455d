# SPDX-License-Identifier: Apache-2.0
"""Says which ports of a module are private: they take only the nodes, and the clients in its `allow_from`. Pure.

The key makes all ports of its module private. Without it, only those are that farmd has made for the nodes' own use.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from farmd.base.findings.catalogue.reach import ALLOW_FROM_UNFIT, BAD_CLIENT
from farmd.base.terminal import printable
from farmd.config.edit import Remove, Set, edit, values_of
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.values import INNER_PORTS, ModuleConfig
from farmd.model.module_options import ReadyOptions
from farmd.model.network.networks import network_text, pack_network
from farmd.model.network.rules import Protocol, ports_text
from farmd.model.reach import ReachData

NODES, EVERYBODY = "nodes", "everybody"
"""The values of `--allow-from` that are no network."""


@dataclass(frozen=True, slots=True)
class ModulePort:
    """A port, or a range of ports, at which a module has clients."""

    protocol: Protocol
    ports: range
    is_private: bool
    is_inner: bool = False
    """The proxies use it at the nodes' own addresses. It has no rule."""

    def __str__(self) -> str:
        return f"{ports_text(self.ports)}/{self.protocol}"


def ports_of(module: ModuleConfig) -> list[ModulePort]:
    """Return the ports of the rules of `module`, and then those to which proxies connect."""
    has_key = module.allow_from is not None
    between_stacks = [range(port, port + 1) for port in module.compose.private_ports] if module.compose else []
    ports = []
    for rule in module.rules:
        is_between_stacks = rule.protocol is Protocol.TCP and rule.ports in between_stacks
        ports.append(ModulePort(rule.protocol, rule.ports, has_key or is_between_stacks))
    # Its rule may be missing for a moment of a deployment, or after an edit.
    ports += [ModulePort(Protocol.TCP, port, is_private=True) for port in between_stacks]
    for port in (*module.proxied_ports, *(module.site.ports if module.site else ())):
        is_private = has_key or _is_made_by_farmd(module, port)
        ports.append(ModulePort(Protocol.TCP, range(port, port + 1), is_private, is_inner=True))
    return list(dict.fromkeys(ports))


def _is_made_by_farmd(module: ModuleConfig, inner_port: int) -> bool:
    """Return whether only farmd's proxy is the reason that something listens at `inner_port` of `module`."""
    if module.site is None or inner_port not in module.site.ports:
        return False
    if module.application or inner_port == module.site.static_port:
        return True
    return module.compose is not None and inner_port in INNER_PORTS


def reach_of(module: ModuleConfig) -> list[ReachData]:
    """Return who may connect to the ports of `module`: an entry for its public ports, and one for its private ones."""
    entries = []
    for is_private in (False, True):
        if ports := [str(port) for port in ports_of(module) if port.is_private is is_private]:
            allowed = list(module.allow_from or ())
            entries.append(ReachData(module=module.name, ports=ports, private=is_private, allow_from=allowed))
    return entries


def parse_allowed(words: Sequence[str]) -> list[str] | None:
    """Return the networks among the values of `--allow-from`; None for everybody. Raises BadRequest."""
    if set(words) == {EVERYBODY}:
        return None
    networks = []
    for word in (word for word in words if word != NODES):
        try:
            networks.append(network_text(pack_network(word)))
        except ValueError as error:
            cause = "leaves no client for the other values to name" if word == EVERYBODY else str(error)
            raise BAD_CLIENT.error(text=f'"{printable(word[:60])}"', cause=cause) from None
    return list(dict.fromkeys(networks))


def with_allow_from(text: str, words: Sequence[str]) -> str:
    """Return the module.toml `text` with the values `words` of `--allow-from`, if there are any. Raises BadRequest."""
    if not words:
        return text
    networks = parse_allowed(words)
    if networks == values_of(text).get("allow_from"):
        return text
    return edit(text, Remove(("allow_from",)) if networks is None else Set(("allow_from",), networks), file=MODULE_FILE)


def refuse_unfit_clients(wanted: ReadyOptions) -> None:
    """Raise BadRequest if the `allow_from` of `wanted` is invalid, or would be mistaken for a choice of visitors."""
    parse_allowed(wanted.allow_from)
    if wanted.allow_from and wanted.hosts:
        raise ALLOW_FROM_UNFIT.error(what="a site's visitors come through the proxy")
