# SPDX-License-Identifier: Apache-2.0
"""Makes a module of a libvirt guest, and gives a plain guest back at its removal. Neither reboots the guest."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue import libvirt_guests as findings
from farmd.base.findings.catalogue.operations import MODULE_EXISTS
from farmd.base.phrases import counted, in_bytes, listed
from farmd.base.terminal import printable
from farmd.config import libvirt_guests
from farmd.config.app.value_types import is_app_name
from farmd.config.libvirt_guests import AUTOSTART_FILE, DEFINITION_FILE, OFF_FILE
from farmd.config.module.extend import with_data_settings
from farmd.config.module.folder import load_modules
from farmd.config.module.values import guests_on
from farmd.config.toml_text import inline
from farmd.control.operations.apps.modules import change_modules
from farmd.control.operations.apps.plan import module_texts
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.add_plan import GUESSED, propose, set_aside
from farmd.control.operations.module_changes.first_drill import prove_standby
from farmd.control.operations.module_changes.module_add import NewModule, plan_mirror
from farmd.control.operations.module_changes.module_change import (
    module_done,
    refuse_other_edits,
    require_started,
    wait_for_module,
)
from farmd.control.operations.module_changes.module_condition import condition, start_failure
from farmd.control.operations.module_changes.way_back import GiveBack, WayBack
from farmd.control.operations.operator import Operator
from farmd.control.operations.progress import Progress, Steps, slow_call, uninterrupted, wait, warnings_of
from farmd.model.libvirt_needs import GuestObstacle
from farmd.model.plans import ChangePlan, PlanStep
from farmd.modules.apps.translation import module_values
from farmd.modules.libvirt import disks, needs, places, virsh
from farmd.modules.libvirt.definition import GuestDefinition, load_record
from farmd.modules.libvirt.domain_xml import DomainXml, GuestPlace
from farmd.modules.libvirt.memory import SavedMemory
from farmd.modules.libvirt.virsh import Domain

_START_S = 600.0
_UNMOUNT_S = 60.0


def add_guest(cluster: Clients, config: Path, domain: Domain, new: NewModule, operator: Operator) -> Steps[None]:
    """Make a module of this node's guest `domain`. Raises FarmError.

    `new` has the command's options, and `config` is the path of farm.toml. Nothing changes until the operator has
    agreed. After a later failure the guest runs on without farmd, perhaps from its new folder.
    """
    name, standby = _module_name(new, domain), new.wanted.other
    modules = load_modules(config)
    for module in modules:
        if module.name == name or module.libvirt == libvirt_guests.LibvirtSettings(domain.name):
            raise MODULE_EXISTS.error(module=module.name)
    refuse_other_edits(cluster, config, name)
    with _failing_as(domain, "its examination", "Nothing has changed"):
        if not virsh.is_installed() or domain.name not in virsh.domain_names():
            raise findings.NO_SUCH_GUEST.error(domain=printable(domain.name))
        definitions = needs.definitions_of(domain)
        guest = DomainXml(definitions[-1])
        obstacles = [*needs.own_obstacles(definitions), *needs.own_doubts(definitions)]
        _refuse(domain, [*obstacles, *needs.lost_at_boot(definitions), *_state_obstacles(domain, guest)])
        folder = _folder_for(name, guest, new.wanted.directories)
        directories = [str(folder), *filter(None, [guest.tpm_folder])]
        files = disks.plan_files(guest, folder)
        copied_bytes = sum(file.used_bytes for file in files if file.is_copied)
        outputs = places.outputs(domain, definitions, [file.path for file in files])
        scope = places.GuestScope(domain.name, directories, _disposable(new, outputs))
        obstacles = [
            *(_undeclared(place, folder) for place in outputs if scope.loses(place.path)),
            *disks.sharing_obstacles(guest),
            *needs.room_obstacles(str(folder), copied_bytes + guest.memory_bytes),
        ]
        mirror, loses = plan_mirror(cluster, config, standby, operator, list(filter(os.path.isdir, directories)))
        wanted = needs.needs_of(definitions, directories, guests_on(modules, standby))
        new_bytes = guest.memory_bytes + sum(file.used_bytes for file in files)
        answer = cluster.on(standby).client().guest_needs(replace(wanted, new_folder=str(folder), new_bytes=new_bytes))
        obstacles += [
            GuestObstacle(cause=f"{standby}: {lack['cause']}", step=lack["step"]) for lack in answer.data["obstacles"]
        ]
        _refuse(domain, obstacles)
        snapshots = len(list(filter(None, domain.run("snapshot-list", "--name").splitlines())))
    me = cluster.client().modules().node
    keys = {"mode": "mirror", **mirror, "default_primary": me, "directories": directories, "ack": "barrier"}
    keys |= {"local": scope.local} if scope.local else {}
    text = "".join(f"{key} = {inline(value)}\n" for key, value in keys.items())
    text = with_data_settings(f"{text}\n[libvirt]\ndomain = {inline(domain.name)}\n", name, new.ack, new.backup)
    patient_client(cluster).compare_configuration(module_tomls={name: text}, ask_all=True)

    if snapshots:
        warning = f"its {counted(snapshots, 'snapshot')} name the old paths. Revert to none of them afterwards"
        yield from warnings_of("plan", [warning])
    steps = (
        PlanStep("move", f"Save the guest's memory, and bring its files into {folder}", me),
        PlanStep("add-module", f"All nodes get the module {name}, which restores the guest"),
    )
    plan = ChangePlan(f"Add module {name}", steps, (GUESSED, *set_aside(standby, loses)))
    notes = [*_place_notes([*guest.places(), *outputs], scope), *_notes(domain, files, folder)]
    yield from propose(cluster, plan, text, list(map(printable, dict.fromkeys(notes))))
    with uninterrupted():
        yield from _hand_over(cluster, name, text, domain, files, directories)
    yield Progress("in-force", f"module {name} is added: see `farmctl status {name}`", kind="result")
    yield from prove_standby(cluster, name, operator)
    data = cluster.client().module(name).data
    yield module_done(condition(data), data)


def _hand_over(
    cluster: Clients, name: str, text: str, domain: Domain, files: list[disks.GuestFile], directories: Sequence[str]
) -> Steps[None]:
    """Save the guest, bring its `files` into its folder, and have the new module `name` with `text` restore it."""
    folder, me = Path(directories[0]), cluster.client().modules().node
    memory = SavedMemory(domain, folder, me)
    with _failing_as(domain, "the move of its files", "The guest is without farmd. Fix that, and add it again"):
        for directory in map(Path, directories):
            directory.mkdir(0o711, parents=True, exist_ok=True)  # QEMU's user must get through.
        was_running = domain.power().has_process
        try:
            memory.discard()
            if domain.facts().get("Autostart") == "enable":
                (folder / AUTOSTART_FILE).touch()
                domain.run("autostart", "--disable")
            if was_running:
                yield Progress("save", "saving the guest's memory")
                yield from slow_call(partial(memory.save, lambda _: None), "the save of its memory")
            yield Progress("copy", f"bringing its files into {folder}")
            yield from slow_call(partial(disks.bring_in, domain, files), "the copy of its files")
            memory.follow_files({file.path: file.new_path for file in files})
            GuestDefinition(name, domain, folder).publish(always=True)
            yield from change_modules(cluster, {name: text}, data_of=name, data_on=me)
            yield from _await_start(cluster, name)
        except (OSError, FarmError):
            if name in module_texts(cluster):
                yield from change_modules(cluster, {name: ""})
                yield from wait_for_module(cluster, name, is_removed=True, patient=True)
            yield from _run_plain(domain, folder, me, boots=was_running)
            yield Progress("back", f"{printable(domain.name)} is a plain guest again", kind="remark")
            raise


def _await_start(cluster: Clients, name: str) -> Steps[None]:
    """Wait until the new module `name` serves on this node. Raises FarmError if its start fails."""

    def is_settled() -> bool:
        """Return whether the module serves or has failed."""
        data = cluster.client().module(name).data
        return data["serving"] or bool(start_failure(data)) or data["readiness"] == "Ready"

    def why() -> str:
        return f": {condition(cluster.client().module(name).data)}"

    yield from wait(is_settled, _START_S, what="the guest's start", why=why)
    require_started(cluster.client().module(name).data)


def _check_return(cluster: Clients, name: str, text: str, replica: Mapping[str, Any]) -> None:
    """Raise Refused unless this node has the guest of the module `name`, and can give it back."""
    data, record = cluster.client().module(name).data, load_record(name)
    if data["state"] == "SECOND" or (record is not None and record.is_copy):
        raise findings.GUEST_ELSEWHERE.error(module=name, peer=data["peer"])


def _prepare_return(cluster: Clients, name: str, text: str, is_wanted: bool, until_removed: ExitStack) -> GiveBack:
    """Have the next stop of the module `name` save its guest, and return what runs the guest on."""
    values, answer = module_values(text), cluster.client().module(name)
    domain, folder = Domain(values["libvirt"]["domain"]), Path(values["directories"][0])
    mark = libvirt_guests.move_mark(name)
    with suppress(FileNotFoundError):  # The module is stopped.
        mark.touch()
    until_removed.callback(mark.unlink, missing_ok=True)

    def give_back() -> Steps[str]:
        step = f"The module is removed, and the guest's files are in {folder}. Start it with virsh"
        with _failing_as(domain, "the way back", step):
            if not (yield from wait(lambda: not folder.is_mount(), _UNMOUNT_S, what="the end of the mirror")):
                raise OSError(f"a program still uses {folder}")
            yield from _run_plain(domain, folder, answer.node, boots=False)
            state = "runs on" if domain.power().has_process else "is off"
        return (
            f"{printable(domain.name)} {state} as a plain guest of this node, with its files in {folder}.\n"
            f"{answer.data['peer']} no longer has the guest, and keeps a copy of that folder"
        )

    return give_back


def _run_plain(domain: Domain, folder: Path, me: str, *, boots: bool) -> Steps[None]:
    """Give `domain` its autostart back, and restore it if it is saved. With `boots`, a guest that is off boots."""
    if (folder / AUTOSTART_FILE).exists():
        domain.run("autostart")
        (folder / AUTOSTART_FILE).unlink()
    memory = SavedMemory(domain, folder, me)
    (folder / OFF_FILE).unlink(missing_ok=True)
    if (manifest := memory.fitting_manifest()) and not domain.power().has_process:
        try:
            yield from slow_call(memory.restore_paused, "the restore of its memory")
        except OSError as error:
            yield from warnings_of("back", [printable(f"the guest boots anew: {reason_and_file(error)}")])
            manifest, boots = None, True
    memory.discard()
    if manifest and not manifest.was_paused:
        domain.run("resume")
    elif boots and not domain.power().has_process:
        domain.run("start", timeout_s=None)


def _module_name(new: NewModule, domain: Domain) -> str:
    """Return the name of the module for `domain`. Raises BadRequest if that or an option of `new` does not fit."""
    wanted = new.wanted
    unfit = {"--vip": wanted.vip, "--port": wanted.ports, "--service": wanted.service, "--image": wanted.image}
    unfit |= {"--to": wanted.to, "--host": wanted.hosts, "--access-log": new.access_logs, "--uploads": new.uploads}
    unfit |= {"--set": tuple(new.macros), "--affinity": new.affinity or ""}
    unfit |= {"--replicated": new.replicated, "--allow-from": wanted.allow_from}
    for option in filter(unfit.get, unfit):
        cause = "it is not for a libvirt guest, which has an address of its own"
        raise findings.GUEST_USAGE.error(subject=option, cause=cause, step="Leave it out")
    if not wanted.other:
        raise findings.GUEST_USAGE.error(subject="--with", cause="a guest needs a standby", step="Add --with NODE")
    name = new.name or re.sub("[^a-z0-9]+", "-", domain.name.lower()).strip("-")
    if not is_app_name(name):
        step = "With --name, give it up to 24 small letters, digits and dashes that begin with a letter"
        raise findings.GUEST_USAGE.error(subject=printable(name), cause="a module cannot have this name", step=step)
    return name


def _folder_for(name: str, guest: DomainXml, given: Sequence[str]) -> Path:
    """Return the guest's folder: the `given` one, or one beside its first disk, into which that moves at once."""
    first_disk = Path(os.path.realpath(guest.written_disks()[0].path))
    beside = first_disk.parent if first_disk.parent.name == f"farmd-{name}" else first_disk.with_name(f"farmd-{name}")
    folder = Path(os.path.realpath(given[0])) if given else beside
    is_used = folder.exists() and any(folder.iterdir()) and not (folder / DEFINITION_FILE).exists()
    if len(given) > 1 or (given and is_used):
        cause = "a guest has one folder, which holds nothing else"
        raise findings.GUEST_USAGE.error(subject="--directory", cause=cause, step="Name one that is new or empty")
    return folder


def _state_obstacles(domain: Domain, guest: DomainXml) -> Iterator[GuestObstacle]:
    """Yield what the present state of `domain`, whose definition is `guest`, has against taking it over."""
    facts = domain.facts()
    if facts.get("Persistent") != "yes":
        yield GuestObstacle(cause="it is transient", step="Define it with `virsh define`")
    if facts.get("Managed save") == "yes":
        yield GuestObstacle(cause="libvirt keeps its saved memory", step="Start it")
    if not guest.written_disks():
        yield GuestObstacle(cause="it has no disk to mirror", step="Give it one")


def _refuse(domain: Domain, obstacles: Sequence[GuestObstacle]) -> None:
    """Raise Refused with all `obstacles` to the failover of `domain`, if there are any."""
    if lines := [printable(f"\n- {obstacle['cause']}. {obstacle['step']}") for obstacle in obstacles]:
        raise findings.GUEST_UNFIT.error(domain=printable(domain.name), obstacles="".join(lines))


def _disposable(new: NewModule, outputs: Sequence[GuestPlace]) -> list[str]:
    """Return the paths that `new` declares disposable. Raises BadRequest for one that has none of the `outputs`."""
    for path in new.disposable:
        if not any(places.GuestScope("", [], [path]).declares(place.path) for place in outputs):
            cause = f"the guest writes no output to {printable(path)}, and its disks are always mirrored"
            raise findings.GUEST_USAGE.error(subject="--disposable", cause=cause, step="Leave it out")
    return list(new.disposable)


def _undeclared(place: GuestPlace, folder: Path) -> GuestObstacle:
    step = f"If that may be lost, add --disposable {shlex.quote(place.path)}. Else give it a path in {folder}"
    return GuestObstacle(cause=f"it writes {place.path} ({place.what}), which would not be mirrored", step=step)


def _place_notes(written: Sequence[GuestPlace], scope: places.GuestScope) -> Iterator[str]:
    for place in written:
        fate = "mirrored" if place.is_state or scope.mirrors(place.path) else "disposable, stays on each node"
        yield f"{place.path} ({place.what}): {fate}"


def _notes(domain: Domain, files: Sequence[disks.GuestFile], folder: Path) -> Iterator[str]:
    copied = [file for file in files if file.is_copied]
    if moved := [file.path for file in files if file.is_brought and file not in copied]:
        yield f"farmd moves {listed(moved)} into {folder}"
    if copied:
        size = in_bytes(sum(file.used_bytes for file in copied))
        yield f"farmd copies {listed([file.path for file in copied])} into {folder} ({size}). The originals stay"
    yield f"{domain.name} pauses meanwhile if it runs, and else boots. From now on farmd starts it, and not autostart"


@contextmanager
def _failing_as(domain: Domain, doing: str, step: str) -> Iterator[None]:
    """Raise an OSError of the block as a FarmError which says that `doing` has failed, and names the next `step`."""
    try:
        yield
    except OSError as error:
        cause = printable(reason_and_file(error))
        raise findings.GUEST_FAILED.error(domain=printable(domain.name), doing=doing, cause=cause, step=step) from error


WAY_BACK = WayBack("the guest back to libvirt", _check_return, _prepare_return)
