# SPDX-License-Identifier: Apache-2.0
"""The one table of rules by which valid files are refused, for every way in which files change.

What needs the other servers' answers is in `cluster_rules`, and what each server tests on its host is in `host_rules`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from farmd.base.findings.catalogue.applications import ROLLBACK_SPLITS_APPLICATION
from farmd.base.findings.catalogue.changes import (
    CHANGE_ENDS_MIRROR,
    CHANGE_RESETS_CONNECTIONS,
    CHANGE_UNSERVES_GROUP,
    EDIT_DROPS_MEMBER,
    EDIT_ENDS_MIRROR,
    EDIT_HAS_OTHER_KEY,
    EDIT_LEAVES_FARM,
    EDIT_MAKES_WITNESS,
    KEY_NOT_IN_USE,
    KEY_NOT_SHARED,
    MEMBER_DROPPED,
    MEMBER_WAS_REMOVED,
    PORT_CHANGE_WAITS,
    PORT_UNTESTED,
    ROLLBACK_ENDS_MIRROR,
    ROLLBACK_REVIVES_MIRROR,
    UNDO_ENDS_MIRROR,
    UNDO_REVIVES_MIRROR,
    WITNESS_HAS_CLIENTS,
)
from farmd.base.findings.catalogue.mirror_changes import MIRROR_CHANGE_HAS_NO_UNDO, STANDBY_MOVE_NEEDS_PRIMARY
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.engine.settings.fingerprint import check_change, fingerprint, needing_new_engine
from farmd.config.farm.values import FarmConfig
from farmd.config.module.folder import MODULES
from farmd.config.module.pair import refuse_fixed_changes, renamed_pairs, standby_move, standby_moves
from farmd.config.module.proxy_keys import idle_keys
from farmd.control.revisions.change_lock import has_majority
from farmd.daemon.changes.cluster_rules import check_numbers, check_restart, check_roles, refuse_renumbered
from farmd.daemon.changes.host_rules import check_node_table, refuse_wrong_card, taken_vips
from farmd.daemon.changes.mirror_ends import mirrors_of
from farmd.daemon.changes.proposal import Proposal, Via
from farmd.daemon.changes.spread_databases import refuse_spread_databases
from farmd.modules.apps import layout

_PORT_APART = (
    "Change `port` with a `farmctl node reload` or `farmctl apply` of its own: farmd then tests the port first"
)
_ENDS_MIRROR = {
    Via.APPLY: CHANGE_ENDS_MIRROR,
    Via.RELOAD: CHANGE_ENDS_MIRROR,
    Via.ROLLBACK: ROLLBACK_ENDS_MIRROR,
    Via.UNDO: UNDO_ENDS_MIRROR,
    Via.START_MODULES: EDIT_ENDS_MIRROR,
}
_OTHER_KEY = {Via.RELOAD: KEY_NOT_SHARED, Via.START: EDIT_HAS_OTHER_KEY}


@dataclass(frozen=True, slots=True)
class ChangeRule:
    """A rule for the proposals that come in one of the ways `via`. `check` raises FarmError to refuse one."""

    check: Callable[[Proposal], object]
    via: Collection[Via]


def check(proposal: Proposal) -> None:
    """Raise the FarmError of the first rule that refuses `proposal`. May block on the disk and the network."""
    for rule in RULES:
        if proposal.via in rule.via:
            rule.check(proposal)


# ---- clients ----


def _keeps_groups_served(change: Proposal) -> None:
    """Refuse a change after which no node would serve a group that is served now."""
    if change.serving is not None and (lost := change.serving.under(change.after).loses(change.serving)):
        raise CHANGE_UNSERVES_GROUP.error(group=lost.name)


def _takes_no_foreign_vip(change: Proposal) -> None:
    """Refuse a change that adds a VIP for which a host outside the cluster answers."""
    for fault in taken_vips(change.after, change.before):
        raise fault


def _adds_no_idle_key(change: Proposal) -> None:
    """Refuse a change that adds a module setting which has no effect behind a proxy. Existing ones may stay."""
    old_findings = list(idle_keys(change.before.modules))
    for finding in idle_keys(change.after.modules):
        if finding not in old_findings:
            raise finding.as_error()


def _spreads_no_database(change: Proposal) -> None:
    """Refuse a change that sends a database's clients to several nodes. A rollback may bring back what has run."""
    refuse_spread_databases(change.before, change.after)


def _makes_no_busy_node_a_witness(change: Proposal) -> None:
    """Refuse to make a witness of another node that has connections or a share of the clients.

    The files would come into force without that node's consent. Its count of connections may be seconds old.
    """
    before, after, heard, serving = change.before, change.after, change.heard, change.serving
    witnesses = {member.id for member in after.members} - {member.id for member in after.nodes}
    for node in (node for node in before.nodes if node != before.me and node.id in witnesses and node.id in heard):
        if heard[node.id] or (serving and any(node.id in serving.weights(group.index) for group in before.groups)):
            raise WITNESS_HAS_CLIENTS.error(path=after.path, node=node.name)


def _restarts_only_a_spare_engine(change: Proposal) -> None:
    """Refuse a change that restarts this node's engine, if the quorum needs that engine or it has connections."""
    me = change.before.me
    if fingerprint(change.after) != fingerprint(change.before):
        check_restart(change.before, [me.name], change.heard)
        if change.heard.get(me.id):
            raise CHANGE_RESETS_CONNECTIONS.error(path=change.after.path)


# ---- members and keys ----


def _keeps_the_engine(change: Proposal) -> None:
    """Refuse an edit of the settings that all engines must share (their fingerprint).

    Starting with it would take this node out of its cluster.
    """
    if fingerprint(change.after) != fingerprint(change.before):
        raise EDIT_LEAVES_FARM.error(path=change.after.path)


def _drops_no_live_member(change: Proposal) -> None:
    """Refuse to remove a node that still sends heartbeats, unless an earlier reload has accepted the change."""
    remaining = {member.id for member in change.after.members}
    gone = [member.name for member in change.before.members if member.id in change.heard and member.id not in remaining]
    if gone and not change.is_accepted:
        refuse_renumbered(gone, change.after, "that ends its connections", "use `farmctl apply`")
        raise MEMBER_DROPPED.error(path=change.after.path, gone=gone)


def _drops_no_member(change: Proposal) -> None:
    """Refuse an edit found at start that removes a node or makes it a witness, unless a reload has accepted it.

    A starting farmd cannot tell whether that node runs and has connections.
    """
    before, after = change.before, change.after
    if change.is_accepted:
        return
    remaining, serving = {member.id for member in after.members}, {node.id for node in after.nodes}
    if gone := [member.name for member in before.members if member.id not in remaining]:
        raise EDIT_DROPS_MEMBER.error(path=after.path, gone=gone)
    if idle := [node.name for node in before.nodes if node.id not in serving]:
        raise EDIT_MAKES_WITNESS.error(path=after.path, idle=idle)


def _brings_no_removed_member_back(change: Proposal) -> None:
    if change.returning:
        raise MEMBER_WAS_REMOVED.error(names=change.returning)


def _keeps_a_common_key(change: Proposal) -> None:
    """Refuse a new key file that shares no key with those in use.

    Nodes change keys at different times, and must hear each other meanwhile.
    """
    if (
        change.key is not None
        and change.keys_in_use
        and not any(map(change.key.is_compatible_with, change.keys_in_use))
    ):
        raise _OTHER_KEY.get(change.via, KEY_NOT_IN_USE).error(key_file=change.after.key_file)


# ---- mirrors ----


def _ends_no_mirror(change: Proposal) -> None:
    """Refuse a change that removes a mirror module whose removal nobody has asked for."""
    if ended := mirrors_of(change.before).difference(mirrors_of(change.after), change.may_end):
        raise _ENDS_MIRROR[change.via].error(module=min(ended), path=change.after.path.with_name(MODULES))


def _revives_no_mirror(change: Proposal) -> None:
    """Refuse a rollback or a timed undo that would bring back a mirror module that was removed."""
    if revived := mirrors_of(change.after) - mirrors_of(change.before):
        raise (UNDO_REVIVES_MIRROR if change.via is Via.UNDO else ROLLBACK_REVIVES_MIRROR).error(module=min(revived))


def _keeps_mirror_contents(change: Proposal) -> None:
    """Refuse an edit that changes what a mirror replicates, or moves its standby, unless a revision did that."""
    old_pairs, requested = (
        renamed_pairs(config, change.after) for config in (change.before, change.requested or change.before)
    )
    for module in change.after.modules:
        if module.pair != requested.get(module.name):  # Else revisions have removed the module, and added it again.
            refuse_fixed_changes(module.name, old_pairs.get(module.name), module.pair)
            if move := standby_move(module.name, old_pairs.get(module.name), module.pair):  # No server has checked it.
                raise STANDBY_MOVE_NEEDS_PRIMARY.error(module=module.name, stays=move.stays)


def _needs_no_person_for_a_mirror(undo: Proposal) -> None:
    """Refuse a change whose timed `undo` would alter a mirror's nodes or image size, which needs an administrator."""
    pairs = renamed_pairs(undo.before, undo.after)
    for module in (candidate for candidate in undo.after.modules if candidate.name in pairs):
        old, new = pairs[module.name], module.pair
        if new is not None and (old.nodes, old.image_bytes) != (new.nodes, new.image_bytes):
            raise MIRROR_CHANGE_HAS_NO_UNDO.error(module=module.name)


# ---- applications ----


def _keeps_applications_as_deployed(change: Proposal) -> None:
    """Refuse a rollback that changes what a farm-app.toml has decided: the release would not go back with it."""
    before, after = (_deployed_settings(config) for config in (change.before, change.after))
    for application, _ in sorted(before ^ after):
        raise ROLLBACK_SPLITS_APPLICATION.error(application=application)


def _deployed_settings(config: FarmConfig) -> set[tuple[str, str]]:
    """Return each host name, static folder, unit and timer that a deployment has written, with its application."""
    settings = set()
    for module in config.modules:
        if module.application:
            name, site = module.application.name, module.site
            units = [f"{module.name} {unit}" for unit in module.services if unit.startswith(layout.unit(name, ""))]
            routes = [*site.hosts, *site.static.items()] if site else []
            settings |= {(name, str(setting)) for setting in (*units, *routes, *module.timers)}
    return settings


# ---- the heartbeat port: running engines test a new one before they use it, and new engines cannot ----


def _applies_no_untested_port(change: Proposal) -> None:
    """Refuse to apply a change that restarts the engines together with a heartbeat port they have not tested.

    A new port is allowed if the change has a timed undo, but not while an earlier port change still waits.
    A cluster of one node needs no undo.
    """
    before = change.before
    if needing_new_engine(before, change.after):
        used = _config_in_force(before)
        if used.port != before.port and not needing_new_engine(used, before):  # A timed undo would keep that port.
            raise PORT_CHANGE_WAITS.error(port=before.port, old_port=used.port)
        if not change.has_undo:
            _refuse_new_port(before, change.after)


def _reloads_no_untested_port(change: Proposal) -> None:
    """Refuse to reload a change that restarts the engines together with a heartbeat port they have not tested.

    A node that hears no other is exempt: it may have missed both changes, and must be able to follow the others.
    """
    after, accepted = change.after, change.requested or change.before
    is_accepted = after.port == accepted.port and not needing_new_engine(accepted, after)
    if len(change.heard) > 1 and not is_accepted and needing_new_engine(change.before, after):
        _refuse_new_port(change.before, after)


def _rolls_back_to_no_untested_port(change: Proposal) -> None:
    """Refuse a rollback that restarts the engines together with a heartbeat port they have not tested."""
    before, after, undone = change.before, change.after, change.requested or change.before
    if not (needing_new_engine(before, after) and has_majority(before.voters, change.heard)):
        return  # Without a majority nobody may serve already, and this rollback may be the remedy.
    if undone.port != after.port or not needing_new_engine(before, undone):  # Otherwise the undo takes the same risk.
        remedy = (
            f"This revision needs new engines, which cannot test the port. First write `port = {after.port}` into "
            "farm.toml, and run `farmctl apply`. When that is in force, run `farmctl rollback REVISION`"
        )
        _refuse_new_port(_config_in_force(before), after, "rollback", remedy)


def _refuse_new_port(
    used: FarmConfig, after: FarmConfig, subject: str = "the new heartbeat port", step: str = _PORT_APART
) -> None:
    """Raise Refused if the new configuration `after` has another heartbeat port than `used`, the one in force.

    Call it for a change that needs new engines, which cannot test the port first. A cluster of one node is exempt.
    `subject` and the remedy `step` go into the message.
    """
    if after.port != used.port and len(after.members) > 1:
        raise PORT_UNTESTED.error(subject=subject, port=after.port, remedy=step)


def _config_in_force(applied: FarmConfig) -> FarmConfig:
    """Return the configuration that was last in force on this node, or `applied` if that is unknown."""
    store = ConfigStore(applied.state_dir)
    used = store.find(store.in_force(), applied)
    return applied if used is None else used.config


_BY_REVISION = {Via.APPLY, Via.COMMAND, Via.ROLLBACK, Via.DIFF}

RULES = (
    ChangeRule(lambda change: check_change(change.before, change.after), {*_BY_REVISION, Via.RELOAD, Via.INSTALL}),
    ChangeRule(_keeps_the_engine, {Via.START}),
    ChangeRule(lambda change: refuse_wrong_card(change.after, change.before), {Via.START}),
    ChangeRule(lambda change: check_node_table(change.after, change.before), {Via.RELOAD}),
    ChangeRule(lambda change: check_numbers(change.before, change.after), {*_BY_REVISION, Via.RELOAD}),
    ChangeRule(_keeps_groups_served, {*_BY_REVISION, Via.RELOAD}),
    ChangeRule(_adds_no_idle_key, {Via.APPLY, Via.COMMAND, Via.RELOAD}),
    ChangeRule(lambda change: check_roles(change.before, change.after), _BY_REVISION),
    ChangeRule(_makes_no_busy_node_a_witness, {Via.RELOAD}),
    ChangeRule(_drops_no_member, {Via.START}),
    ChangeRule(_keeps_a_common_key, {*_BY_REVISION, Via.RELOAD, Via.START}),
    ChangeRule(_takes_no_foreign_vip, _BY_REVISION),  # A reload tests that in a thread: `Reloader.edit_faults`.
    ChangeRule(_keeps_mirror_contents, {Via.START_MODULES}),
    # One node of a mirror must stay. But a server that was away may skip a move.
    ChangeRule(lambda change: standby_moves(change.before, change.after), {*_BY_REVISION, Via.RELOAD}),
    ChangeRule(_needs_no_person_for_a_mirror, {Via.UNDO}),
    ChangeRule(_revives_no_mirror, {Via.ROLLBACK, Via.UNDO}),
    ChangeRule(_keeps_applications_as_deployed, {Via.ROLLBACK}),
    ChangeRule(_ends_no_mirror, _ENDS_MIRROR.keys()),
    ChangeRule(_spreads_no_database, {Via.APPLY, Via.COMMAND, Via.RELOAD}),
    ChangeRule(_brings_no_removed_member_back, {Via.APPLY}),
    ChangeRule(_applies_no_untested_port, {Via.APPLY}),
    ChangeRule(_reloads_no_untested_port, {Via.RELOAD}),
    ChangeRule(_rolls_back_to_no_untested_port, {Via.ROLLBACK}),
    ChangeRule(_restarts_only_a_spare_engine, {Via.RELOAD}),
    ChangeRule(_drops_no_live_member, {Via.RELOAD}),
)
"""All rules, in the order in which they are tried."""
