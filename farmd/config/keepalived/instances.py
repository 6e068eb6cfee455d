# SPDX-License-Identifier: Apache-2.0
"""Translates one node's VRRP settings: one module for each sync group, and one for each instance outside of a group."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from itertools import pairwise

from farmd.config.keepalived.claims import Carried, Unneeded
from farmd.config.keepalived.routing import VirtualRouting, routing_interfaces
from farmd.config.keepalived.scripts import NodeScripts
from farmd.config.keepalived.statements import ConfStatement
from farmd.config.keepalived.tracking import TrackedThings, Tracker, interface_check
from farmd.config.module.values import DEFAULT_PRIORITY, MAX_PRIORITY, HookState, ModuleCheck, ModuleHook, ModuleRoute
from farmd.model.network.rules import Address

_OWNER = 255
"""The priority of VRRP's address owner."""
_VIP_BLOCKS = ("virtual_ipaddress", "virtual_ipaddress_excluded")
_NO = ("off", "false", "no")


@dataclass(frozen=True, slots=True)
class NodeInstance:
    """A VRRP instance or sync group as one node's file defines it: VIPs that move together, and their settings."""

    name: str
    statement: ConfStatement
    addresses: tuple[IPv4Interface | IPv6Interface, ...]
    interfaces: tuple[str, ...]
    priority: int
    preempts: bool
    delay_s: float
    checks: tuple[ModuleCheck, ...]
    hooks: tuple[ModuleHook, ...]
    routes: tuple[ModuleRoute, ...]


def vips_in(holder: ConfStatement) -> set[Address]:
    """Return the VIPs of an instance, or of a whole file. Raises ConfigError."""
    return {
        _parse_vip(entry).ip
        for statement in holder.walk()
        if statement.keyword in _VIP_BLOCKS
        for entry in statement.block
    }


class VrrpInstances:
    """Translates the instances of one node's file, and marks their statements."""

    def __init__(self, top: ConfStatement, scripts: NodeScripts, farmed: Collection[Address]) -> None:
        """Prepare to translate the parsed file `top`, whose commands and users `scripts` translates.

        The VIPs in `farmed` are left out: they go to modules of mode `farm` instead.
        """
        self._top = top
        self._scripts = scripts
        self._farmed = farmed
        self._tracked = TrackedThings(top, scripts)
        self._routing = VirtualRouting(top)

    def translate(self, *, is_node: bool) -> list[NodeInstance]:
        """Translate the sync groups and instances that have a VIP which farmd can float, and mark all for the report.

        `is_node` says whether the file's server is in the cluster; if not, the result is empty. Raises ConfigError.
        """
        waiting: dict[str, ConfStatement] = {}
        for instance in self._top.all("vrrp_instance"):
            if waiting.setdefault(instance.value, instance) is not instance:
                raise instance.line.error(f"two instances are named {instance.value}", "Rename one of them.")
        units = {group: _take_members(group, waiting) for group in self._top.all("vrrp_sync_group")}
        units |= {instance: [instance] for instance in waiting.values()}
        translated = []
        for head, members in units.items():
            vips = {vip for member in members for vip in vips_in(member)}
            statements = dict.fromkeys([head, *members])
            if not members:
                head.mark_claimed(Unneeded.NO_MEMBER)
                head.block.clear()
            elif vips and vips.issubset(self._farmed):
                for statement in statements:
                    _drop_director(statement)
            elif not is_node or all(vip.is_link_local or vip in self._farmed for vip in vips):
                outside = "it has a VIP that goes to no cluster, and this director is not in the cluster"
                for statement in statements:
                    statement.mark_lost("it has no VIP that farmd can serve" if is_node else outside)
            else:
                translated.append(
                    self._translate_instance(head) if head in members else self._translate_group(head, members)
                )
        return translated

    def _translate_group(self, group: ConfStatement, members: list[ConfStatement]) -> NodeInstance:
        """Translate the sync group `group` and its `members` into one instance, and mark their statements.

        It has the VIPs, checks, hooks and routes of all, and the first member's priority and preemption.
        """
        group.mark_claimed(Carried.SYNC_GROUP)
        weighted = group.all("sync_group_tracking_weight", "global_tracking")
        for statement in weighted:
            statement.mark_claimed(Carried.MEMBER_WEIGHTS)
        parts = [
            self._translate_instance(member, Tracker.INSTANCE if weighted else Tracker.MEMBER) for member in members
        ]
        first = parts[0]
        for part in parts[1:]:
            if (part.priority, part.preempts, part.delay_s) != (first.priority, first.preempts, first.delay_s):
                part.statement.mark_differing(f"priority and preemption of {first.name} count for the group")
            elif any(check.weight for check in set(part.checks) ^ set(first.checks)):
                part.statement.mark_differing("the weighted checks of all members count for the whole group")
        group_checks = self._tracked.checks(
            group, Tracker.GROUP_OF_OWNER if _OWNER in map(_priority, members) else Tracker.GROUP
        )
        return replace(
            first,
            name=group.value,
            statement=group,
            addresses=tuple(address for part in parts for address in part.addresses),
            interfaces=tuple(name for part in parts for name in part.interfaces),
            checks=_deduplicate_checks([*(check for part in parts for check in part.checks), *group_checks]),
            hooks=(*(hook for part in parts for hook in part.hooks), *self._notify_hooks(group)),
            routes=tuple(route for part in parts for route in part.routes),
        )

    def _translate_instance(self, instance: ConfStatement, tracker: Tracker = Tracker.INSTANCE) -> NodeInstance:
        """Translate a `vrrp_instance` block, and mark its statements for the import's report.

        `tracker` says whether the instance stands alone or in a sync group, which decides how its checks' weights
        count.
        """
        instance.mark_claimed(Carried.INSTANCE)
        priority = _priority(instance)
        if priority == _OWNER and tracker is Tracker.INSTANCE:
            tracker = Tracker.OWNER
        primary = ""
        if named := instance.last("interface"):
            named.mark_claimed(Carried.OWN_INTERFACE)
            primary = named.value
        devices = {entry: dict(pairwise(entry.words)).get("dev", primary) for entry in self._vip_lines(instance)}
        watched = [*(device for entry, device in devices.items() if "no_track" not in entry.words), primary]
        for setting in instance.all("dont_track_primary"):
            for statement in filter(None, (setting, named)):
                statement.mark_claimed(Carried.UNTRACKED_INTERFACE)
            watched = [name for name in watched if name != primary]
        checks = list(self._tracked.checks(instance, tracker, primary))
        checks += [interface_check(name) for name in (*watched, *routing_interfaces(instance)) if name]
        preempts, delay_s = self._preemption(instance, is_owner=priority == _OWNER)
        return NodeInstance(
            name=instance.value,
            statement=instance,
            addresses=tuple(map(_parse_vip, devices)),
            interfaces=tuple(filter(None, devices.values())),
            priority=min(priority, MAX_PRIORITY),
            preempts=preempts,
            delay_s=delay_s,
            checks=_deduplicate_checks(check for check in checks if priority != _OWNER or not check.weight),
            hooks=tuple(self._notify_hooks(instance)),
            routes=tuple(self._routing.routes(instance)),
        )

    def _preemption(self, instance: ConfStatement, *, is_owner: bool) -> tuple[bool, float]:
        """Return whether `instance` takes the VIP back from a node of lower priority, and after how many seconds.

        An address owner (`is_owner`, priority 255) always does so at once. Marks the statements that it reads.
        """
        switch = instance.last("preempt", "nopreempt")
        delay = instance.last("preempt_delay")
        strict = [setting for block in self._top.all("global_defs") for setting in block.all("vrrp_strict")]
        strict += instance.all("strict_mode")
        is_strict = bool(strict) and strict[-1].words[-1] not in _NO
        if switch:
            switch.mark_claimed(Carried.PREEMPTION)
        if is_owner or (_begins_as_master(instance) and not is_strict):
            for setting in instance.all("nopreempt", "preempt_delay"):
                setting.mark_claimed(Unneeded.ALWAYS_PREEMPTS)
            return True, 0.0
        preempts = switch is None or switch.keyword == "preempt"
        if delay and preempts and not is_strict:
            delay.mark_claimed(Carried.PREEMPT_DELAY)
            return True, delay.number(0, 1000, is_whole=False)
        if delay:
            delay.mark_differing("left out: keepalived rejects it with nopreempt, and in strict mode")
        return preempts, 0.0

    def _vip_lines(self, instance: ConfStatement) -> Iterator[ConfStatement]:
        """Yield the address lines of `instance` that become floating VIPs, and mark every address
        line for the report.
        """
        for block in instance.all(*_VIP_BLOCKS):
            block.mark_claimed(Carried.VIP)
            for entry in block.block:
                options = [word for before, word in pairwise(entry.words) if "dev" not in (before, word)]
                options = [word for word in options if word != "no_track"]
                if _parse_vip(entry).is_link_local:
                    entry.mark_lost("a VIP cannot be link-local")
                elif _parse_vip(entry).ip in self._farmed:
                    entry.mark_differing("it goes to a cluster, with only the ports of its virtual servers")
                else:
                    entry.mark_claimed(Carried.VIP)
                    if "peer" in options:
                        entry.mark_lost("a VIP brings no route to a peer: write a [[route]]")
                    elif options:
                        entry.mark_differing(f"a VIP without `{' '.join(options)}`: it is on lo of every node")
                    yield entry

    def _notify_hooks(self, holder: ConfStatement) -> Iterator[ModuleHook]:
        for on in (*HookState, None):
            if (named := holder.first("notify" if on is None else f"notify_{on}")) is None:
                continue
            command = self._scripts.command(named, Carried.HOOK)
            hook = ModuleHook(command, () if on is None else (on,), self._scripts.user(named.arguments()[2:]))
            if on is HookState.STOP and named.claimed:
                named.mark_differing(
                    "a [[hook]] for `farmctl module stop`. keepalived runs it once more in the take-over"
                )
            if on is None:
                is_group = holder.keyword == "vrrp_sync_group"
                hook = replace(hook, group=holder.value) if is_group else replace(hook, instance=holder.value)
            yield hook


def _take_members(group: ConfStatement, waiting: dict[str, ConfStatement]) -> list[ConfStatement]:
    """Remove the instances that the sync group `group` names from `waiting`, and return them."""
    members = []
    if block := group.first("group"):
        block.mark_claimed(Carried.SYNC_GROUP)
        for entry in block.block:
            named = [waiting.pop(name) for name in entry.words if name in waiting]
            entry.mark_claimed(Carried.SYNC_GROUP if named else Unneeded.NO_MEMBER)
            members += named
    return members


def _drop_director(holder: ConfStatement) -> None:
    """Mark `holder`, an instance or sync group whose VIPs all go to farms, as unneeded: it only chose the director.

    Removes all statements from its block but its notify scripts, VIPs and routes, which are marked as differing.
    """
    holder.mark_claimed(Unneeded.DIRECTOR)
    holder.block = [
        statement
        for statement in holder.block
        if statement.keyword.startswith(("notify", "virtual_ip", "virtual_routes"))
    ]
    for kept in holder.block:
        kept.block.clear()
        if kept.keyword in _VIP_BLOCKS:
            kept.mark_differing("these go to a cluster, with only the ports of their virtual servers")
        else:
            kept.mark_differing("left out: a cluster has no master")


def _parse_vip(entry: ConfStatement) -> IPv4Interface | IPv6Interface:
    """Parse the address with its prefix that begins the line `entry`. Raise ConfigError if it is invalid."""
    try:
        return ip_interface(entry.keyword)
    except ValueError:
        step = "Write one such as 192.0.2.100/24."
        raise entry.line.error(f'"{entry.keyword[:60]}" is not an IP address', step) from None


def _begins_as_master(instance: ConfStatement) -> bool:
    return any(state.value == "MASTER" for state in instance.all("state"))


def _priority(instance: ConfStatement) -> int:
    """Return the VRRP priority of `instance`, or keepalived's default, and mark the statements that set it."""
    for state in instance.all("state"):
        state.mark_claimed(Unneeded.STATE)
    if named := instance.last("priority"):
        named.mark_claimed(Carried.PRIORITY)
        priority = int(named.number(1, _OWNER))
    else:
        priority = _OWNER if _begins_as_master(instance) else DEFAULT_PRIORITY
    if priority == _OWNER:
        cause = named or instance.all("state")[0]
        cause.mark_differing(
            f"priority {MAX_PRIORITY} in place of {_OWNER}; no node may have the VIP as its own address"
        )
    return priority


def _deduplicate_checks(checks: Iterable[ModuleCheck]) -> tuple[ModuleCheck, ...]:
    """Return `checks` with only one check for each name and target.

    Of duplicates, the first without a weight is kept, or else the last.
    """
    by_target: dict[tuple[str, str], ModuleCheck] = {}
    for check in checks:
        if by_target.setdefault((check.resource, check.target), check).weight:
            by_target[check.resource, check.target] = check
    return tuple(by_target.values())
