# SPDX-License-Identifier: Apache-2.0
"""The plan of a change of the configuration. It follows from the difference, whatever form the request has. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from farmd.base.findings.finding import Finding
from farmd.base.phrases import duration, listed
from farmd.config.farm.values import FarmConfig
from farmd.control.revisions.files import ClusterFiles
from farmd.control.revisions.revision import Revision
from farmd.daemon.changes.mirror_ends import mirrors_of
from farmd.daemon.changes.requests import ChangeBody
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk


@dataclass(frozen=True, slots=True)
class RevisionDraft:
    """The `files` that would follow the revision `basis`. They have passed the rules on this node."""

    basis: Revision
    files: ClusterFiles
    why: str
    before: FarmConfig
    after: FarmConfig
    diff: str
    warnings: Sequence[Finding]

    @property
    def changed_modules(self) -> list[str]:
        """The names of the modules that are added, changed or removed."""
        changed_files = self.basis.files.modules.items() ^ self.files.modules.items()
        return sorted({path.partition("/")[0] for path, _ in changed_files})

    @property
    def removed_modules(self) -> list[str]:
        """The names of the modules that go."""
        return sorted(_module_names(self.before) - _module_names(self.after))

    @property
    def new_mirrors(self) -> list[str]:
        """The names of the modules that get a mirror."""
        return sorted(mirrors_of(self.after) - mirrors_of(self.before))


def configuration_plan(draft: RevisionDraft, body: ChangeBody, *, is_in_operation: bool) -> ChangePlan:
    """Return the plan to make `draft` the next revision, as `body` asks.

    `is_in_operation`: this is a step of planned work, whose own plan has asked for the consent.
    """
    what, modules = "Change the configuration", draft.changed_modules
    if body.confirm:
        what = "Keep the configuration"
    elif body.revision is not None:
        what = f"Take the configuration back to revision {body.revision}"
    elif len(modules) == 1 and modules[0] not in _module_names(draft.before):
        what = f"Add module {modules[0]}"
    risks = [] if is_in_operation or not draft.diff else list(_risks(draft, body))
    risks += [Risk(finding.kind.code, _sentences(finding), Needs.NOTHING) for finding in draft.warnings]
    details = draft.diff
    if body.third_vote and draft.after.tiebreaker != draft.before.tiebreaker:  # Each request draws another folder.
        details = details.replace(draft.after.tiebreaker, f"{body.third_vote.rstrip('/')}/farmd-…")
    return ChangePlan(what, tuple(_steps(draft, body)), tuple(risks), details, f"revision {draft.basis.number}")


def _steps(draft: RevisionDraft, body: ChangeBody) -> Iterator[PlanStep]:
    old, new = draft.basis.files, draft.files
    if old.farm_toml != new.farm_toml:
        yield PlanStep("change-settings", "All nodes get the new farm.toml")
    if old.keys != new.keys:
        yield PlanStep("change-keys", "All nodes get the new keys")
    for name in draft.changed_modules:
        if name in draft.removed_modules:
            yield PlanStep("remove-module", f"The module {name} is removed. Each node keeps its files")
        elif name in _module_names(draft.before):
            yield PlanStep("change-module", f"All nodes get the new files of the module {name}")
        else:
            yield PlanStep("add-module", f"All nodes get the module {name}")
    if old == new and draft.basis.confirm_s:
        yield PlanStep("confirm", f"Revision {draft.basis.number} stays in force")
    if old != new and body.confirm_s:
        text = f"farmd takes the change back after {duration(body.confirm_s)}, unless somebody confirms it"
        yield PlanStep("undo-unless-confirmed", text)


def _risks(draft: RevisionDraft, body: ChangeBody) -> Iterator[Risk]:
    if body.revision is not None:
        parts = f" of {listed(body.only)}" if body.only else ""
        yield Risk("rolled-back", f"This undoes every change{parts} after revision {body.revision}")
    if removed := draft.removed_modules:
        text = f"farmd no longer watches {listed(removed)}, and sends no clients there"
        yield Risk("module-removed", text)
    # An editor names the revision whose text it has shown. Whoever sends a module without that may take it for new.
    is_unseen = body.package is not None or (body.module_toml is not None and body.based_on is None)
    if is_unseen and body.module in _module_names(draft.before):
        yield Risk("module-replaced", f"There is a module {body.module} already, and this replaces it")
    if body.alone:
        yield from _risks_without_majority(draft)


def _risks_without_majority(draft: RevisionDraft) -> Iterator[Risk]:
    text = "If the nodes that cannot be reached get another change, the later one replaces the earlier one"
    yield Risk("later-change-wins", text, Needs.NOTHING)
    if draft.before.voters - draft.after.voters:
        yield Risk("voters-unchecked", "farmd does not check that the remaining voters can put this change in force")
    if mirrors := draft.new_mirrors:
        text = f"A node that cannot be reached may have an old replica of {listed(mirrors)}, which would count as newer"
        yield Risk("replica-unchecked", text, Needs.CODE)


def _sentences(finding: Finding) -> str:
    remedy = "; ".join(line.strip() for line in finding.remedy.splitlines())
    return ". ".join(filter(None, (finding.text, remedy)))


def _module_names(config: FarmConfig) -> set[str]:
    return {module.name for module in config.modules}
