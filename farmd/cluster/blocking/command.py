# SPDX-License-Identifier: Apache-2.0
"""Carries one `farmctl block` out on this node's replica, and says what has become of its networks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from farmd.base.findings.catalogue import blocking as catalogue
from farmd.base.findings.catalogue.api import OUT_OF_RANGE
from farmd.base.phrases import counted, duration, listed, some_of
from farmd.cluster.blocking.changes import ALLOWED, EVERY_SOURCE, BlockSource, source_of
from farmd.cluster.blocking.orders import BlockOrder
from farmd.cluster.blocking.replica import BlockReplica
from farmd.cluster.blocking.screening import LeftOut, SparedNetworks, very_wide
from farmd.config.durations import MAX_S
from farmd.config.farm.values import FarmConfig
from farmd.model.network.networks import PackedNetwork, contains, is_network, network_text, pack_network, pack_networks
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.model.refusals import MAX_BLOCKED, BlockResult, LeftOutData, SourceKind, SparedKind, source_text

_MOST_NAME_CHARACTERS = 100
_MOST_LEFT_OUT = 1000


@dataclass(frozen=True, slots=True)
class BlockBody:
    """A request to block or unblock networks."""

    MOST_BYTES: ClassVar[int] = 16 << 20
    networks: list[str]
    for_seconds: int | None = None
    remove: bool = False
    file_entries: list[str] | None = None
    name: str | None = None
    jail: str | None = None
    allow: bool = False
    force: bool = False
    lacks_line_end: bool = False


@dataclass(frozen=True, slots=True)
class BlockCommand:
    """A request that has passed its checks."""

    body: BlockBody
    order: BlockOrder
    left_out: Sequence[LeftOut]
    hit_proxies: Sequence[str]

    @property
    def is_about_one(self) -> bool:
        """Whether it names one network, rather than a list that has only one."""
        return len(self.order.networks) == 1 and bool(
            self.body.networks or self.order.source.kind is not SourceKind.LIST
        )


def checked(body: BlockBody, by: str, config: FarmConfig, replica: BlockReplica) -> BlockCommand:
    """Check the user `by`'s request to block, allow or unblock networks. Raises FarmError if it is invalid or refused.

    Entries of a file that overlap private, reserved or the site's own networks are left out.
    """
    if body.for_seconds is not None and not 0 < body.for_seconds <= MAX_S:
        raise OUT_OF_RANGE.error(name="for_seconds", text=body.for_seconds, span=f"whole number from 1 to {MAX_S:.0f}")
    source = _source(body, by, config.me.name)
    named, entries = _packed(body.networks), _packed(body.file_entries or ())
    left_out: list[LeftOut] = []
    remainders: set[PackedNetwork] = set()
    if entries and source != ALLOWED:
        spared = SparedNetworks(_site_networks(config, replica))
        left_out = spared.overlaps(entries)
        remainders = spared.remainders(left_out)

    hit_proxies = [] if body.remove or source == ALLOWED else _trusted_proxies_among(named, config)
    if hit_proxies and source.kind is SourceKind.JAIL and not body.force:
        raise catalogue.JAIL_BANS_PROXY.error(networks=some_of(hit_proxies))

    if body.remove:
        networks = named | entries | remainders
        if not body.networks and body.file_entries is None and source.kind in (SourceKind.LIST, SourceKind.JAIL):
            networks = replica.held_by(source)
        return BlockCommand(body, BlockOrder(source, by, networks), (), ())
    entries.difference_update(overlap.entry for overlap in left_out if overlap.is_whole)
    if not body.force:
        _refuse_very_wide(body, named, entries)
    networks = entries
    networks.difference_update(overlap.entry for overlap in left_out)
    networks.update(named, remainders)
    if source.kind is SourceKind.LIST and not networks:
        raise catalogue.LIST_EMPTY.error(name=source.name)
    order = BlockOrder(source, by, networks, body.for_seconds, body.lacks_line_end, body.force)
    return BlockCommand(body, order, left_out, hit_proxies)


def block_plan(command: BlockCommand) -> ChangePlan:
    """Return the plan of `command`."""
    body, networks, source = command.body, command.order.networks, command.order.source
    subject = counted(len(networks), "address or network", "addresses and networks")
    if command.is_about_one:
        subject = network_text(next(iter(networks)))
    if body.remove:
        what, step = (
            f"End the {'allowance' if body.allow else 'block'} of {subject}",
            PlanStep("unblock", "All nodes drop it from their lists"),
        )
    elif body.allow:
        what, step = f"Allow {subject}", PlanStep("allow", "All nodes let these clients pass, whatever blocks them")
    else:
        what, step = (
            f"Block {subject}",
            PlanStep("block", "All nodes refuse these clients, and reset their connections"),
        )
    steps = [step]
    if source.kind is SourceKind.LIST and not body.remove:
        steps.append(PlanStep("replace-list", f"The list {source.name} drops its other entries"))
    if body.for_seconds and not body.remove:
        steps.append(PlanStep("expire", f"That ends after {duration(body.for_seconds)}"))
    risks = []
    if command.hit_proxies:
        text = f"All visitors who come through the trusted proxy at {some_of(command.hit_proxies)} are locked out"
        risks.append(Risk("proxy-blocked", text, Needs.NOTHING))
    return ChangePlan(what, tuple(steps), tuple(risks), basis=f"{body.name} {body.jail} {body.for_seconds}")


def carry_out(command: BlockCommand, replica: BlockReplica) -> BlockResult:
    """Apply `command` to this node's `replica`. Raises as `BlockReplica.block` does.

    The result has the counts and a sentence for the user; its `pending_nodes` is empty.
    """
    body, left_out, hit_proxies = command.body, command.left_out, command.hit_proxies
    source, networks = command.order.source, command.order.networks
    if body.remove:
        count, dropped = replica.unblock(command.order), 0
    else:
        count, dropped = len(networks), replica.block(command.order)

    if command.is_about_one:
        text = _outcome_of_one(body, source, next(iter(networks)), count, replica)
    else:
        text = _outcome_of_many(body, source, count, dropped)
    if hit_proxies:
        text += f". That locks out all visitors who come through the trusted proxy at {some_of(hit_proxies)}"
    if left_out:
        entry_count = len({overlap.entry for overlap in left_out})
        text += f". Left out, wholly or in part: {counted(entry_count, 'entry', 'entries')}"
    return BlockResult(
        text=text,
        count=count,
        total=replica.count,
        pending_nodes=[],
        dropped=dropped,
        left_out=[_left_out_data(overlap) for overlap in left_out[:_MOST_LEFT_OUT]],
    )


def _source(body: BlockBody, by: str, node: str) -> BlockSource:
    """Return the source that a block request acts for: a list, a jail, the allowances or the operator `by`.

    Raises FarmError for contradicting options or a bad name.
    """
    if (body.name is not None) + (body.jail is not None) + body.allow > 1:
        raise catalogue.TWO_SOURCES.error()
    for kind, name in ((SourceKind.LIST, body.name), (SourceKind.JAIL, body.jail)):
        if name is None:
            continue
        if not (name.strip() and name.isprintable() and len(name) <= _MOST_NAME_CHARACTERS):
            raise catalogue.BAD_SOURCE_NAME.error(name=repr(name[:_MOST_NAME_CHARACTERS]), most=_MOST_NAME_CHARACTERS)
        if kind is SourceKind.LIST and body.file_entries is None and not body.remove:
            raise catalogue.NAME_NEEDS_FILE.error()
        return source_of(kind, name, node, by, body.remove)
    return ALLOWED if body.allow else source_of(SourceKind.PERSON, "", node, by, body.remove)


def _packed(texts: Sequence[object]) -> set[PackedNetwork]:
    """Parse `texts` into packed networks. Raises FarmError if one is invalid, or if they are too many."""
    if len(texts) > MAX_BLOCKED:
        raise catalogue.TOO_MANY_BLOCKS.error(count=f"{len(texts):,}", most=f"{MAX_BLOCKED:,}")
    stripped = list(map(str.strip, map(str, texts)))
    try:
        return pack_networks(stripped)
    except ValueError as error:
        text = next(text for text in stripped if not is_network(text))
        raise catalogue.NOT_A_NETWORK.error(text=repr(text[:60]), cause=str(error)) from None


def _site_networks(config: FarmConfig, replica: BlockReplica) -> dict[PackedNetwork, SparedKind]:
    """Return the networks that the nodes are in, and those that the configuration trusts."""
    kinds = {}
    for limited in config.limited_rules:
        kinds.update(dict.fromkeys(map(pack_network, limited.limits.exempt), SparedKind.EXEMPT))
    for module in config.modules:
        if module.proxy is not None:
            kinds.update(dict.fromkeys(map(pack_network, module.proxy.trusted_proxies), SparedKind.TRUSTED_PROXY))
    return kinds | dict.fromkeys(replica.node_networks(), SparedKind.NODES)


def _trusted_proxies_among(networks: set[PackedNetwork], config: FarmConfig) -> list[str]:
    """Return the parts of a proxy module's `trusted_proxies` that these networks cover."""
    covered: set[PackedNetwork] = set()
    for module in config.modules:
        for trusted in map(pack_network, module.proxy.trusted_proxies if module.proxy else ()):
            covered.update(network for network in networks if contains(trusted, network))
            if any(contains(network, trusted) for network in networks):
                covered.add(trusted)
    return list(map(network_text, sorted(covered)))


def _refuse_very_wide(body: BlockBody, named: set[PackedNetwork], entries: set[PackedNetwork]) -> None:
    """Raise Refused if a block request has a very wide network that is probably a mistake.

    That is any such network among a file's `entries`. Among the `named` ones, which a person has typed, it is one that
    was not written with its first address.
    """
    suspects = set(very_wide(entries))
    texts = [str(text).strip() for text in body.file_entries or ()] if suspects else []
    wide_texts = [text for text in texts if pack_network(text) in suspects]
    if wide_named := set(very_wide(named)):
        for text in (str(text).strip() for text in body.networks):
            network = pack_network(text)
            if network in wide_named and pack_network(text.partition("/")[0])[:16] != network[:16]:
                wide_texts.append(text)
    if wide_texts:
        raise catalogue.VERY_WIDE_BLOCK.error(entries=some_of(wide_texts))


def _left_out_data(overlap: LeftOut) -> LeftOutData:
    """Return the API's description of a list entry that was left out because it overlaps a spared network."""
    return LeftOutData(entry=network_text(overlap.entry), spared=network_text(overlap.spared), reason=overlap.kind)


def _new_state(body: BlockBody) -> str:
    """Return the words for what the request `body` makes of its networks, such as "unblocked"."""
    if body.remove:
        return "no longer allowed" if body.allow else "unblocked"
    state = "allowed" if body.allow else "blocked"
    return f"{state} for {duration(body.for_seconds)}" if body.for_seconds else state


def _outcome_of_many(body: BlockBody, source: BlockSource, count: int, dropped: int) -> str:
    """Return the sentence that reports a request for `count` networks, and how many a replaced list has `dropped`."""
    state = _new_state(body)
    if source.kind in (SourceKind.LIST, SourceKind.JAIL):
        state = f"{'no longer blocked' if body.remove else state} by the {source.kind} {source.name}"
    text = f"{counted(count, 'address or network is', 'addresses and networks are')} {state}"
    return f"{text}; it has dropped {dropped:,}" if dropped else text


def _outcome_of_one(
    body: BlockBody, source: BlockSource, network: PackedNetwork, count: int, replica: BlockReplica
) -> str:
    """Return the sentence that reports a request for one `network`: whether it is refused now, and by which sources.

    For a removal, `count` is 1 if `source` held the network before, and else 0.
    """
    text = network_text(network)
    holds = replica.holds_on(network)
    allowed = [hold["networks"][0] for hold in holds if hold["source"] is SourceKind.ALLOWED]
    blocks = [hold for hold in holds if hold["source"] is not SourceKind.ALLOWED]
    reasons = []
    for block in blocks:
        entry = block["networks"][0]
        reasons.append(f"by {source_text(block)}" if entry == text else f"as a part of {entry} by {source_text(block)}")
    if body.remove and blocks and not allowed:
        advice = f". `farmctl block --allow {text}` lets it in" if source == EVERY_SOURCE else ""
        return f"{text} is still blocked, {listed(reasons)}{advice}"
    if body.remove:
        if count:
            return f"{text} is {_new_state(body)}"
        return f"{text} is no allowed entry" if body.allow else f"{text} is not blocked"
    if not holds:
        return f"{text} is listed, but passes: it is a node's own address"
    if allowed and not body.allow:
        return f"{text} is listed, but passes until `farmctl block --allow --remove {allowed[0]}`"
    if len(blocks) > 1 and not body.allow:
        return f"{text} is {_new_state(body)}. In all, it is blocked {listed(reasons)}"
    return f"{text} is {_new_state(body)}"
