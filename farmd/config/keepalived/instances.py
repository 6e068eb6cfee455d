# SPDX-License-Identifier: Apache-2.0
"""One node's keepalived.conf as modules: one for each sync group, and one for each instance outside of a group."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Interface, IPv6Interface, ip_interface

from farmd.config.keepalived.statements import ConfStatement, LineFate
from farmd.config.keepalived.tracking import DEFINITIONS, TrackedThings, interface_check, plain_user, script_command
from farmd.config.module.values import DEFAULT_PRIORITY, MAX_PRIORITY, HookState, ModuleCheck, ModuleHook

_OWNER = 255
"""The priority of VRRP's address owner."""
_NOT_MASTER = (HookState.BACKUP, HookState.FAULT, HookState.STOP)
_VRRP = "the cluster's heartbeats replace VRRP"
_OTHERS: Sequence[tuple[str, LineFate, str]] = (
    (
        "virtual_server|virtual_server_group",
        LineFate.LOST,
        'farmd sets up no IPVS. If the real servers are the nodes, a module of mode "farm" lets them all serve the VIP;'
        " otherwise run HAProxy on the nodes",
    ),
    ("static_(ipaddress|routes|rules)", LineFate.LOST, "move these into the node's own network configuration"),
    ("bfd_instance|track_bfd", LineFate.LOST, "farmd speaks no BFD: use a `ping` check"),
    ("net_namespace|vrf", LineFate.LOST, "farmd serves its VIPs in the host's own namespace and routing table"),
    ("(startup|shutdown)_script", LineFate.LOST, "make it the module's script bin/prestart or bin/poststop"),
    ("(vrrp_|lvs_)?notify_fifo(_script)?", LineFate.LOST, "write a [[hook]], or read `farmctl events --follow`"),
    ("notify_(master_rx_lower_pri|deleted)", LineFate.DIFFERS, "farmd has no such event, so it never runs"),
    ("(vrrp_)?notify_priority_changes", LineFate.DIFFERS, "hooks run only when the state changes"),
    ("notification_email.*|smtp_.*|no_email_faults", LineFate.DIFFERS, "set up mail in [notify] of farm.toml"),
    ("enable_(snmp.*|traps|dbus)|snmp_socket|dbus_.*", LineFate.DIFFERS, "farmd has metrics and an API instead"),
    ("use_vmac.*|use_ipvlan|vmac_.*", LineFate.DIFFERS, "the VIP is at its owner's own MAC address"),
    ("no_accept|vrrp_strict|strict_mode", LineFate.DIFFERS, "the owner accepts packets for the VIP; use a firewall"),
    ("enable_script_security", LineFate.DIFFERS, "farmd does not look at who may change a script"),
    ("authentication", LineFate.UNNEEDED, "heartbeats are encrypted with the cluster's key"),
    ("(vrrp_)?(min_)?(garp|gna).*", LineFate.UNNEEDED, "each new owner announces the VIP three times"),
    (
        "advert_int|down_timer_adverts",
        LineFate.UNNEEDED,
        "`timing` in farm.toml says how soon a lost node is replaced",
    ),
    (
        "virtual_router_id|unicast_.*|mcast_.*|version|check_unicast_src|old_unicast_checksum|native_ipv6|accept|debug"
        "|track_src_ip|skip_check_adv_addr|(lower|higher)_prio_.*|kernel_rx_buf_size|promote_secondaries|linkbeat_.*"
        "|lvs_sync_daemon_interface|track_group|interface_up_down_delays|SSL",
        LineFate.UNNEEDED,
        _VRRP,
    ),
)
"""The keywords that lead to nothing in a module. The first pattern that fits counts."""


@dataclass(frozen=True, slots=True)
class NodeInstance:
    """What one node's file says about VIPs that move together."""

    name: str
    statement: ConfStatement
    addresses: tuple[IPv4Interface | IPv6Interface, ...]
    interfaces: tuple[str, ...]
    priority: int
    preempts: bool
    delay_s: float
    checks: tuple[ModuleCheck, ...]
    hooks: tuple[ModuleHook, ...]


def translate(top: ConfStatement, default_user: str) -> list[NodeInstance]:
    """The instances of one node's file. Marks each statement with its fate. Raises ConfigError."""
    user = _script_user(top, default_user)
    tracked = TrackedThings(top, user)
    waiting: dict[str, ConfStatement] = {}
    for instance in top.all("vrrp_instance"):
        if waiting.setdefault(instance.value, instance) is not instance:
            raise instance.line.error(f"two instances are named {instance.value}", "Rename one of them.")
    found = [_group(group, waiting, tracked, user) for group in top.all("vrrp_sync_group")]
    found += [_instance(instance, tracked, user, has_weights=True) for instance in waiting.values()]
    for one in found:
        if one is not None and not one.addresses:
            one.statement.mark(LineFate.LOST, "it has no VIP that farmd can serve")
    _mark_rest(top)
    return [one for one in found if one is not None and one.addresses]


def _script_user(top: ConfStatement, user: str) -> str:
    for block in top.all("global_defs"):
        block.mark(LineFate.UNNEEDED, "settings of keepalived itself")
        if named := block.last("script_user"):
            user = ":".join([named.value, *named.words[2:3]])
            named.mark(LineFate.CARRIED, "the `user` of checks and hooks")
    return plain_user(user)


def _group(
    group: ConfStatement, waiting: dict[str, ConfStatement], tracked: TrackedThings, user: str
) -> NodeInstance | None:
    """Takes the group's members out of `waiting`."""
    weighted = group.all("sync_group_tracking_weight", "global_tracking")
    members = []
    for block in (*weighted, *group.all("group")):
        block.mark(LineFate.CARRIED, "one module has the VIPs of all members")
        for entry in block.block:
            entry.mark(LineFate.CARRIED, "its VIPs move with the others")
            if unknown := [name for name in entry.words if name not in waiting]:
                entry.mark(LineFate.UNNEEDED, f"{unknown[0]} is no instance, or is in a group already")
            members += [waiting.pop(name) for name in entry.words if name in waiting]
    parts = [_instance(member, tracked, user, has_weights=bool(weighted)) for member in members]
    if not parts:
        group.mark(LineFate.UNNEEDED, "it has no members")
        return None
    for part in parts[1:]:
        if (part.priority, part.preempts, part.delay_s) != (parts[0].priority, parts[0].preempts, parts[0].delay_s):
            part.statement.mark(LineFate.DIFFERS, f"priority and preemption of {parts[0].name} count for the group")
    group.mark(LineFate.CARRIED, "a module")
    checks = [*(check for part in parts for check in part.checks), *tracked.checks(group, has_weights=bool(weighted))]
    return replace(
        parts[0],
        name=group.value,
        statement=group,
        addresses=tuple(address for part in parts for address in part.addresses),
        interfaces=tuple(name for part in parts for name in part.interfaces),
        checks=tuple(dict.fromkeys(checks)),
        hooks=(*(hook for part in parts for hook in part.hooks), *_notifies(group, user)),
    )


def _instance(instance: ConfStatement, tracked: TrackedThings, user: str, *, has_weights: bool) -> NodeInstance:
    instance.mark(LineFate.CARRIED, 'a module of mode "light" with floating VIPs')
    priority = DEFAULT_PRIORITY
    if named := instance.last("priority"):
        priority = int(named.number(1, _OWNER))
        named.mark(LineFate.CARRIED, "priorities")
        if priority == _OWNER:
            named.mark(LineFate.DIFFERS, f"the highest priority is {MAX_PRIORITY}; no node may have the VIP as its own")
    entries = list(_addresses(instance))
    interfaces = [device for _, device in entries if device]
    checks = list(tracked.checks(instance, has_weights=has_weights and priority != _OWNER))
    own = interfaces.copy()
    if named := instance.last("interface"):
        named.mark(LineFate.CARRIED, "an `interface` check; the cluster's filter must be on it")
        own += [] if instance.all("dont_track_primary") else [named.value]
        interfaces += [named.value] if not all(device for _, device in entries) else []
    for one in instance.all("dont_track_primary"):
        one.mark(LineFate.CARRIED, "the interface has no check")
    checks += [interface_check(name) for name in own if all(check.target != name for check in checks)]
    preempts, delay_s = _preemption(instance, is_owner=priority == _OWNER)
    return NodeInstance(
        name=instance.value,
        statement=instance,
        addresses=tuple(address for address, _ in entries),
        interfaces=tuple(interfaces),
        priority=min(priority, MAX_PRIORITY),
        preempts=preempts,
        delay_s=delay_s,
        checks=tuple(dict.fromkeys(checks)),
        hooks=(*_routing(instance), *_notifies(instance, user)),
    )


def _preemption(instance: ConfStatement, *, is_owner: bool) -> tuple[bool, float]:
    state, switch, delay = instance.last("state"), instance.last("preempt", "nopreempt"), instance.last("preempt_delay")
    if state:
        state.mark(LineFate.UNNEEDED, "priorities choose the first owner")
    begins_as_master = is_owner or (state is not None and state.value == "MASTER")
    preempts = switch is None or switch.keyword == "preempt"
    for one in filter(None, (switch, delay)):
        one.mark(LineFate.CARRIED, "failback" if one is switch else "failback_delay")
        if begins_as_master and one.keyword != "preempt":
            one.mark(LineFate.UNNEEDED, "with state MASTER keepalived ignores this, too")
    delay_s = delay.number(0, 1000, is_whole=False) if delay else 0.0
    return (True, 0.0) if begins_as_master else (preempts, delay_s)


def _addresses(instance: ConfStatement) -> Iterator[tuple[IPv4Interface | IPv6Interface, str]]:
    """Each VIP, and the interface that its line names."""
    for block in instance.all("virtual_ipaddress", "virtual_ipaddress_excluded"):
        block.mark(LineFate.CARRIED, "[[vip]]")
        for entry in block.block:
            try:
                address = ip_interface(entry.keyword)
            except ValueError:
                step = "Write one such as 192.0.2.100/24."
                raise entry.line.error(f'"{entry.keyword[:60]}" is not an IP address', step) from None
            if address.is_link_local:
                entry.mark(LineFate.LOST, "a VIP cannot be link-local")
                continue
            options = dict(zip(entry.words[1:], entry.words[2:], strict=False))
            entry.mark(LineFate.CARRIED, "a VIP with all ports and protocols")
            if "label" in options:
                entry.mark(LineFate.DIFFERS, "a VIP without a label: it is on lo of every node")
            yield address, options.get("dev", "")


def _notifies(holder: ConfStatement, default_user: str) -> Iterator[ModuleHook]:
    for on in (*HookState, None):
        if (named := holder.last("notify" if on is None else f"notify_{on}")) is None:
            continue
        user = plain_user(":".join(named.arguments()[2:4]) or default_user)
        hook = ModuleHook(script_command(named), () if on is None else (on,), user)
        named.says = named.says.replace("command", "[[hook]]")
        if on is None:
            is_group = holder.keyword == "vrrp_sync_group"
            hook = replace(hook, group=holder.value) if is_group else replace(hook, instance=holder.value)
        yield hook


def _routing(instance: ConfStatement) -> Iterator[ModuleHook]:
    """Routes and rules of the owner. Their lines are `ip`'s, but for a few words."""
    for block in instance.all("virtual_routes", "virtual_rules"):
        block.mark(LineFate.CARRIED, "[[hook]]")
        for entry in block.block:
            if {"or", "track_group"}.intersection(entry.words):
                entry.mark(LineFate.LOST, "write a [[hook]] that runs `ip` for it")
                continue
            words = ["via" if word == "gw" else word for word in entry.words if word != "no_track"]
            ip = "ip -6" if any(":" in word or word in ("inet6", "default6") for word in words) else "ip"
            text = shlex.join("default" if word == "default6" else word for word in words if word != "inet6")
            if block.keyword == "virtual_routes":
                add, remove = f"{ip} route replace {text}", f"{ip} route del {text}"
                entry.mark(LineFate.CARRIED, "hooks add and remove the route")
            else:
                remove = f"{ip} rule del {text}"
                add = f"{remove} 2>/dev/null; {ip} rule add {text}"
                entry.mark(LineFate.DIFFERS, "hooks add and remove the rule; the take-over leaves it out for seconds")
            yield ModuleHook(add, (HookState.MASTER,))
            yield ModuleHook(f"{remove} || true", _NOT_MASTER)


def _mark_rest(holder: ConfStatement) -> None:
    for one in holder.block:
        known = next(((fate, says) for pattern, fate, says in _OTHERS if re.fullmatch(pattern, one.keyword)), None)
        if one.fate is not None:
            if one.fate is not LineFate.LOST:
                _mark_rest(one)
        elif known:
            one.mark(*known)
        elif holder.keyword == "global_defs":
            one.mark(LineFate.UNNEEDED, "a setting of keepalived itself")
        elif one.keyword in DEFINITIONS:
            one.mark(LineFate.UNNEEDED, "no check comes of it")
        else:
            one.mark(LineFate.LOST, "the import does not know this word here; ask `keepalived --config-test`")
