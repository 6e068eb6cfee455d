# SPDX-License-Identifier: Apache-2.0
"""The API's paths below /v1/configuration: for `farmctl apply` and its like, and for the other servers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

from starlette.requests import Request

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.api import (
    CONFIRM_OUT_OF_RANGE,
    NOT_A_REVISION,
    PEER_TIMED_OUT,
    REVISION_UNREADABLE,
    SEVERAL_CHANGES,
)
from farmd.base.findings.catalogue.changes import CHANGE_UNDONE, EDIT_NOT_APPLIED, NODE_HAS_REPLICA
from farmd.base.findings.catalogue.configuration import (
    CERTIFICATE_MISMATCH,
    CHANGE_UNCONFIRMED,
    CHANGE_UNCONFIRMED_STAYS,
    EDIT_PUT_ASIDE,
    KEYS_DIFFER,
    KEYS_EXPOSED,
    REVISION_NOT_TAKEN,
    UNDO_STUCK_HERE,
)
from farmd.base.findings.finding import Finding
from farmd.base.net.codec import to_json
from farmd.base.phrases import listed
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.protocol.values.binary import read_voter_set
from farmd.config.farm.values import FarmConfig
from farmd.config.store_url import cluster_store_url
from farmd.control.joining import certificates, farm_text
from farmd.control.revisions import folder, rekeying
from farmd.control.revisions.change_lock import check_confirmed, overtaken
from farmd.control.revisions.files import ClusterFiles, difference, edited, shared, summary
from farmd.control.revisions.rekeying import KeyStep
from farmd.control.revisions.revision import Revision, RevisionRank, confirmation_of
from farmd.control.revisions.timer_zones import with_timer_zones
from farmd.daemon.changes import packages
from farmd.daemon.changes.coordinator import ChangeCoordinator, Changed
from farmd.daemon.changes.edits import MODULE_TOML, rolled_back_files, with_module, with_module_tomls, without_member
from farmd.daemon.changes.files import parse_for_this_node
from farmd.daemon.changes.host_rules import check_attachment, check_node_table
from farmd.daemon.changes.initial_data import MirrorContent
from farmd.daemon.changes.module_guards import (
    CallNode,
    refuse_unmirrored_containers,
    refuse_unsafe_removals,
    with_first_data,
)
from farmd.daemon.changes.plans import RevisionDraft, configuration_plan
from farmd.daemon.changes.proposal import Via
from farmd.daemon.changes.requests import (
    ChangeBody,
    DifferenceBody,
    LockBody,
    NewestAnswer,
    NewestBody,
    PackageBody,
    TakeBody,
    WantedFiles,
)
from farmd.daemon.changes.revision_check import check_revision, check_undo
from farmd.daemon.changes.round import LOCK, NEWEST, TAKE
from farmd.daemon.changes.spread_databases import refuse_spread_databases
from farmd.daemon.changes.warnings import (
    node_warnings,
    paragraphs,
    undo_warnings,
    warnings,
    weights_warnings,
)
from farmd.daemon.policy.prediction import Prediction
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, ControllerStatus, StepResult
from farmd.daemon.runtime.routes import ApiRoute, operation_of
from farmd.daemon.runtime.store_check import make_store_folder
from farmd.model.answers import Operation
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import View
from farmd.model.runtime.callers import AccessRole

_LONGEST_CONFIRM_S = 24 * 3600
_UNDO_S = 5
"""A healthy server undoes an unconfirmed change within this many seconds after the undo is due."""


async def _no_view() -> None:
    """Return no view. The default for the `view` callback where no engine runs."""


async def _no_answer(node: str, *_: object, within_s: float = 0) -> NoReturn:
    """The default for `call` where no node can be asked."""
    raise PEER_TIMED_OUT.error(node=node, within_s=within_s)


class ConfigurationRoutes(Controller):
    """The API routes that show and change the configuration, for users and for the other nodes."""

    name = "configuration"
    tolerates = ()

    def __init__(
        self,
        coordinator: ChangeCoordinator,
        config: FarmConfig,
        held_up: Callable[[], str] = str,
        *,
        is_in_force: bool,
        view: Callable[[], Awaitable[View | None]] = _no_view,
        call: CallNode = _no_answer,
    ) -> None:
        """Declare the routes of the configuration, whose changes `coordinator` carries out.

        `is_in_force` says whether `config`, with which farmd started, is in force in the cluster. `view` returns the
        current view, and `held_up` returns why this node cannot use a revision, or ""; see `Daemon.why_held_up`.
        """
        super().__init__()
        admin = AccessRole.ADMIN
        self.routes = (
            ApiRoute("/v1/configuration", "Configuration", self._current, least=admin),
            ChangeRoute("/v1/configuration", "Change", self._change),
            ApiRoute("/v1/configuration/difference", "Change", self._compare, "POST", is_command=False),
            ApiRoute("/v1/packages", "Package", self._examine, "POST", is_command=False),
            ApiRoute("/v1/configuration/revisions", "RevisionList", self._all, least=admin),
            ApiRoute("/v1/configuration/revisions/{number:int}", "Revision", self._show_revision, least=admin),
            ApiRoute(LOCK, "Operation", self._lock, "POST", is_command=False),
            ApiRoute(TAKE, "Operation", self._take, "POST", is_command=False),
            ApiRoute(NEWEST, "NewestRevision", self._newest, "POST", is_command=False),
        )
        self._coordinator, self._held_up = coordinator, held_up
        self._config, self._call = config, call
        self._is_in_force = is_in_force
        self._view = view if is_in_force else _no_view  # Otherwise the view's groups are not those of `config`.
        self._former: list[str] = []
        """Former members that still know the keys: farm.toml was edited, or `farmctl node remove` was cut short."""
        self._began_with = coordinator.newest().rank
        self._has_caught_up = False

    async def step(self) -> StepResult:
        """Keep this node's configuration up to date: fetch newer revisions, and undo one not confirmed in time.

        The first step asks all other nodes, and later steps a random one.
        """
        others = [member for member in self._config.members if member != self._config.me]
        if self._has_caught_up:
            await self._coordinator.keep_up(others)
        else:
            self._former = await asyncio.to_thread(self._find_former_members)
            await self._coordinator.catch_up(others, is_in_force=self._is_in_force)
            self._has_caught_up = True
        return StepResult(again_s=await asyncio.to_thread(self._coordinator.keep_up_in_s))

    async def show(self) -> ControllerStatus:
        """Report differing keys, revisions not taken, former nodes, edits set aside, and unconfirmed changes."""
        coordinator = self._coordinator
        findings = [KEYS_DIFFER(cause=coordinator.exclusion)] if coordinator.exclusion else []
        findings += [
            CERTIFICATE_MISMATCH(peer=name) for name, times in sorted(coordinator.misnamed.items()) if times > 1
        ]
        behind = {self._config.me: await asyncio.to_thread(self._why_unfit)} | coordinator.behind
        findings += [REVISION_NOT_TAKEN(peer=member.name, cause=why) for member, why in behind.items() if why]
        if self._former:
            findings.append(KEYS_EXPOSED(former=self._former))
        for saved_edit in await asyncio.to_thread(folder.edits_aside, coordinator.farm_toml):
            findings.append(EDIT_PUT_ASIDE(file=saved_edit, verb="apply"))
        if (left_s := await asyncio.to_thread(coordinator.confirm_left_s)) is not None:
            findings.append(_unconfirmed_finding(left_s, await asyncio.to_thread(coordinator.is_undo_empty)))
        return ControllerStatus(findings=findings)

    def _find_former_members(self) -> list[str]:
        """Return the names of removed nodes that still know the cluster's present keys."""
        with suppress(FarmError, LookupError, ValueError):  # No revision, or one of another version.
            history = [archived.revision.files for archived in self._coordinator.archive.all()]
            still_out = rekeying.former_members(history, self._coordinator.basis().files)  # A reload makes no revision.
            return [name for name in rekeying.former_members(history, history[-1]) if name in still_out]
        return []

    # -- for users --------------------------------------------------------------------------------------------------

    async def _current(self, _: Request) -> Mapping[str, Any]:
        """Return this node's newest revision with its files, and whether it is in force and confirmed."""
        newest = await asyncio.to_thread(self._coordinator.newest)
        # Only the daemon that starts after a change knows whether that change is in force.
        is_in_force = newest.rank == self._began_with and self._is_in_force
        files = (await asyncio.to_thread(self._coordinator.basis)).files
        revision_summary = await asyncio.to_thread(self._coordinator.archive.summary, newest)
        answer = {"revision": revision_summary, "farm_toml": files.farm_toml, "is_in_force": is_in_force}
        answer["is_reloaded"] = files != newest.files
        answer["confirm_left_s"] = await asyncio.to_thread(self._coordinator.confirm_left_s)
        answer["kept_by_undo"] = await asyncio.to_thread(self._kept_by_undo, newest)
        texts = {path.rpartition("/")[0]: file for path, file in files.modules.items() if path.endswith(MODULE_TOML)}
        modules = {name: file.data.decode(errors="replace") for name, file in texts.items() if "/" not in name}
        is_settled = await asyncio.to_thread(self._is_settled)
        # A removal that is not in force yet has not restarted farmd.
        former = self._former if newest.rank == self._began_with else await asyncio.to_thread(self._find_former_members)
        behind = await asyncio.to_thread(self._why_behind, newest)
        return answer | {"former": former, "modules": modules, "is_settled": is_settled, "why_behind": behind}

    def _kept_by_undo(self, newest: Revision) -> list[str]:
        """Return the paths of the files that the timed undo of the revision `newest` does not restore in full."""
        before = self._coordinator.archive.before(newest) if newest.confirm_s else None
        return [] if before is None else edited(before.files, newest.taken_back(before).files)

    def _why_behind(self, newest: Revision) -> str:
        """Return why this node does not use the cluster's newest revision, or "" if it knows of no reason.

        `newest` is this node's newest revision; one reason is that its files are not installed yet.
        """
        is_placed = not newest.number or self._coordinator.archive.is_installed(newest)
        late = "its files are not in their place yet: the disk may be full or read-only"
        return self._why_unfit() or ("" if is_placed else late)

    def _why_unfit(self) -> str:
        """Return why this node could not install a revision newer than the one it uses, or "" if
        nothing prevents it.
        """
        unfit = self._coordinator.unfit
        if unfit is None or self._coordinator.exclusion:
            return self._held_up()
        archived = self._coordinator.archive.newest()
        if archived is None or unfit[0] > archived.revision.rank:
            return unfit[1]
        is_only_archived = unfit[0] == archived.revision.rank and not self._coordinator.archive.is_installed(
            archived.revision
        )
        return unfit[1] if is_only_archived else self._held_up()

    def _is_settled(self) -> bool:
        """Return whether the voter set on this node's disk no longer contains any former node."""
        voter_set = ConfigStore(self._config.state_dir).voter_set()
        return voter_set is None or read_voter_set(voter_set).voters <= self._config.voters

    async def _all(self, _: Request) -> Mapping[str, Any]:
        """Return a summary of each revision in this node's archive."""
        return {"revisions": await asyncio.to_thread(self._coordinator.archive.summaries)}

    async def _show_revision(self, request: Request) -> Mapping[str, Any]:
        """Return one revision with its farm.toml and its difference from the revision before it."""
        history = await asyncio.to_thread(self._coordinator.archive.all)
        revision = await asyncio.to_thread(self._coordinator.archive.find, request.path_params["number"])
        before = next(
            (old.revision.files for old in history if old.revision.rank.digest == revision.follows), revision.files
        )
        changes = with_warnings = difference(before, revision.files)
        if changes and revision.rank == history[-1].revision.rank:  # `farmctl apply` asks this if its answer was lost.
            with suppress(FarmError):  # The previous revision's files may no longer be valid.
                with_warnings = await asyncio.to_thread(self._describe_changes, before, revision.files)
        return {
            "revision": await asyncio.to_thread(self._coordinator.archive.summary, revision),
            "farm_toml": revision.files.farm_toml,
            "difference": changes,
            "with_warnings": with_warnings,
        }

    async def _change(self, request: Request, body: ChangeBody) -> Prepared:
        """Make the next revision from the files on this node, another farm.toml, a command, or an earlier revision."""
        if not 0 <= body.confirm_s <= _LONGEST_CONFIRM_S:
            raise CONFIRM_OUT_OF_RANGE.error(confirm_s=body.confirm_s)
        view, operation = await self._view(), operation_of(request)
        heard = await self._coordinator.heard() if body.revision is not None else {}
        draft = await self._coordinator.prepare(partial(self._draft, body, view, heard))
        firsts = {body.data_of: body.data_on, **(body.first_primaries or {})}
        contents = [MirrorContent(module, str(node)) for module, node in firsts.items() if module]
        is_in_operation = operation in self._coordinator.running_operations()
        plan = configuration_plan(draft, body, is_in_operation=is_in_operation)
        if not is_in_operation:
            await refuse_unsafe_removals(draft, self._call)
            await refuse_unmirrored_containers(draft, contents, self._call)
            plan = await with_first_data(plan, draft, contents, self._call)

        def drafted_files(basis: Revision) -> tuple[ClusterFiles, str]:
            if (basis.rank, basis.files) != (draft.basis.rank, draft.basis.files):
                raise overtaken(basis)
            return draft.files, draft.why

        change = partial(
            self._coordinator.change,
            drafted_files,
            request.state.caller.on(self._config.me.name).name,
            operation=None if body.confirm else operation,  # Without the confirmation, an undo would come.
            alone=body.alone,
            is_verdict=body.is_verdict,
            confirm_s=body.confirm_s,
            contents=contents,
        )

        async def run() -> Mapping[str, Any]:
            if body.third_vote:
                await asyncio.to_thread(make_store_folder, draft.after.tiebreaker)
            return self._answer(await change(), draft, body, view)

        has_new_store = draft.after.tiebreaker not in ("", draft.before.tiebreaker)  # Its trial writes into it.
        return Prepared(plan, run, None if has_new_store else partial(change, is_trial=True))

    def _draft(self, body: ChangeBody, view: View | None, heard: Collection[NodeId], basis: Revision) -> RevisionDraft:
        """Return what `body` makes of the revision `basis`. Raises FarmError if a rule refuses that."""
        coordinator, has_undo = self._coordinator, body.confirm_s > 0
        if not body.is_verdict:
            check_confirmed(basis)
        files, why = self._reviewed_files(body, basis)
        via = Via.APPLY if body.is_edit else Via.ROLLBACK if body.changes == ["revision"] else Via.COMMAND
        serving = None if view is None else Prediction(self._config, view)
        before, after = check_revision(
            via, basis, files, coordinator, serving, heard=heard, alone=body.alone, has_undo=has_undo
        )
        is_same = files == basis.files
        if is_same and not body.changes and (aside := folder.edits_aside(coordinator.farm_toml)):
            raise EDIT_NOT_APPLIED.error(stem=aside[0].stem, aside=aside[0], verb="apply")
        findings = [] if is_same else self._warnings(before, after, view)
        if has_undo:
            check_undo(coordinator.newest().files, files, coordinator.farm_toml)
            findings += undo_warnings(coordinator.newest().files, basis.files, files)
        return RevisionDraft(basis, files, why, before, after, difference(basis.files, files), findings)

    def _answer(self, made: Changed, draft: RevisionDraft, body: ChangeBody, view: View | None) -> Mapping[str, Any]:
        """Return the answer to the change `made`. It must be quick, because farmd is about to restart."""
        after, changes = draft.after, draft.diff + paragraphs(draft.warnings)
        node_notes = paragraphs(node_warnings(self._config, after, is_applied=made.new != made.old))
        if made.new == made.old:
            lead = "no change waits for a confirmation here; " if body.confirm else ""
            return _change_answer(made.new, lead + self._no_change_text(made.new) + node_notes, "")
        text = f"revision {made.new.number} is on all nodes"
        members = view.members if view and not made.failures else ()
        serving = [node.name for node in self._config.nodes if node.name in made.later and node.id in members]
        if made.failures:
            text += f" but {', '.join(made.later)}: {'; '.join(made.failures)}. They fetch it as soon as they can"
        elif made.later:
            text += f" but {', '.join(made.later)}: they fetch it {'later' if serving else 'before they serve again'}"
        if body.is_verdict:
            text += f"; {made.new.why}" if body.confirm else f"; it goes {made.new.why}"
        if serving:  # The farm waits for each node of its view, and only a farmd can fetch the revision.
            text += f". If farmd is stopped on {listed(serving)}, start it: the change may wait for that"
        return _change_answer(made.new, text + node_notes, changes) | {"later": made.later}

    async def _compare(self, body: DifferenceBody) -> Mapping[str, Any]:
        """Return what a change would alter, even one that only a later step of an operation could make.

        With `ask_all`, all nodes check it.
        """
        newest = await asyncio.to_thread(self._coordinator.basis)
        if body.is_removal:
            check_confirmed(newest)  # A removal asks this before it drains the node, or stops the module.
        view = await self._view()
        files, why = await asyncio.to_thread(self._reviewed_files, body, newest)
        serving = None if view is None else Prediction(self._config, view)
        before, after = await asyncio.to_thread(check_revision, Via.DIFF, newest, files, self._coordinator, serving)
        if body.revision is None:
            refuse_spread_databases(self._config, after)
        if body.ask_all:
            await self._coordinator.change(lambda _: (files, why), self._config.me.name, is_trial=True, operation=None)
        diff = await asyncio.to_thread(difference, newest.files, files)
        findings = await asyncio.to_thread(self._warnings, before, after, view)
        changes = diff + paragraphs(findings)
        details: dict[str, Any] = {"diff": diff, "warnings": [finding.text for finding in findings]}
        details["findings"] = [finding.as_problem() for finding in findings]
        details |= {"files": edited(newest.files, files), "differing": await self._nodes_with_other_config()}
        node_notes = paragraphs(node_warnings(self._config, after, is_applied=bool(changes))).strip()
        return _change_answer(newest, "this is what would change", changes) | details | {"node_edit": node_notes}

    async def _nodes_with_other_config(self) -> list[str]:
        """Return the other nodes that have loaded a configuration that is neither in force nor this node's."""
        loaded = await self._coordinator.heard()
        in_force = await asyncio.to_thread(ConfigStore(self._config.state_dir).in_force)
        expected = (None, in_force, loaded.get(self._config.me.id))
        return [member.name for member in self._config.members if loaded.get(member.id) not in expected]

    async def _examine(self, _: Request, body: PackageBody) -> Mapping[str, Any]:
        """Explain what an uploaded module package would do in this cluster."""
        return await asyncio.to_thread(packages.examine, body, self._coordinator.farm_toml)

    def _describe_changes(self, old: ClusterFiles, new: ClusterFiles) -> str:
        """Return the diff from the files `old` to `new` as text, followed by the warnings about that change.

        Raises ConfigError if the files are unusable on this node.
        """
        after, before = (parse_for_this_node(files, self._coordinator.farm_toml) for files in (new, old))
        return difference(old, new) + paragraphs(warnings(before, after))

    def _warnings(self, before: FarmConfig, after: FarmConfig, view: View | None) -> list[Finding]:
        """Return the warnings about a change from `before` to `after`.

        Unless `view` is None, they include the weights that were set by command in that view and would be lost.
        """
        return [*warnings(before, after), *weights_warnings(self._config, after, view)]

    def _reviewed_files(self, body: WantedFiles, newest: Revision) -> tuple[ClusterFiles, str]:
        """Return the files that `body` asks for, based on the revision `newest`, and the change in words.

        Files and modules that a user wrote are validated first, which may raise FarmError. A rollback is not: it brings
        back what has run before.
        """
        files, why = self._requested_files(body, newest)
        if body.is_edit or body.module is not None or body.module_tomls:
            parse_for_this_node(files, self._coordinator.farm_toml)  # It names an error with its place.
            files = with_timer_zones(files, newest.files)
            folder.review_changes(newest.files, files, self._coordinator.farm_toml)
        return files, why

    def _requested_files(self, body: WantedFiles, newest: Revision) -> tuple[ClusterFiles, str]:
        """Return the files that `body` asks for, based on the revision `newest`, and the change in words.

        A `body` that names no change means the files on this node's disk. Raises FarmError if it names several, is
        based on an older revision, or is refused.
        """
        if body.based_on not in (None, newest.number):
            raise overtaken(newest)
        if len(body.changes) > 1:
            raise SEVERAL_CHANGES.error(changes=body.changes)
        files = newest.files
        match body:
            case WantedFiles(revision=int(number)):
                since = [
                    archived.revision.files
                    for archived in self._coordinator.archive.all()
                    if archived.revision.number > number
                ]
                old = self._coordinator.archive.find(number).files
                if body.only is None:
                    return rolled_back_files(number, old, files, since)
                restored, why = rolled_back_files(number, files.with_parts_of(old, body.only), files, since)
                return restored, f"{why} (only {listed(body.only)})"
            case WantedFiles(confirm=True) if newest.is_undo:
                raise CHANGE_UNDONE.error(cause=newest.why, number=newest.number - 1)
            case WantedFiles(confirm=True):
                return files, confirmation_of(newest.number) if newest.confirm_s else "the files in force are kept"
            case WantedFiles(remove=str(member)):
                for module in parse_for_this_node(files, self._coordinator.farm_toml).modules:
                    if module.pair is not None and member in module.pair.nodes:
                        raise NODE_HAS_REPLICA.error(node=member, module=module.name)
                return without_member(files, member), f"{member} is removed"
            case WantedFiles(third_vote=str(place)):
                if place:
                    place = cluster_store_url(place, self._config.tiebreaker)
                keys = folder.read(self._config).keys  # With the store's credentials.
                voted = farm_text.with_tiebreaker(files.farm_toml, place)
                return replace(files, farm_toml=voted, keys=keys), f"the tiebreaker is {place or 'removed'}"
            case WantedFiles(keys=str(step)):
                return rekeying.apply_key_step(KeyStep(step), files, self._make_authority), f"new keys: {step}"
            case WantedFiles(module=str(name), package=package):
                sent = None if package is None else PackageBody(name, package, body.macros)
                packed = None if sent is None else packages.files_of(sent, self._coordinator.farm_toml)
                return with_module(
                    files, parse_for_this_node(files, self._coordinator.farm_toml), name, body.module_toml, packed
                )
            case WantedFiles(module_tomls=dict(texts)):
                return with_module_tomls(files, parse_for_this_node(files, self._coordinator.farm_toml), texts)
            case WantedFiles(farm_toml=str(text)):  # farm.toml on disk may have an error that this text corrects.
                changed = replace(folder.read(self._config), farm_toml=shared(text))
                if body.modules is not None:
                    changed = _with_modules(changed, body.modules)
            case _:
                edited, changed = self._coordinator.read_from_disk()
                check_node_table(edited, self._config)
                check_attachment(edited, self._config)
        return changed, summary(files, changed) or "the files that are in force already"

    def _make_authority(self, former: str, its_key: str) -> tuple[str, str]:
        """Return the certificate and key of a new certificate authority that succeeds the present one.

        `former` is the present authority's certificate and `its_key` its private key, both in PEM.
        """
        return certificates.make_authority(self._config.farm, (former, its_key))

    def _no_change_text(self, newest: Revision) -> str:
        """Return the message that a change has the same files as the revision `newest`, naming any edit set aside."""
        text = f"revision {newest.number} has the same files already"
        edited = self._coordinator.farm_toml.with_name(folder.EDITED)
        if edited.exists():
            text += f"; farmd did NOT apply an edit that is kept in {edited}: `farmctl events` says when and why"
        return text

    # -- for the other servers ------------------------------------------------------------------------------------

    async def _lock(self, _: Request, body: LockBody) -> Operation:
        """Grant or release this node's change lock for another node that is making a revision."""
        based_on, mirrors = _parse_rank(body.based_on), tuple(filter(None, body.new_mirrors.split("\n")))
        await self._coordinator.lock(_unpack_revision(body.revision), based_on, ends=body.ends, mirrors=mirrors)
        return Operation(accepted=True, text="go on")

    async def _take(self, _: Request, body: TakeBody) -> Operation:
        """Install the revision that the node which holds the change lock sends."""
        new = _unpack_revision(body.revision)
        await self._coordinator.take(new, needs_lock=True, begins=body.first)
        return Operation(accepted=True, text=f"this node uses revision {new.number}")

    async def _newest(self, _: Request, body: NewestBody) -> Mapping[str, Any]:
        """Return this node's newest revision if the asking node has an older one, and why it cannot use a newer one."""
        newest = await asyncio.to_thread(self._coordinator.newest)
        packed = newest.pack() if newest.rank > _parse_rank(body.place) else ""
        return dict(to_json(NewestAnswer(packed, await asyncio.to_thread(self._why_unfit))))


def _unconfirmed_finding(left_s: float, is_undo_empty: bool) -> Finding:
    """Return the finding for a change of the configuration that waits `left_s` more seconds for its confirmation.

    A negative `left_s` means that its undo is due; if long overdue, the finding says that the undo is stuck.
    `is_undo_empty` says that the undo would change no file.
    """
    if left_s < -_UNDO_S:
        return UNDO_STUCK_HERE(late_s=round(-left_s))
    return (CHANGE_UNCONFIRMED_STAYS if is_undo_empty else CHANGE_UNCONFIRMED)(left_s=max(0, round(left_s)))


def _change_answer(revision: Revision, text: str, changes: str) -> dict[str, Any]:
    """Return the API's answer to a change: the number of `revision`, the message `text` and the diff `changes`."""
    return {"revision": revision.number, "text": text, "difference": changes, "later": []}


def _with_modules(files: ClusterFiles, modules: Mapping[str, Any]) -> ClusterFiles:
    """Return `files` with their modules replaced by the encoded `modules`. Raises FarmError if these are malformed."""
    try:
        return ClusterFiles.decode(files.encode() | {"modules": modules})
    except (LookupError, TypeError, ValueError) as error:
        raise REVISION_UNREADABLE.error(cause=error) from error


def _unpack_revision(packed: str) -> Revision:
    """Unpack a revision that another node has sent. Raises FarmError if it is malformed."""
    try:
        return Revision.unpack(packed)
    except (LookupError, TypeError, ValueError) as error:
        raise REVISION_UNREADABLE.error(cause=error) from error


def _parse_rank(values: list[Any]) -> RevisionRank:
    """Convert the JSON list `values` to a revision's rank. Raises FarmError if it is malformed."""
    try:
        made_at, is_undo, digest = values
        return RevisionRank(str(made_at), bool(is_undo), str(digest))
    except (TypeError, ValueError) as error:
        raise NOT_A_REVISION.error() from error
