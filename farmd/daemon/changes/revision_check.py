# SPDX-License-Identifier: Apache-2.0
"""Checks a revision that is about to be made, and its timed undo, against the `rules`. Call these in a thread."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.changes import (
    UNDO_INVALID,
    UNDO_OF_NAMES,
)
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.config.module.folder import without_replaced_rules
from farmd.config.toml_text import tables
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.files import FARM_KEY, ClusterFiles
from farmd.control.revisions.rekeying import former_members
from farmd.control.revisions.revision import Revision
from farmd.daemon.changes import rules
from farmd.daemon.changes.coordinator import ChangeCoordinator
from farmd.daemon.changes.files import parse_for_this_node
from farmd.daemon.changes.mirror_ends import mirrors_of
from farmd.daemon.changes.proposal import Proposal, Via
from farmd.daemon.policy.prediction import Prediction
from farmd.model.cluster.nodes import NodeId


def check_revision(
    via: Via,
    old: Revision,
    new: ClusterFiles,
    coordinator: ChangeCoordinator,
    serving: Prediction | None = None,
    *,
    heard: Collection[NodeId] = (),
    alone: bool = False,
    has_undo: bool = False,
) -> tuple[FarmConfig, FarmConfig]:
    """Check the change from the revision `old` to the files `new` against the rules, and return both parsed.

    Raises Refused if a rule forbids it. `via` says how the change comes, and so which rules apply. `serving` says which
    nodes serve which clients now, and `heard` has the nodes that are not silent. `has_undo` means that farmd undoes the
    change unless it is confirmed. With `alone`, nodes that were removed earlier may be added again.
    """
    after, before = (parse_for_this_node(files, coordinator.farm_toml) for files in (new, old.files))
    in_use = (
        (old.files, coordinator.archive.used()) if len(before.members) > 1 else ()
    )  # A reload may have brought a key.
    key, *keys = (KeyRing.parse(files.keys[FARM_KEY], after.key_file) for files in (new, *in_use) if files)
    undone = _after_timed_undo(old, coordinator) if via is Via.ROLLBACK else None
    proposal = Proposal(
        via,
        before,
        after,
        serving=serving,
        heard=dict.fromkeys(heard, 0),
        key=key,
        keys_in_use=keys,
        requested=undone,
        may_end=mirrors_of(before) - mirrors_of(undone or before),
        returning=_returning_nodes(old.files, new, coordinator.archive) if via is Via.APPLY and not alone else (),
        has_undo=has_undo,
    )
    rules.check(proposal)
    return before, after


def check_undo(applied: ClusterFiles, new: ClusterFiles, farm_toml: Path) -> None:
    """Refuse the change from `applied` to `new` if its timed undo would be invalid or unsafe.

    A change that both adds and drops node names is refused too, because the undo could miss a new name.
    """
    undone = new.undone_to(applied)
    old_names, new_names = _node_names(undone), _node_names(new)
    if old_names - new_names and new_names - old_names:
        raise UNDO_OF_NAMES.error(new=min(new_names - old_names), old=min(old_names - new_names))
    if undone.farm_toml != applied.farm_toml:
        try:
            parse_for_this_node(undone, farm_toml)
        except ConfigError as error:
            raise UNDO_INVALID.error(cause=error.cause) from error
    if undone.modules != new.modules:
        before, text = parse_for_this_node(new, farm_toml), undone.farm_toml
        after = parse_for_this_node(undone, farm_toml)
        ended = [module for module in before.modules if module.name in mirrors_of(before) - mirrors_of(after)]
        # The undo may take a new mirror away, unless farm.toml then has a [[rule]] for its port.
        may_end = [module.name for module in ended if without_replaced_rules(text, ended, module.name) == text]
        rules.check(Proposal(Via.UNDO, before, after, may_end=may_end))


def _after_timed_undo(old: Revision, coordinator: ChangeCoordinator) -> FarmConfig | None:
    """Return the configuration that farmd goes back to unless the revision `old` is confirmed.

    Returns None if `old` needs no confirmation, or the undo is invalid.
    """
    if old.confirm_s and (last := coordinator.archive.before(coordinator.newest())):
        with suppress(ConfigError):
            return parse_for_this_node(old.files.undone_to(last.files), coordinator.farm_toml)
    return None


def _returning_nodes(old: ClusterFiles, new: ClusterFiles, archive: RevisionArchive) -> list[str]:
    """Return the names of the nodes that `new` adds to `old`, and that an earlier revision has removed."""
    if added := _node_names(new) - _node_names(old):
        return sorted(added.intersection(former_members((archived.revision.files for archived in archive.all()), old)))
    return []


def _node_names(files: ClusterFiles) -> set[str]:
    return {member["name"] for member in tables(files.farm_toml)["member"]}
