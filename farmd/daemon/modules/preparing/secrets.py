# SPDX-License-Identifier: Apache-2.0
"""Keeps the applications' secrets equal on all nodes, and this node's processes on their present values.

`farmd.control.operations.deploying.secret_change` changes them: each node *tries* the new values while that
operation holds it, and they enter the list only when all have passed. A node that has missed a change, or whose trial
was abandoned, has *outdated* processes. It restarts them by itself.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import inf
from pathlib import Path
from typing import Any

from farmd.base.errors import BadRequest, FarmError, reason, writing
from farmd.base.files.durable import replace_file
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue import secrets as catalogue
from farmd.base.findings.catalogue.accounts import NOT_AN_APPLICATION
from farmd.base.findings.catalogue.api import NO_SUCH_PATH
from farmd.base.findings.catalogue.rolling import ROLL_LAPSED
from farmd.base.findings.finding import Finding
from farmd.config.app.value_types import is_app_name
from farmd.config.env_file import render_for_systemd
from farmd.config.farm.values import FarmConfig
from farmd.config.module.cluster_backup import SECRETS_OWNER
from farmd.control.access import application_secrets
from farmd.control.access.application_secrets import FILE, changed_entries, check_changes, removal_of, values_of
from farmd.daemon.policy.eligibility import MET, Condition, unknown, unmet
from farmd.daemon.runtime.controller import Controller, EmitEvent, StepResult
from farmd.daemon.runtime.eligibility import Eligibility
from farmd.daemon.runtime.engine import EngineSupervisor
from farmd.daemon.runtime.merged_list import COMPARE_S, ListBody, ListFormat, MergedList
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.runtime.routes import ApiRoute, NoBody
from farmd.model.answers import Operation
from farmd.model.cluster.nodes import Role
from farmd.model.databases import LOGIN_PREFIX
from farmd.model.rolling import ROLL_LEASE_S
from farmd.model.runtime.callers import AccessRole
from farmd.model.runtime.events import EventType
from farmd.modules.apps import layout
from farmd.modules.machine import Readiness
from farmd.modules.supervisor import ModuleSupervisor

_CONDITION = "secrets"
_LIST = "/v1/secrets"
_BUSY_S = 0.5
_PROPOSAL_S = 24 * 3600.0
"""Its operation may wait in line behind a long patch."""
_DRAIN_S = 3.0
"""An outdated application's requests get so long to end, before its restart."""


@dataclass(frozen=True, slots=True, repr=False)
class SecretsBody:
    """New values of secrets by name; null removes one. `roll` is the rolling operation that tries them."""

    MOST_BYTES = 1 << 20
    values: dict[str, Any]
    roll: str = ""


@dataclass(frozen=True, slots=True)
class SecretsInUse:
    """How this node's processes differ from the list. It lasts until the next boot."""

    roll: str = ""
    """The rolling operation that tries `changes` to the secrets of `application` here; "" if there is no trial."""
    application: str = ""
    changes: dict[str, str | None] = field(default_factory=dict, repr=False)
    outdated: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ProposedSecrets:
    """The changes of an operation that has yet to run, and must not record them."""

    application: str
    changes: dict[str, str | None] = field(repr=False)
    until_s: float


class ApplicationSecrets(Controller):
    """Writes each application's `EnvironmentFile`, and keeps clients away from processes with other values."""

    name = "secrets"
    wakes_on = (EventType.LEASE_LOST, EventType.LEASE_REGAINED)

    def __init__(
        self,
        config: FarmConfig,
        engine: EngineSupervisor,
        eligibility: Eligibility,
        nodes: ClusterNodes,
        supervisors: Mapping[str, ModuleSupervisor],
        holding_roll: Callable[[], str],
        emit: EmitEvent,
    ) -> None:
        """Load the list. `holding_roll` returns the id of the rolling operation that holds this node, or ""."""
        super().__init__(emit)
        admin = AccessRole.ADMIN
        path = "/v1/applications/{application}/secrets"
        self.routes = (
            ApiRoute(_LIST, "Secrets", self._give, "GET", admin),
            ApiRoute(_LIST, "Operation", self._take, "POST", is_command=False),
            ApiRoute(path, "SecretNames", self._names, "GET", admin),
            ApiRoute(path, "Operation", self._commit, "PUT"),
            ApiRoute(path, "Operation", self._remove, "DELETE"),
            ApiRoute(
                "/v1/applications/{application}/secrets/proposal", "SecretNames", self._propose, "PUT", is_command=False
            ),
            ApiRoute(
                "/v1/applications/{application}/secrets/proposal",
                "Secrets",
                self._claim_proposal,
                "POST",
                is_command=False,
            ),
            ApiRoute("/v1/applications/{application}/secrets/trial", "Operation", self._try, "PUT", is_command=False),
        )
        self._config, self._engine, self._eligibility, self._nodes = config, engine, eligibility, nodes
        self._supervisors, self._holding_roll = supervisors, holding_roll
        self._applications = sorted({module.application.name for module in config.modules if module.application})
        form = ListFormat(application_secrets.parse, application_secrets.render, application_secrets.merged)
        self.on_change: Callable[[], None] = lambda: None
        """Called after each change of the list."""
        self._list = MergedList(config.state_dir / FILE, _LIST, form, nodes, lambda _: self._note_change())
        self._in_use_file = StateFile.of_type(SecretsInUse, config.run_dir / "secrets-in-use.json", SecretsInUse())
        self._in_use = self._in_use_file.read()
        self._writing = asyncio.Lock()
        self._proposals_file = StateFile.of_type(
            dict[str, ProposedSecrets], config.run_dir / "secrets-proposed.json", {}
        )
        self._proposals = self._proposals_file.read()
        """By id. They outlast a restart of farmd, but not a boot."""
        self._has_asked = self._was_away = False
        self._compare_s = 0.0
        self._unwritten: dict[str, Finding] = {}
        self._restart_s: dict[str, float] = {}
        """By outdated application: when its restart is due. It is infinite once that has begun."""
        try:
            self._list.load()
        except (OSError, ValueError, BadRequest):
            self._emit("secrets.unreadable", f"{config.state_dir / FILE} cannot be read: farmd asks the other nodes")
        self._report_conditions()

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Keep clients away from the loss of the lease until this node has asked the others for changes."""
        if kind == EventType.LEASE_LOST:
            self._has_asked, self._was_away = False, True
            self._report_conditions()
        super().on_event(kind, data)

    async def step(self) -> StepResult:
        """Fetch the changes that this node may have missed, write the files, and restart outdated processes."""
        if not self._has_asked or not self._list.is_stored:
            await self._catch_up()
        elif time.monotonic() >= self._compare_s and self._nodes.others:
            self._compare_s = time.monotonic() + COMPARE_S * random.uniform(0.5, 1.5)
            with suppress(FarmError):
                await self._list.fetch(random.choice(self._nodes.others))
        if (roll := self._in_use.roll) and roll != self._holding_roll():
            await self._fetch_from(self._nodes.others)  # The operation's last message may have missed this node.
            await self._write_files(ended_roll=roll)
        await self._write_files()
        self._set_proposals(self._proposals)
        self._report_conditions()
        for application in self._in_use.outdated:
            await self._restart_outdated(application)
        self._report_conditions()
        findings = [finding for name in self._applications if (finding := self._finding(name))]
        is_busy = findings or self._in_use.roll or (self._applications and not self._has_asked)
        return StepResult(findings, again_s=_BUSY_S * self._config.timing.slack if is_busy else COMPARE_S)

    # -- the list ---------------------------------------------------------------------------------------------------

    @property
    def has_asked(self) -> bool:
        """Whether this node has asked the others for changes since it has started, or has lost its lease."""
        return self._has_asked

    def values(self, owner: str) -> dict[str, str] | None:
        """Return the secrets of `owner` by name; None if this node lacks the list."""
        return values_of(self._list.entries, owner) if self._list.is_stored else None

    async def current_values(self, owner: str) -> dict[str, str]:
        """Return the secrets of `owner` by name, after this node has caught up. Raises FarmError without the list."""
        if not (self._has_asked and self._list.is_stored):
            await self._catch_up()
        self._require_list()
        return values_of(self._list.entries, owner)

    async def publish(self, owner: str, changes: Mapping[str, str | None]) -> None:
        """Change secrets that farmd keeps for itself on all nodes. `owner` must be no application's name."""
        await self._list.publish(changed_entries(self._list.entries, owner, changes, time.time_ns()))

    def _note_change(self) -> None:
        self.wake()
        self.on_change()

    async def _catch_up(self) -> None:
        """Ask the nodes of the view for their lists, once this node is among them. Doubt keeps no client away."""
        try:
            report = await self._engine.report()
        except FarmError:
            return
        me, view = self._config.me, report.view
        if view is None or not (report.has_lease or me.role is not Role.NODE):
            return
        await self._fetch_from([node.name for node in self._config.members if node.id in view.members and node != me])
        self._has_asked, self._was_away = True, False

    async def _fetch_from(self, nodes: Sequence[str]) -> None:
        """Merge the lists of `nodes` in. If all answer that they have none, begin an empty one.

        Once there are applications, only all nodes of the cluster can say so: the one that is away may have the list.
        """
        outcomes = await asyncio.gather(*map(self._list.fetch, nodes), return_exceptions=True)
        lacking = [
            outcome
            for outcome in outcomes
            if isinstance(outcome, FarmError)
            and (catalogue.SECRETS_NOT_HERE.matches(outcome) or NO_SUCH_PATH.matches(outcome))
        ]
        if len(lacking) == len(self._nodes.others if self._applications else nodes):
            await self._list.merge({})

    # -- this node's processes --------------------------------------------------------------------------------------

    async def _write_files(self, *, trial: SecretsInUse | None = None, ended_roll: str = "") -> None:
        """Bring the applications' files in line with the list and the trial, and note whose processes that outdates.

        `trial` begins or replaces a trial, whose operation restarts the processes itself. `ended_roll` ends the trial
        of that operation.
        """
        if not self._list.is_stored or self._config.me.role is not Role.NODE:
            return
        async with self._writing:
            in_use = self._in_use
            if trial is not None:
                in_use = replace(trial, outdated=tuple(name for name in in_use.outdated if name != trial.application))
                self._restart_s.pop(trial.application, None)
            elif ended_roll == in_use.roll:
                in_use = SecretsInUse(outdated=in_use.outdated)
            texts = self._file_texts(in_use)
            present = await asyncio.to_thread(_read_files, self._config.state_dir)
            changed = [name for name in texts if texts[name] != present.get(name)]
            outdated = set(changed).intersection(present, self._applications) - {trial.application if trial else ""}
            for name in outdated:  # A restart that has begun may have read the old file.
                self._restart_s.pop(name, None)
            # First, or a farmd that ends in between would forget to restart them.
            await self._set_in_use(replace(in_use, outdated=tuple(sorted(outdated.union(in_use.outdated)))))
            self._unwritten = {}
            for name in (*changed, *(present.keys() - texts.keys())):
                try:
                    await asyncio.to_thread(_write_file, self._config.state_dir, name, texts.get(name))
                except OSError as error:
                    me = self._config.me.name
                    self._unwritten[name] = catalogue.SECRETS_NOT_WRITTEN(node=me, module=name, cause=reason(error))

    def _file_texts(self, in_use: SecretsInUse) -> dict[str, str]:
        """Return the text of each application's file, with the trial of `in_use`.

        An application that is not deployed yet has a file if it has secrets, for its first `prepare` and `migrate`.
        """
        secrets = self._list.entries
        texts = {}
        for name in {*self._applications, *(secret.application for secret in secrets.values())} - {SECRETS_OWNER}:
            values = values_of(secrets, name, in_use.changes if name == in_use.application else None)
            if values or name in self._applications:
                texts[name] = render_for_systemd(values)
        return texts

    async def _set_in_use(self, in_use: SecretsInUse) -> None:
        """Remember how this node's processes differ from the list, also for the next farmd. Raises FarmError."""
        if in_use != self._in_use:
            with writing(self._in_use_file.path, "Make room there"):
                await self._in_use_file.write(in_use)
            self._in_use = in_use

    async def _restart_outdated(self, application: str) -> None:
        """Take the next step in the restart of an outdated `application`, which has no clients here if others serve.

        The restart waits for a rolling operation, and for outdated nodes that come earlier in farm.toml.
        """
        names = (application, layout.jobs_module(application))
        supervisors = [self._supervisors[name] for name in names if name in self._supervisors]
        if application not in self._applications:
            supervisors = []
        if application in self._unwritten or not all(supervisor.has_begun for supervisor in supervisors):
            return
        if any(supervisor.machine.busy is not None for supervisor in supervisors):
            return
        running = [supervisor for supervisor in supervisors if supervisor.machine.runs]
        due_s = self._restart_s.setdefault(application, time.monotonic() + _DRAIN_S)
        if running and due_s != inf:
            if time.monotonic() < due_s or self._holding_roll() or await self._is_outdated_earlier(application):
                return
            self._emit(
                "secrets.restart", f"{application} restarts, to get its present secrets", {"module": application}
            )
            self._restart_s[application] = inf
            for supervisor in running:
                supervisor.command("restart")
        elif not any(supervisor.machine.readiness is Readiness.TRANSIENT for supervisor in running):
            async with self._writing:
                if self._restart_s.pop(application, None) is not None:  # Otherwise the file has just changed again.
                    others = tuple(name for name in self._in_use.outdated if name != application)
                    await self._set_in_use(replace(self._in_use, outdated=others))

    async def _is_outdated_earlier(self, application: str) -> bool:
        """Return whether a node that comes before this one in farm.toml has yet to restart `application`."""
        members = self._config.members
        earlier = [member.id for member in members[: members.index(self._config.me)]]
        answers = await self._nodes.call_all("GET", f"/v1/applications/{application}/secrets", only=earlier)
        return any(not isinstance(answer, FarmError) and answer.data["is_outdated"] for answer in answers.values())

    def _finding(self, application: str) -> Finding | None:
        """Return why `application` may have wrong secrets on this node; None if nothing suggests that."""
        subject = {"node": self._config.me.name, "module": application}
        if self._config.me.role is not Role.NODE:
            return None
        if not self._list.is_stored:
            return catalogue.SECRETS_AWAITED(**subject)
        if application in self._in_use.outdated or application in self._unwritten:
            return self._unwritten.get(application) or catalogue.SECRETS_OUTDATED(**subject)
        return None

    def _condition(self, application: str) -> Condition:
        """Return whether the secrets of `application` let this node serve its clients."""
        if finding := self._finding(application):
            return unmet(finding, is_planned=True)
        if self._was_away:
            return unmet(catalogue.SECRETS_UNCONFIRMED(node=self._config.me.name, module=application), is_planned=True)
        return MET if self._has_asked else unknown("farmd has not asked the other nodes for the secrets yet")

    def _report_conditions(self) -> None:
        """Tell `Eligibility` the condition of each application. With old secrets, this node is still a last resort."""
        for group in self._config.groups:
            if group.name in self._applications and self._config.me.role is Role.NODE:
                self._eligibility.tolerate(group.index, _CONDITION, self._list.is_stored)
                self._eligibility.report(group.index, _CONDITION, self._condition(group.name))

    # -- the API ----------------------------------------------------------------------------------------------------

    def _require_list(self, application: str | None = None) -> None:
        """Raise FarmError if this node lacks the list, or if `application` is given and is no application's name."""
        if application is not None and not is_app_name(application):
            raise NOT_AN_APPLICATION.error(text=repr(application))
        if not self._list.is_stored:
            raise catalogue.SECRETS_NOT_HERE.error(node=self._config.me.name)

    async def _give(self) -> Mapping[str, Any]:
        """Return this node's serialized list of secrets, for another node to merge."""
        self._require_list()
        return self._list.as_answer()

    async def _take(self, body: ListBody) -> Operation:
        """Merge the secrets that another node has changed."""
        self._require_list()  # A part of the list must not pass for all of it.
        await self._list.take(body)
        await self._write_files()
        return Operation(accepted=True, text="the secrets are up to date")

    async def _names(self, application: str) -> Mapping[str, Any]:
        """Return the names of an application's secrets, and whether this node's processes have other values."""
        if not self._list.is_stored:
            await self._catch_up()
        self._require_list(None if application == SECRETS_OWNER else application)
        names = sorted(name for name in values_of(self._list.entries, application) if not name.startswith(LOGIN_PREFIX))
        is_outdated = application in self._in_use.outdated
        return {"names": names, "is_deployed": application in self._applications, "is_outdated": is_outdated}

    async def _propose(self, application: str, body: SecretsBody) -> Mapping[str, Any]:
        """Check changes to an application's secrets, and keep them for the operation that makes them.

        The answer has the `names` of the secrets that would change, and the id of the `proposal`.
        """
        await self._catch_up()
        self._require_list(application)
        changes = check_changes(self._list.entries, application, body.values)
        for name in (name for name in body.values if name.startswith(LOGIN_PREFIX)):
            raise catalogue.SECRET_NAME_RESERVED.error(name=name)
        for name in body.values.keys() - changes.keys():
            if body.values[name] is None:
                raise catalogue.NO_SUCH_SECRET.error(name=name, application=application)
        ident = os.urandom(8).hex()
        if changes:
            self._set_proposals(
                self._proposals | {ident: ProposedSecrets(application, changes, time.time() + _PROPOSAL_S)}
            )
        return {"names": sorted(changes), "proposal": ident}

    async def _claim_proposal(self, application: str, *, proposal: str) -> Mapping[str, Any]:
        """Return the changes of a proposal to its operation, and forget them."""
        claimed = self._proposals.get(proposal)
        if claimed is None or claimed.application != application:
            raise catalogue.NO_SECRET_PROPOSAL.error(application=application)
        self._set_proposals({ident: other for ident, other in self._proposals.items() if ident != proposal})
        return {"values": claimed.changes}

    def _set_proposals(self, proposals: Mapping[str, ProposedSecrets]) -> None:
        valid = {ident: proposal for ident, proposal in proposals.items() if proposal.until_s > time.time()}
        if valid != self._proposals:
            self._proposals = valid
            self._proposals_file.try_write(valid)

    async def _try(self, application: str, body: SecretsBody) -> Operation:
        """Give changed secrets to the processes that start on this node while a rolling operation holds it."""
        self._require_list(application)
        if not body.roll or body.roll != self._holding_roll():
            raise ROLL_LAPSED.error(me=self._config.me.name, lease_s=ROLL_LEASE_S)
        changes = check_changes(self._list.entries, application, body.values)
        await self._write_files(trial=SecretsInUse(body.roll, application, changes))
        self.wake()
        if failure := self._unwritten.get(application):
            raise failure.as_error()
        return Operation(accepted=True, text=f"{self._config.me.name} tries the secrets")

    async def _commit(self, application: str, body: SecretsBody) -> Operation:
        """Change an application's secrets on all nodes. Each node restarts the processes that have other values."""
        self._require_list(None if application == SECRETS_OWNER else application)
        changes = check_changes(self._list.entries, application, body.values)
        await self._list.publish(changed_entries(self._list.entries, application, changes, time.time_ns()))
        text = f"the secrets of {application} have changed: {', '.join(sorted(changes)) or 'none'}"
        self._emit("secrets.changed", text, {"module": application, "names": sorted(changes)})
        return Operation(accepted=True, text=text)

    async def _remove(self, application: str, body: NoBody) -> Operation:
        """Remove all secrets of an application from all nodes."""
        self._require_list(application)
        await self._list.publish(removal_of(self._list.entries, application, time.time_ns()))
        return Operation(accepted=True, text=f"the secrets of {application} are removed")


def _read_files(state_dir: Path) -> dict[str, str]:
    """Return the text of each application's file in `state_dir`, by the application's name."""
    texts = {}
    for file in layout.secrets_file("*", state_dir).parent.glob("*.env"):
        with suppress(OSError):
            texts[file.stem] = file.read_bytes().decode(errors="replace")
    return texts


def _write_file(state_dir: Path, application: str, text: str | None) -> None:
    """Write the file of `application` so that only root can read it; delete it if `text` is None. Raises OSError."""
    file = layout.secrets_file(application, state_dir)
    if text is None:
        file.unlink(missing_ok=True)
    else:
        file.parent.mkdir(0o700, exist_ok=True)
        replace_file(file, text.encode())
