# SPDX-License-Identifier: Apache-2.0
"""Changes the directories, exclusions, image or standby of a module, on its primary."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from farmd.base.errors import DaemonUnreachable, FarmError
from farmd.base.findings.catalogue.mirror_changes import (
    BAD_MIRROR_CHANGE,
    CHANGE_FAILED,
    STANDBY_MOVE_WITHOUT_FARMD,
)
from farmd.base.findings.catalogue.operations import MIRROR_CHANGE_TIMED_OUT, MODULE_FILE_LATE
from farmd.config.module import store
from farmd.config.module.folder import MODULES, load_any
from farmd.config.module.moved_standby import with_nodes_of
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.source import copy_folder
from farmd.control.operations.change import commit
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.add_plan import set_aside
from farmd.control.operations.module_changes.module_change import (
    is_managed,
    module_done,
    refuse_other_edits,
    require_started,
    wait_for_module,
)
from farmd.control.operations.module_changes.module_condition import condition, has_started
from farmd.control.operations.operator import Operator, plan_with_open_port
from farmd.control.operations.progress import Progress, Steps, is_restarting, retry, wait, wait_until
from farmd.model.mirror_change import MirrorChangePlan
from farmd.model.module_options import MirrorOptions
from farmd.model.plans import ChangePlan, PlanStep, Risk

_PLAN_S = 30.0
_RELOAD_S = _STOP_S = _START_S = 60.0
_CHANGE_S = 600.0
"""The application's checkpoint and its stop may take minutes."""


def change_mirror(cluster: Clients, config: Path, name: str, wanted: MirrorOptions, operator: Operator) -> Steps[None]:
    """Change the mirror of module `name` as `wanted`: edit its files, put them in force, and have this node follow.

    A restart of the application or a new standby needs consent. With nothing `wanted`, it carries out what
    the files say already. Raises FarmError if the change fails or the application does not start.
    """
    refuse_other_edits(cluster, config, name)
    client = cluster.patient(_PLAN_S).client()
    plan = plan_with_open_port(operator, lambda: client.plan_mirror_change(name, wanted)).data
    standby = client.module(name).data["peer"]
    if plan["text"] and not is_managed(config):
        step = f"Edit its module.toml and reload on each node, then run `farmctl module change {name}` here"
        cause = "this cluster was set up by hand, so farmd cannot change the other nodes' files"
        raise BAD_MIRROR_CHANGE.error(option=f"module {name}", cause=cause, remedy=step)
    _refuse_own_directory(wanted)
    leaves = standby if wanted.other not in ("", standby) else ""
    for remark in plan["notes"]:
        yield Progress("plan", remark, kind="remark")
    cluster.agree(lambda: _change_plan(plan, name, wanted.other or standby, leaves))
    if plan["text"]:
        with _kept_from_taking_over(cluster, name, leaves):
            yield from _commit_module_toml(cluster, config, name, plan["text"])
        if leaves:
            operator.offer_module_ports(config, name)
    # farmd may be restarting for the new files. If it stays away, the wait below says so.
    yield from wait(
        lambda: client.order_module(name, "change").data["accepted"], _RELOAD_S, ignores=(DaemonUnreachable,)
    )
    if plan["restarts"]:
        yield Progress("restart", f"{name} restarts")
    what = f"the mirror of {name} to change"
    if not (yield from wait(lambda: not client.mirror_change(name).data["is_running"], _CHANGE_S, what=what)):
        raise MIRROR_CHANGE_TIMED_OUT.error(module=name)
    if plan["restarts"]:
        yield from wait(lambda: _has_started(cluster, name), _START_S, what=f"{name} to start")
    if (now := client.mirror_change(name).data)["is_due"] or now["failure"]:
        raise CHANGE_FAILED.error(module=name, cause=now["failure"] or "farmd has restarted, or the module has moved")
    is_changed = plan["text"] or plan["restarts"]
    text = f"module {name} is changed" if is_changed else f"module {name} is like that already"
    if plan["restarts"] or leaves:
        text += f". `farmctl status --wait` returns when {wanted.other or standby} is in sync"
    yield Progress("in-force", text, values={"module": name}, kind="result")
    data = yield from wait_for_module(cluster, name, is_removed=False, patient=True)
    if data is not None and data["wanted"]:
        require_started(data)
    yield module_done(condition(data) if data else "", data)


def move_standby(cluster: Clients, name: str, leaves: str, comes: str) -> Steps[None]:
    """Put the node `comes` in the place of `leaves`, the standby of module `name`, as `change_mirror` would.

    Nobody is asked, so the caller has checked what `comes` sets aside. It starts from the module.toml in force: an edit
    that nobody has applied must neither come into force this way, nor be in the way. Raises FarmError.
    """
    client = cluster.patient(_PLAN_S).client()
    plan = partial(client.plan_mirror_change, name, MirrorOptions(other=comes))
    planned = retry(plan, _RELOAD_S, is_restarting, 1.0).data["text"]
    now = retry(client.configuration, _RELOAD_S, is_restarting, 1.0).data
    text = with_nodes_of(now["modules"][name], planned)
    with _kept_from_taking_over(cluster, name, leaves):
        yield from commit(cluster, module=name, module_toml=text, based_on=now["revision"]["number"])


def _refuse_own_directory(wanted: MirrorOptions) -> None:
    """Raise FarmError if the current directory is inside a directory that is to be added to the mirror.

    The shell that has started this command would keep the mirror from guarding the directory.
    """
    with suppress(FileNotFoundError):
        for path in (directory for directory in wanted.add if Path.cwd().is_relative_to(Path(directory).resolve())):
            raise BAD_MIRROR_CHANGE.error(option=path, cause="your shell is in it", remedy="Run `cd /` first")


def _change_plan(plan: MirrorChangePlan, name: str, standby: str, leaves: str) -> ChangePlan:
    """Return the plan for the mirror of module `name`. `standby` is the new one; `leaves` the old one, if it moves."""
    steps, risks = [], []
    if leaves:
        steps.append(PlanStep("stop", f"Stop {name} on {leaves}", leaves))
        risks.append(Risk("standby-moves", f"{name} cannot fail over until {standby} has a replica"))
    if plan["text"]:
        steps.append(PlanStep("change-module", f"All nodes get the new module.toml of {name}"))
    steps.append(PlanStep("change-mirror", "The mirror follows the module's files"))
    if plan["restarts"]:
        risks.append(Risk("restarts", f"The application of {name} restarts once"))
    return ChangePlan(f"Change module {name}", tuple(steps), (*risks, *set_aside(standby, plan["loses"])))


@contextmanager
def _kept_from_taking_over(cluster: Clients, name: str, leaves: str) -> Iterator[None]:
    """Stop module `name` on the outgoing standby before the block; start it there again if the block fails.

    `leaves` is that standby's name, or "" if the standby stays. Without the stop: 1. the primary dies while the change
    spreads; 2. the standby takes over, and commits; 3. it ends its mirror.
    """
    standby_client, was_wanted = cluster.on(leaves).client(), False
    try:
        was_wanted = bool(leaves) and standby_client.module(name).data["wanted"]
    except FarmError:
        if cluster.client().mirror(name).data["peer"]["connected"]:
            raise STANDBY_MOVE_WITHOUT_FARMD.error(module=name, leaves=leaves) from None
    try:
        if was_wanted:
            standby_client.order_module(name, "stop")
            wait_until(lambda: standby_client.module(name).data["state"] == "STOP", _STOP_S)
        yield
    except (FarmError, KeyboardInterrupt):
        with suppress(FarmError):
            if was_wanted:
                standby_client.order_module(name, "start")
        raise


def _commit_module_toml(cluster: Clients, config: Path, name: str, text: str) -> Steps[None]:
    folder = config.absolute().parent / MODULES / name
    with store.undone_if_refused(config, name), tempfile.TemporaryDirectory(prefix="farmctl-") as temporary:
        copy_folder(folder, draft := Path(temporary, name))
        (draft / MODULE_FILE).write_text(text)
        with store.named_as(folder, draft):
            store.add(config, draft, {}, name)
        yield from commit(cluster)
    pair = load_any(folder).pair
    assert pair is not None

    def is_loaded() -> bool:
        reported = cluster.client().mirror_change(name).data
        has_peer = not pair.nodes or reported["peer"] in pair.nodes
        loaded = (tuple(reported["directories"]), tuple(reported["exclude"]), reported["image_bytes"])
        return has_peer and loaded == (pair.directories, pair.exclude, pair.image_bytes)

    if not (yield from wait(is_loaded, _RELOAD_S, what="farmd to load the change")):
        raise MODULE_FILE_LATE.error(module=name)


def _has_started(cluster: Clients, name: str) -> bool:
    """Return whether the start of module `name` is over: it serves, has failed, or is not meant to run."""
    data = cluster.client().module(name).data
    return bool(has_started(data) or data["trouble"] or data.get("fails") or not data["wanted"])
