# SPDX-License-Identifier: Apache-2.0
"""Which configuration this server uses: its present farm.toml, or an older one that is still in force.

A changed farm.toml comes into force by a view, for all nodes in one step, once all of them have it. Until then this
server uses the old one. So the texts of both are kept in the state folder: farm.toml may change, and power may fail,
at any time. The voters' roll lies beside them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from farmd.base.clock import boot_ns
from farmd.base.errors import ConfigError, FarmError, Refused
from farmd.base.net.rpc import Line
from farmd.base.net.rpc_format import Message
from farmd.base.phrases import listed
from farmd.cluster.engine.config_store import ConfigStore, KeyedConfig
from farmd.cluster.engine.late_undo import LATE_NS
from farmd.cluster.engine.settings.fingerprint import fingerprint, needing_new_engine
from farmd.cluster.protocol.values.binary import read_roll
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig, Member
from farmd.config.positions import Mistake
from farmd.config.toml_text import config_error, read_text
from farmd.daemon.changes.host_rules import address_faults, new_faults, refuse_wrong_card
from farmd.daemon.policy.preflight import refuse_dark_restart, refuse_renumbered
from farmd.host.net import addresses, interfaces
from farmd.joining.caller import only_heard
from farmd.model.nodes import NodeId, Role
from farmd.model.view import NO_BALLOT, NO_CONFIG, ConfigId
from farmd.revisions import folder
from farmd.revisions.archive import RevisionArchive
from farmd.revisions.change_lock import check_majority, has_majority
from farmd.revisions.files import FARM_KEY, ClusterFiles, shared, with_own
from farmd.revisions.revision import RevisionRank

KEY_BACK = "Copy the farm.key that is in use from another server to this one. For new keys, run `farmctl rekey`"
_READINGS = 5
_STUCK_NS = LATE_NS + 5 * 10**9
"""After so long an undo should be in force: late nodes have stepped aside, and the views for that have started."""


@dataclass(frozen=True, slots=True)
class ConfigUndo:
    """How far this server is with the undo of a change that was applied with `--confirm`."""

    due_ns: int
    """When the undo is due here, or was taken here (CLOCK_BOOTTIME)."""
    is_installed: bool
    """The files of the undo are in their place."""

    @classmethod
    def read(cls, config: FarmConfig) -> Self | None:
        """From the archive. None unless a change waits for its confirmation, or the last change here is an undo."""
        archive = RevisionArchive(config.state_dir)
        known = archive.newest()
        if known is None or not (known.revision.confirm_s or known.revision.is_undo):
            return None
        revision = known.revision
        due_ns = boot_ns() + int((known.since_s + revision.confirm_s - time.time()) * 1e9)
        if not (revision.is_undo and archive.is_installed(revision)):
            return cls(due_ns, is_installed=False)
        with suppress(FarmError):
            if folder.read(config) == revision.files:  # Otherwise somebody has edited the files since the undo.
                return cls(due_ns, is_installed=True)
        return None


@dataclass(slots=True)
class LocalConfigs:
    """What this server uses now, what its farm.toml says, and where both are kept. `newest` may change."""

    current: KeyedConfig
    newest: KeyedConfig
    store: ConfigStore
    serving: ConfigId | None
    """The configuration of the engine that runs already; None if no engine runs."""
    missed: tuple[Message, ...] = ()
    """What the engine had to tell while no farmd was there."""
    undo: ConfigUndo | None = None
    """The state of the undo at the moment when farmd read `newest`."""

    @classmethod
    def make(cls, newest: KeyedConfig) -> Self:
        """Ask a running engine, or the state folder, what is in force. The engine then waits for `offer`."""
        store = ConfigStore(newest.config.state_dir)
        missed: list[Message] = []
        serving = asyncio.run(_withdraw(newest.config.engine_socket, missed.append))
        force = serving or store.in_force()
        with suppress(OSError):  # Missing texts matter only if the power fails before the next reload.
            store.keep(newest)
            if serving is not None:
                store.put_in_force(serving, newest.id)
        before = None if force in (NO_CONFIG, newest.id) else store.find(force, newest.config)
        if before is None or fingerprint(before.config) != fingerprint(newest.config):
            before = newest  # The engine cannot switch to `newest`, so a new engine starts with it.
        return cls(before, newest, store, serving, tuple(missed), ConfigUndo.read(newest.config))

    def takes(self, newest: KeyedConfig) -> bool:
        """Whether a view can put `newest` in force here. If not, farmd has to restart with it."""
        return newest.id != self.current.id and fingerprint(newest.config) == fingerprint(self.current.config)

    @property
    def waits(self) -> bool:
        """farm.toml says something that is not in force yet."""
        return self.newest.id != self.current.id

    def is_undo_stuck(self, now_ns: int) -> bool:
        """Whether this server has taken an undo so long ago that it should be in force, and it is not."""
        return self.waits and self.undo is not None and self.undo.is_installed and now_ns > self.undo.due_ns + _STUCK_NS

    def offer(self, *, newest: bool = True) -> dict[str, Any]:
        """The configurations and keys to offer to a running engine. `newest=False`: only the current configuration."""
        known = [self.newest] * newest + [self.current] * (self.waits or not newest)
        offer: dict[str, Any] = {
            "terms": [one.engine_config.encode() for one in known],
            "keys": self.newest.ring.render(),
        }
        if self.undo is not None and not self.undo.is_installed and self.newest.config.me.role is Role.NODE:
            offer["undo_due_ns"] = self.undo.due_ns  # See `lateundo`. A witness has no clients to give away.
        if self.undo is not None and self.undo.is_installed:
            offer["undo"] = True
        return offer


def load_files(path: Path) -> tuple[KeyedConfig, ClusterFiles | None]:
    """The configuration at `path`, and the `folder.snapshot` of the very files that it came from. Raises ConfigError.

    Somebody may edit the files meanwhile. So they count when they are the same before and after they were loaded.
    """
    files = None
    for _ in range(_READINGS):  # A module may write into its own folder all the time.
        newest = KeyedConfig.load(path)
        before, files = files, folder.snapshot(newest.config)
        if files == before:
            break
    return newest, files


def reloaded(
    configs: LocalConfigs, archive: RevisionArchive, files: ClusterFiles | None
) -> dict[RevisionRank, ClusterFiles]:
    """{the newest revision's rank: the loaded `files`} if their configuration differs from that revision's.

    That is so after `farmctl reload`. Once they are in force, a change based on the revision's files would undo them.
    """
    known, here = archive.newest(), configs.newest
    if known is None or not archive.is_installed(known.revision):
        return {}
    path, applied = here.config.path, known.revision.files
    with suppress(FarmError):
        if files and (files := replace(files, farm_toml=shared(files.farm_toml))) != applied:
            ring = KeyRing.parse(applied.keys[FARM_KEY], path)
            if KeyedConfig(folder.check(applied, path), ring).id != here.id:
                return {known.revision.rank: files}
    return {}


def after_undo(config: FarmConfig) -> FarmConfig | None:
    """The configuration after an undo of the newest revision. None if no undo is pending, or it is unknown here."""
    archive = RevisionArchive(config.state_dir)
    newest = archive.newest()
    if newest is not None and newest.revision.confirm_s and (before := archive.before(newest.revision)):
        with suppress(FarmError):
            return parse_here(newest.revision.taken_back(before).files, config.path)
    return None


def with_interfaces(config: FarmConfig) -> FarmConfig:
    """`config` with the interfaces filled in, if farm.toml names none."""
    return replace(config, interfaces=interfaces.for_clients(config))


def check_node_table(edited: FarmConfig, now: FarmConfig) -> None:
    """Raises ConfigError if `edited` gives this server an interface or address that it lacks, or another's name.

    A mistake that `now` has, too, is ignored. A farm.toml that was copied from another server has these mistakes.
    Raises KernelError for an address that this server lacks, or that is unusable in its network.
    Refused if the edit takes the filter off the card with a VIP's network.
    """
    there = [link.name for link in interfaces.every()]
    step = f"There are: {', '.join(sorted(there)) or 'none'}."
    wrong = [
        Mistake(("node", "interfaces", place), f'this server has no interface "{name}"', step)
        for place, name in enumerate(edited.interfaces)
        if name not in (*there, *now.interfaces)
    ]
    if edited.me.name != now.me.name and addresses.places().keys().isdisjoint(edited.me.addresses):
        cause = f"this server is {now.me.name}, and has no address of {edited.me.name}"
        wrong.append(Mistake(("node", "name"), cause, f'Write name = "{now.me.name}".'))
    if wrong:
        raise config_error(wrong, read_text(edited.path), edited.path)
    refuse_wrong_card(edited, now)
    for fault in new_faults(address_faults(edited), address_faults(now)):
        raise fault


def check_attachment(edited: FarmConfig, now: FarmConfig) -> None:
    """Raises ConfigError if `edited` changes a setting of `[node]` that no revision may bring in.

    With another value, farmd would attach a new filter or start a new engine, which ends this server's connections.
    """
    cause = "its value is not the one that farmd runs with, and a change of it ends this server's connections"
    step = "Write the old value again. To change it, run `farmctl leave` here, edit the file, then restart farmd."
    keys = [key for key in ("attach_mode", "pin_dir", "engine_socket") if getattr(edited, key) != getattr(now, key)]
    if wrong := [Mistake(("node", key), f'"{key}" in [node]: {cause}', step) for key in keys]:
        raise config_error(wrong, read_text(edited.path), edited.path)


def parse_here(files: ClusterFiles, farm_toml: Path) -> FarmConfig:
    """The configuration that this server would have after `install` of `files`. Raises as `folder.check`."""
    return folder.check(files, farm_toml, _table_to_keep(files, farm_toml, folder.archive_of(farm_toml)))


def install(
    farm_toml: Path,
    archive: RevisionArchive,
    tell: Callable[[str], None] = lambda _: None,
    in_force: Iterable[ClusterFiles] = (),
) -> bool:
    """`folder.finish`, which also puts an edit of the `[node]` table aside if `_table_to_keep` says so."""
    newest = archive.newest()
    if newest is None or archive.is_installed(newest.revision):
        return False
    return folder.finish(farm_toml, archive, tell, _table_to_keep(newest.revision.files, farm_toml, archive), in_force)


def _table_to_keep(files: ClusterFiles, farm_toml: Path, archive: RevisionArchive) -> str | None:
    """The farm.toml with which farmd came up, if its `[node]` table was edited since and `files` must not get the edit.

    That is so if `check_node_table` refuses the edit. On a server that has not left its farm, `check_attachment` must
    accept it, too.
    """
    in_farm = archive.used()
    used = in_farm or archive.left()
    with suppress(FarmError, OSError):  # Another release wrote `used`, or the fault is not in the table.
        text = farm_toml.read_text(errors="replace")
        if used is not None and with_own("", text) != with_own("", used.farm_toml):
            now = reader.parse(used.farm_toml, farm_toml)
            try:
                edited = reader.parse(with_own(files.farm_toml, text), farm_toml)
                if in_farm is not None:
                    check_attachment(edited, now)
                check_node_table(edited, now)
            except (ConfigError, Refused):
                return used.farm_toml
    return None


def check_members(before: FarmConfig, after: FarmConfig) -> None:
    """Refused if the change removes so many voters that the remaining voters are not a majority of the present ones."""
    stay = {member.id for member in after.members}
    gone = [member.name for member in before.members if member.id in before.voters - stay]
    if gone and not has_majority(before.voters, stay):
        refuse_renumbered(gone, after, "the others are not a majority", "change fewer than half of the voters")
        cause = f"without {listed(gone)} too few voters are left: a majority of them must agree to the change"
        step = (
            "Remove running servers one at a time, with `farmctl remove`. "
            "For servers that are gone for good or never existed, add --alone to `farmctl apply` or `remove`"
        )
        raise Refused("this change", cause, step)


def check_nobody_dropped(before: FarmConfig, edited: FarmConfig) -> None:
    """Refused if an edit that nobody has applied lacks a member, or makes a witness of a node.

    A starting farmd cannot tell whether that server runs and has connections.
    """
    stay = {member.id for member in edited.members}
    if gone := [member.name for member in before.members if member.id not in stay]:
        cause = f"it has an edit that nobody has applied. That edit would put {listed(gone)} out of the farm"
        raise Refused(str(edited.path), cause, "`farmctl remove NODE` takes a member out")
    serve = {node.id for node in edited.nodes}
    if idle := [node.name for node in before.nodes if node.id not in serve]:
        cause = f"it has an edit that nobody has applied. That edit would make a witness of {listed(idle)}"
        raise Refused(str(edited.path), cause, "Drain that node, then run `farmctl apply`")


def check_roll(before: FarmConfig, after: FarmConfig, store: ConfigStore) -> None:
    """As `check_members`, for the roll on this disk: the voters of `before` may not be in force yet."""
    stay, text = {member.id for member in after.members}, store.roll()
    if text is not None and (roll := read_roll(text)).since > NO_BALLOT:
        gone = [member.name for member in before.members if member.id in roll.voters - stay]
        # A removed server never gets the new files. If it alone could change the view, they would never be in force.
        if gone and not roll.quorum(stay):
            cause = f"an earlier change of the voters has not ended, so the farm still needs {listed(gone)}"
            raise Refused("this change", cause, "Try again when `farmctl status` shows the voters of farm.toml")


def check_roles(before: FarmConfig, after: FarmConfig) -> None:
    """Refused if several servers get another role: their engines would restart together, and might be a majority."""
    roles = {member.name: member.role for member in before.members}
    changed = [member.name for member in after.members if roles.get(member.name, member.role) is not member.role]
    if len(changed) > 1:
        cause = f"{listed(changed)} would leave the farm at the same moment, to come back in another role"
        step = "Change one role at a time, each with its own `farmctl apply`. Begin with a witness that becomes a node"
        raise Refused("this change", cause, step)


def check_numbers(before: FarmConfig, after: FarmConfig) -> None:
    """Refused if a member takes over another member's number: during the change, two servers would have it."""
    names = {member.id: member.name for member in before.members}
    for member in after.members:
        if member.name in names.values() and (owner := names.get(member.id, member.name)) != member.name:
            cause = f"{member.name} would get the number {member.id}, which {owner} has now"
            raise Refused("this change", cause, "Write the old numbers again: they need not match the names")


def check_key(config: FarmConfig, new: ClusterFiles, known: Iterable[ClusterFiles | None]) -> None:
    """Refused if the farm.key of `new` is compatible with none in `known`: servers change keys at different times."""
    ring, *rings = (KeyRing.parse(files.keys[FARM_KEY], config.key_file) for files in (new, *known) if files)
    if len(config.members) > 1 and not any(map(ring.speaks_with, rings)):
        cause = "the servers use another key now. They would lose contact during the change, and reset connections"
        raise Refused(str(config.key_file), cause, KEY_BACK)


async def check_agreed(before: FarmConfig, after: FarmConfig, agreed: Collection[NodeId], heard: HeardNodes) -> None:
    """Refused if the change needs more servers than those that agreed, though these are a majority."""
    there = set(await heard())
    _check_voters(before, after, agreed, there)
    if not (again := needing_new_engine(before, after)):
        return
    refuse_dark_restart(before, again, there | {before.me.id} if there else agreed)
    # An old engine without its farmd would keep the old configuration in force, and the new engines out of the farm.
    mute = there - set(agreed)
    if names := [member.name for member in after.members if member.id in mute]:
        cause = f"it needs new engines, but on {listed(names)} the engine runs and farmd does not answer"
        raise Refused("this change", cause, "Start farmd there, or switch that server off. Then apply the change again")


def _check_voters(before: FarmConfig, after: FarmConfig, agreed: Collection[NodeId], heard: Collection[NodeId]) -> None:
    """Refused if the servers that answer are not a majority of the new voters: they could not take the change back."""
    if has_majority(after.voters, agreed):
        return
    known = {member.id for member in before.members}
    if new := [member.name for member in after.members if member.id in after.voters - known]:
        cause = f"with {listed(new)}, the servers that answer now are not a majority of the {len(after.voters)} voters"
        step = (
            "Take the new [[member]] tables out of farm.toml, and add each server with `farmctl invite`. "
            "If you set the new servers up by hand, add --alone"
        )
        raise Refused("this change", cause, step)
    there = {*agreed, *heard}  # A farmd may be restarting after the last change.
    if not has_majority(after.voters, there):
        away = listed([member.name for member in after.members if member.id in after.voters - there])
        cause = f"without {away}, the servers that answer now are not a majority of the new voters"
        raise Refused("this change", cause, f"Bring {away} back first, or name other `voters` in farm.toml")


async def _withdraw(socket: Path, on_event: Callable[[Message], None]) -> ConfigId | None:
    """Have the engine forget its unused tables, which are about to be rewritten. Returns the configuration it uses."""
    try:
        link = await Line.connect(socket, "the membership engine")
        if link is None:
            return None
        listener = asyncio.create_task(link.listen(on_event))
        try:
            return ConfigId((await link.ask("withdraw"))["file"]) or None
        finally:
            link.close()
            await listener
    except (FarmError, KeyError):
        return None  # The engine hangs or does not understand us; the supervisor replaces it.


HeardNodes = Callable[[], Awaitable[Mapping[NodeId, ConfigId | None]]]
"""Returns the members whose heartbeats come, each with the configuration that it has loaded last, if that is known."""


async def check_reached(
    config: FarmConfig, asked: Collection[Member], agreed: Collection[NodeId], heard: HeardNodes
) -> None:
    """Refused unless a majority of the voters has agreed. If enough of them run, `--alone` would be bad advice."""
    if has_majority(config.voters, agreed):
        return
    there = {*agreed, *(await heard())}
    mute = [one for one in asked if one.id in there - set(agreed)]
    if has_majority(config.voters, {*agreed, *(one.id for one in mute)}):
        raise only_heard("the configuration", [one.name for one in mute])
    if has_majority(config.voters, there):
        unasked = listed([one.name for one in config.members if one.id in config.voters and one not in asked])
        away = listed([one.name for one in asked if one.id in config.voters - there])
        cause = (
            f"without {away}, no majority of the voters can agree: "
            f"a server that is removed or gets another number ({unasked}) has no vote in that"
        )
        raise Refused("this change", cause, f"Bring {away} back first. `farmctl replace NODE` replaces a lost server")
    check_majority(config.voters, agreed)
