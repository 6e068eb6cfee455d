# SPDX-License-Identifier: Apache-2.0
"""Keeps the cluster's files alike on all servers: carries out commands to change them, and fetches missed changes.

A change is first checked on every server that can be reached, then given to all of them. Each server reads it as after
`farmctl node reload`: a view puts it in force once all members have it. A server that was away asks the others when its
farmd starts. It owns no buckets until it has the configuration that is in force.
"""

from __future__ import annotations

import asyncio
import random
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from farmd.base.clock import boot_ns, utc_text
from farmd.base.errors import FarmError, writing
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.changes import CONFIRMED_TOO_LATE
from farmd.base.findings.catalogue.revisions import CHANGE_UNDER_WAY
from farmd.base.net.codec import from_json, to_json
from farmd.cluster.engine.config_store import ConfigStore
from farmd.cluster.engine.settings.fingerprint import check_change
from farmd.config.farm import reader
from farmd.config.farm.values import FarmConfig, Member
from farmd.control.joining import farm_text
from farmd.control.revisions import folder
from farmd.control.revisions.archive import RevisionArchive
from farmd.control.revisions.change_lock import ChangeLock, check_confirmed, check_taken, overtaken
from farmd.control.revisions.files import ClusterFiles, shared
from farmd.control.revisions.revision import Revision, RevisionRank, later, revision_zero
from farmd.control.revisions.timer_zones import with_timer_zones
from farmd.daemon.changes.cluster_rules import HeardNodes, check_agreed, check_members, check_voter_set
from farmd.daemon.changes.files import install, parse_for_this_node
from farmd.daemon.changes.host_rules import new_faults, refuse_former_mirrors
from farmd.daemon.changes.initial_data import MirrorContent, check_content, check_new_pairs, new_mirrors
from farmd.daemon.changes.requests import NewestAnswer, NewestBody
from farmd.daemon.changes.round import NEWEST, AskServer, ChangeRound
from farmd.daemon.runtime.controller import EmitEvent
from farmd.daemon.runtime.store_check import try_store
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId
from farmd.modules import memory

_ASK_S = 10.0
"""Seconds between asking another server whether it has a newer revision."""
_OVERDUE_S = 1.0
"""Seconds between tries of an undo that is due and has failed."""
_REKEYING_NS = 25_000_000_000
"""How long servers may have different keys while new keys spread. A server that was stalled needs seconds to ask."""
_OTHER_ADDRESS = 64
"""OpenSSL's error code for a certificate that has the right authority but names another address."""

_T = TypeVar("_T")

MakeFiles = Callable[[Revision], tuple[ClusterFiles, str]]
"""Takes the present revision; returns the next revision's files and the change in words. May raise any FarmError."""


async def _no_heard_nodes() -> Mapping[NodeId, ConfigId | None]:
    """Return no heard nodes. The default for `HeardNodes` where no engine runs."""
    return {}


async def _refuse_nothing(operation: str) -> None:
    """Let every change pass. The default for `refuse_during_operation`."""


async def _note_nothing(old: Revision, new: Revision) -> None:
    """The default for `before_missed_changes` and `after_change`."""


class Changed(NamedTuple):
    """The result of a change. `old` and `new` are the same if there was nothing to change."""

    old: Revision
    new: Revision
    later: Sequence[str]
    """Servers that lack the revision. They fetch it later."""
    failures: Sequence[str] = ()
    """Why servers that had agreed did not take the revision."""


class ChangeCoordinator:
    """Creates revisions of the configuration for the whole cluster, and installs those of other nodes.

    After a FarmError a revision may be archived all the same, here or elsewhere. It then still comes into force.
    """

    def __init__(
        self,
        farm_toml: Path,
        state_dir: Path,
        emit: EmitEvent,
        reload: Callable[[], None],
        ask: AskServer,
        examine: Callable[[FarmConfig, bool], Collection[FarmError]],
        heard: HeardNodes = _no_heard_nodes,
    ) -> None:
        """Open the archive of revisions in `state_dir`, for the cluster's files beside `farm_toml`.

        `reload` makes farmd load the installed files, `ask` posts to another node's API, and `heard` returns the nodes
        whose heartbeats arrive. `examine` lists why this host could not use a configuration; if its second argument is
        True, it lists only what keeps farmd from starting.
        """
        self.farm_toml = farm_toml
        self.archive = RevisionArchive(state_dir)
        self._state_dir = state_dir
        self._emit = emit
        self._reload = reload
        self._examine = examine
        self.ask = ask
        self.heard = heard
        self._lock = ChangeLock()
        self.exclusion = ""
        """Why another server does not accept this server as a member; "" if no server has refused it."""
        self._strange_ns = 0
        """Since when every node that answered has had other keys than this node; 0 while the keys are the same."""
        self.misnamed = Counter[str]()
        """By member: how often in a row the server at its address showed a certificate for another address. Once means
        nothing: a server whose address has changed renews its certificate.
        """
        self.unfit: tuple[RevisionRank, str] | None = None
        """A revision that this server could not take, and the reason. The reason is "" if it removes this server."""
        self.behind: dict[Member, str] = {}
        """Other servers that said that they cannot take a revision, and why."""
        self.reloaded: dict[RevisionRank, ClusterFiles] = {}  # See `files.reloaded_files`.
        self._one_at_a_time = asyncio.Lock()
        """One change is made or taken at a time on this server."""
        self._was_installed_late = False
        """A command has finished an install, and farmd has not read those files yet."""
        self.refuse_during_operation: Callable[[str], Awaitable[None]] = _refuse_nothing
        """Raises Refused while a planned operation runs, unless it is the one whose ident is passed."""
        self.running_operations: Callable[[], Collection[str]] = tuple
        """Returns the idents of the planned operations that run."""
        self.before_missed_changes: Callable[[Revision, Revision], Awaitable[None]] = _note_nothing
        """Gets this node's revision and the next, before it installs changes in which it has not taken part."""
        self.after_change: Callable[[Revision, Revision], Awaitable[None]] = _note_nothing
        """Gets the same, after this node has installed a change in which it takes part."""

    @asynccontextmanager
    async def between_changes(self) -> AsyncIterator[None]:
        """Keep this node from making or taking a change during the block. Raises Refused if another node makes one."""
        async with self._one_at_a_time:
            if self._lock.rank is not None and self._lock.is_for(self._lock.rank, boot_ns()):
                raise CHANGE_UNDER_WAY.error()
            yield

    def read_from_disk(self) -> tuple[FarmConfig, ClusterFiles]:
        """Return the parsed farm.toml and the cluster's files, as they are on this node's disk now."""
        config = reader.load(self.farm_toml)
        return config, folder.read(config)

    def newest(self) -> Revision:
        """Return the newest revision on this node; revision 0 of the files on disk if nothing was ever applied."""
        archived = self.archive.newest()
        return revision_zero(self.read_from_disk()[1]) if archived is None else archived.revision

    def basis(self) -> Revision:
        """Return the revision that a change builds on: the newest one, with the files that reloads
        put in force since.
        """
        newest = self.newest()
        return replace(newest, files=self.reloaded.get(newest.rank, newest.files))

    def newest_config(self) -> FarmConfig:
        """Return the configuration of `basis`, parsed for this node. It lacks edits of farm.toml
        that are not in force.
        """
        return parse_for_this_node(self.basis().files, self.farm_toml)

    # -- commands of people -----------------------------------------------------------------------------------------

    async def prepare(self, draft: Callable[[Revision], _T]) -> _T:
        """Return what `draft` makes of the revision that a change would build on, while no revision is installed."""
        async with self._one_at_a_time:
            self._was_installed_late |= await asyncio.to_thread(self._install)  # Or its old files look like an edit.
            return await asyncio.to_thread(lambda: draft(self.basis()))

    async def change(
        self,
        make: MakeFiles,
        by: str,
        *,
        alone: bool = False,
        is_join: bool = False,
        is_verdict: bool = False,
        is_trial: bool = False,
        confirm_s: int = 0,
        contents: Sequence[MirrorContent] = (),
        operation: str | None = "",
    ) -> Changed:
        """Make the next revision of the configuration on all nodes, and return the old and new revision.

        `make` derives the new files from the present revision, and `by` names the author. Refused if another server has
        something newer, or without a majority unless `alone`. With `confirm_s`, the change is undone unless it is
        confirmed within that many seconds. `contents` says which node's files each new mirror begins with.

        `is_join`: the new member has just called, so it exists. `is_verdict`: a person confirms or rolls back.
        `is_trial`: all servers check the change, and none takes it. After a trial, or if nothing changes, both
        revisions in the result are the old one.

        A running operation refuses the change, unless its ident is `operation`, or that is None, or with `alone`.
        """
        async with self._one_at_a_time:
            self._was_installed_late |= await asyncio.to_thread(self._install)
            old = await asyncio.to_thread(self.newest)
            basis = await asyncio.to_thread(self.basis)
            if not is_verdict:
                check_confirmed(old)
            # Call `make` only under the lock: while a revision is installed, some files are old and some are new.
            files, why = await asyncio.to_thread(make, basis)
            is_same = old.number and old.files == basis.files == files and not old.confirm_s
            # A new revision replaces what some nodes have reloaded. That would come into force when the others fail.
            if is_same and (self._was_installed_late or len({*(await self.heard()).values()} - {None}) <= 1):
                if self._was_installed_late and not is_trial:
                    self._was_installed_late = False
                    self._reload()
                return Changed(old, old, ())
            if operation is not None and not alone:
                await self.refuse_during_operation(operation)
            confirms = is_verdict and files == basis.files
            await asyncio.to_thread(self._check_in_time, old, confirms)
            made_at = max(utc_text(), later(old.made_at), later(self._lock.latest))
            new = old.next(files, made_at, by, why, confirm_s)
            before, after = await self._check_locally(basis.files, files, alone=alone)
            change_round = ChangeRound(self.ask, self._lock, new, before, after, alone=alone)
            try:
                agreed = await change_round.get_majority(old, self.heard)
                if not (alone or is_join):
                    await check_agreed(before, after, agreed, self.heard)
                for content in contents:
                    check_content(after, agreed, content)
                if not alone:
                    check_new_pairs(before, after, agreed)
                await asyncio.to_thread(self._check_in_time, old, confirms)  # Silent servers make the locks take long.
                if not is_trial:
                    await change_round.spread(agreed, contents, self._archive_and_install)
            except FarmError:
                await change_round.release_locks()
                raise
            await change_round.release_locks()
        if is_trial:
            return Changed(old, old, ())
        if after.me.id in change_round.took:
            await self.after_change(old, new)
            self._reload()
        check_taken(before.voters, change_round.took, new, alone, change_round.failures)
        return Changed(
            old,
            new,
            [member.name for member in after.members if member.id not in change_round.took],
            change_round.failures,
        )

    # -- what other servers ask -----------------------------------------------------------------------------------

    async def lock(self, new: Revision, based_on: RevisionRank, *, ends: bool, mirrors: Sequence[str] = ()) -> None:
        """Grant another server this node's change lock for making the revision `new`; with `ends`, release the lock.

        `based_on` is the rank of the revision that `new` builds on. `mirrors` names the modules for which `new` gives
        this server a new mirror. Raises FarmError if this server has a newer revision, or finds an error in the files.
        """
        if ends:
            self._lock.release(new.rank)
            return
        self._lock.grant(await asyncio.to_thread(self.newest), new, based_on, boot_ns())
        try:
            after = await asyncio.to_thread(self._check_files, new.files)
            await asyncio.to_thread(refuse_former_mirrors, self._state_dir, after.me.name, mirrors)
            if after.tiebreaker:
                old = (await asyncio.to_thread(self.basis)).files
                await try_store(
                    await asyncio.to_thread(parse_for_this_node, old, self.farm_toml), after, old, new.files
                )
        except FarmError:
            self._lock.release(new.rank)
            raise

    async def take(self, new: Revision, *, needs_lock: bool = False, begins: str = "") -> None:
        """Check and install the revision `new` on this node, then reload. Refused if this node has a newer revision.

        `needs_lock`: `new` is being made right now, so the server that makes it must still hold the lock here.

        `begins`: the modules whose new mirrors begin with this server's files, one a line.
        """
        async with self._one_at_a_time:
            newest = await asyncio.to_thread(self.newest)
            if newest.rank == new.rank and self.archive.is_installed(newest):
                return
            if newest.rank > new.rank or (needs_lock and not self._lock.is_for(new.rank, boot_ns())):
                raise overtaken(newest)
            await asyncio.to_thread(partial(self._check_files, new.files, is_agreed=True))
            takes_part = needs_lock and new.follows == newest.rank.digest
            if not takes_part:
                await self.before_missed_changes(newest, new)
            await asyncio.to_thread(self._archive_and_install, new, begins)
            if takes_part:
                await self.after_change(newest, new)
        self._reload()

    # -- without a command ------------------------------------------------------------------------------------------

    async def keep_up(self, others: Sequence[Member]) -> None:
        """Do the periodic upkeep of this node's configuration, so that it matches the other nodes'.

        Finish a failed install, fetch any newer revision from a random one of `others` and from the peers known to be
        behind, and undo a revision that was not confirmed in time.
        """
        with suppress(FarmError):  # The disk may have been full when the newest revision came.
            await self._finish_install()
        if others:
            await asyncio.gather(*map(self._fetch_revision, {random.choice(others), *self.behind}))
        await self.take_back_unconfirmed()

    def keep_up_in_s(self) -> float:
        """Return the seconds until `keep_up` should be called again."""
        if (left_s := self.confirm_left_s()) is None:
            return _ASK_S
        return min(_ASK_S, left_s) if left_s > 0 else _OVERDUE_S

    async def _finish_install(self) -> None:
        """Install the newest archived revision and reload, if its files are not installed yet."""
        async with self._one_at_a_time:
            await asyncio.to_thread(self._archive_revision_zero)
            if not (await asyncio.to_thread(self._install) or self._was_installed_late):
                return
            self._was_installed_late = False
        self._reload()

    async def catch_up(self, others: Sequence[Member], *, is_in_force: bool = False) -> None:
        """Fetch from `others` the revisions that this node missed while it was down, and undo an unconfirmed one.

        A farmd that cannot start still does this. If nothing is archived yet, the files that farmd started with become
        revision 0; with `is_in_force`, which says that they are in force, they also replace an earlier revision 0.
        """
        with suppress(FarmError):  # The disk may be full; `keep_up` tries again.
            await asyncio.to_thread(self._archive_revision_zero, is_in_force=is_in_force)
        await asyncio.gather(*map(self._fetch_revision, others))
        await self.take_back_unconfirmed()

    async def take_back_unconfirmed(self) -> None:
        """Undo the newest revision if it was not confirmed in time, by going back to the revision before it."""
        left_s = await asyncio.to_thread(self.confirm_left_s)
        if left_s is None or left_s > 0:
            return
        newest = self.newest()
        if before := self.archive.before(newest):  # If this server lacks it, another server makes the undo.
            undo = newest.taken_back(before)
            try:
                await self.take(undo)
            except FarmError as error:
                if self.newest().rank <= undo.rank:  # Otherwise a confirmation has come at the last moment.
                    self._record_unfit(undo, error.cause, f"this node cannot undo revision {newest.number}: {error}")

    def confirm_left_s(self) -> float | None:
        """Return the seconds that the newest revision still waits for `farmctl cluster confirm`.

        The result is negative once that is overdue, and None if the revision needs no confirmation.
        """
        archived = self.archive.newest()
        if archived is None or not archived.revision.confirm_s:
            return None
        return archived.since_s + archived.revision.confirm_s - time.time()

    def is_undo_empty(self) -> bool:
        """Return whether undoing the newest revision would leave all files as they are."""
        newest = self.newest()
        before = self.archive.before(newest)
        return before is not None and newest.taken_back(before).files == newest.files

    async def _fetch_revision(self, member: Member) -> None:
        """Ask `member` for a newer revision and install it. Failures are ignored.

        Also records whether `member` has other keys, shows a certificate for another address, or is behind.
        """
        with suppress(FarmError, LookupError, TypeError, ValueError):  # The peer is away or has another version.
            newest = await asyncio.to_thread(self.newest)
            try:
                answer = from_json(NewestAnswer, await self.ask(member, NEWEST, to_json(NewestBody(list(newest.rank)))))
            except FarmError as error:
                self.behind.pop(member, None)
                if isinstance(error.__cause__, ssl.SSLCertVerificationError):
                    if error.__cause__.verify_code == _OTHER_ADDRESS:
                        self.misnamed[member.name] += 1
                    else:
                        self._strange_ns = self._strange_ns or boot_ns()
                        if boot_ns() - self._strange_ns >= _REKEYING_NS:
                            self.exclusion = f"{member.name} has other keys than this node"
                raise
            self.exclusion = ""
            self._strange_ns = 0
            del self.misnamed[member.name]
            self.behind.pop(member, None)
            if answer.why_unfit:
                self.behind[member] = answer.why_unfit
            if answer.revision:
                await self._accept_fetched(member, Revision.unpack(answer.revision))

    async def _accept_fetched(self, member: Member, new: Revision) -> None:
        """Install the revision `new` that was fetched from `member`, or record why this node cannot use it."""
        try:
            await self.take(new)
        except FarmError as error:
            me = (await asyncio.to_thread(self.read_from_disk))[0].me
            is_member = farm_text.has_member(new.files.farm_toml, me.name)
            if not is_member:
                if (await self.heard()).get(member.id) is not None:
                    return  # The peer sends heartbeats to this server: a reload has added it, and makes no revision.
                self.exclusion = f"revision {new.number} of the configuration has no node {me.name}"
            text = f"this node cannot use revision {new.number}, which {member.name} has: {error}"
            self._record_unfit(new, error.cause if is_member else "", text)

    def _record_unfit(self, revision: Revision, why: str, event_text: str) -> None:
        """Record in `unfit` that this node cannot use `revision` for the reason `why`, and log `event_text`.

        The event is emitted only once, though this node tries the revision again and again.
        """
        if self.unfit != (revision.rank, why):
            self.unfit = revision.rank, why
            self._emit("configuration.rejected", event_text)

    # -- checks and installation ------------------------------------------------------------------------------------

    async def _check_locally(
        self, old: ClusterFiles, new: ClusterFiles, *, alone: bool
    ) -> tuple[FarmConfig, FarmConfig]:
        """Check the change from the files `old` to `new` on this node, before other nodes are asked.

        Return the parsed configurations before and after, or raise FarmError. With `alone`, for a change without a
        majority, the checks of voters and of leftover mirrors are skipped.
        """
        after = await asyncio.to_thread(self._check_files, new)
        before = await asyncio.to_thread(parse_for_this_node, old, self.farm_toml)
        check_change(before, after)
        await try_store(before, after, old, new)
        if not alone:
            check_members(before, after)
            mirrors = new_mirrors(before, after, after.me)
            await asyncio.to_thread(refuse_former_mirrors, self._state_dir, after.me.name, mirrors)
            await asyncio.to_thread(check_voter_set, before, after, ConfigStore(self._state_dir))
        return before, after

    def _check_in_time(self, old: Revision, confirms: bool) -> None:
        """Raise Refused if a change that `confirms` the revision `old` comes after its deadline for confirmation.

        Other nodes may have undone that revision already.
        """
        if confirms and old.confirm_s and (self.confirm_left_s() or 0) < 0:
            raise CONFIRMED_TOO_LATE.error(confirm_s=old.confirm_s, number=old.number)

    def _check_files(self, files: ClusterFiles, *, is_agreed: bool = False) -> FarmConfig:
        """Return `files` parsed for this node. Raises FarmError if this node could not use them.

        Faults that the newest revision has, too, are ignored: they would block every change. `is_agreed`: the other
        servers use `files` already, so only faults that keep farmd from starting count.
        """
        config = parse_for_this_node(files, self.farm_toml)
        if faults := self._examine(config, is_agreed):
            present_faults: Collection[FarmError] = ()
            with suppress(FarmError):
                present_faults = self._examine(self.newest_config(), is_agreed)
            for fault in new_faults(faults, present_faults):
                raise fault
        return config

    def _archive_revision_zero(self, *, is_in_force: bool = False) -> None:
        """Archive the files that farmd started with as revision 0 if the archive is empty, so that later edits show.

        `is_in_force`: these files are in force. They then also replace a revision 0 that is the newest revision.
        """
        if self.archive.newest() is None or (is_in_force and self.newest().number == 0):
            files = (
                self.archive.used() or self.read_from_disk()[1]
            )  # Somebody may have edited the files since farmd came up.
            zero = revision_zero(replace(files, farm_toml=shared(files.farm_toml)))
            with writing("the archive of the configuration", "See `df`, then apply the change again"):
                self.archive.set_installed(zero)  # Before `add`, or the next start might overwrite an edit.
                self.archive.add(zero)

    def _applied_edit(self, new: Revision) -> list[ClusterFiles]:
        """Return the files on this node's disk if `new` was made of them, and has only added time zones."""
        if any(b"schedule" in file.data for file in new.files.modules.values()):
            with suppress(FarmError):
                on_disk = self.read_from_disk()[1]
                return [on_disk] if with_timer_zones(on_disk, self.basis().files) == new.files else []
        return []

    def _install(self, applied: Sequence[ClusterFiles] = ()) -> bool:
        """Write the files of the newest archived revision into place. Return False if there was nothing to install.

        An edit that equals one of `applied` is not set aside.
        """
        emit = partial(self._emit, "configuration.edited")
        return install(self.farm_toml, self.archive, emit, [*self.reloaded.values(), *applied])

    def _archive_and_install(self, new: Revision, begins: str = "") -> None:
        """Archive the revision `new`, install its files, release the change lock, and log the change.

        `begins` names the modules whose new mirrors begin with this node's files, one a line. After a power cut between
        archiving and installing, `folder.install_newest` installs the files.
        """
        self._archive_revision_zero()
        with writing(f"revision {new.number} of the configuration", "See `df`, then apply it again"):
            applied = self._applied_edit(new)
            self.archive.add(new)
            self._install(applied)
            for module in {path.partition("/")[0] for path in new.files.modules}.intersection(begins.split("\n")):
                # Write the mark last: the mark of a failed change would choose the first content for a later change.
                mark = self._state_dir / "modules" / module / memory.FIRST
                mark.parent.mkdir(parents=True, exist_ok=True)
                replace_file(mark, b"")
        self._lock.release(new.rank)
        text = f"revision {new.number} of the configuration, by {new.made_by}: {new.why}"
        self._emit("configuration.changed", text, {"revision": new.number, "by": new.made_by})
