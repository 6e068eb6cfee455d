# SPDX-License-Identifier: Apache-2.0
"""Takes VIPs over from a running keepalived, and gives them back if that fails.

A floating VIP is at its owner's own MAC address, as under keepalived. So clients notice nothing while it stays there:

1. The modules come without VIPs. A check lets them run only on the node where keepalived has the VIP.
2. They get their VIPs. That node now has each VIP twice, and the filter lets its clients in.
3. keepalived stops, the backups first.
4. The modules get their hooks and failback.

farmd runs no commands for farmctl on other nodes. So a module stops keepalived when it starts, and the other way round.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from shutil import copytree
from typing import TYPE_CHECKING

from farmd.base.errors import FarmError
from farmd.base.phrases import listed
from farmd.config.farm import reader
from farmd.config.keepalived.folder import ImportRecord, read_import
from farmd.config.module import store
from farmd.config.module.folder import MODULES
from farmd.config.module.reader import MODULE_FILE
from farmd.config.module.review import review
from farmd.config.module.values import CheckKind, CheckPhase, ModuleAction, ModuleCheck, ModuleConfig
from farmd.config.module.writer import render_module
from farmd.findings.catalogue.keepalived import (
    CANNOT_TAKE_OVER,
    GIVEN_BACK,
    KEEPALIVED_KEEPS_VIP,
    KEEPALIVED_LACKS_VIPS,
    KEEPALIVED_NOT_SWITCHED,
    LINES_ARE_LOST,
    NOT_GIVEN_BACK,
    TAKE_OVER_REVISION_LATE,
    TAKE_OVER_UNSERVED,
)
from farmd.operations.change import commit
from farmd.operations.clients import Clients
from farmd.operations.module_change import is_managed, refuse_other_edits
from farmd.operations.operator import Operator
from farmd.operations.progress import Progress, Steps, done, wait

if TYPE_CHECKING:
    from farmd.model.answers import ModuleData

STOP, START = "systemctl disable --now keepalived", "systemctl enable --now keepalived"
_SWITCH = "keepalived-off"
_HOLDS = "keepalived-has-vip"
_WITHIN_S = 30.0
_WATCH_S = (3.0, 15.0)
"""The least and the most time for which the modules must serve without keepalived."""
_STOP_SCRIPT = """#!/bin/sh
# keepalived removes its routes. They are put back at once, because hooks come only with the last step.
for family in 4 6; do ip -$family route save table all proto 18 >"$SAFEUSERVAR/routes$family"; done
( {command} ) || exit
for family in 4 6; do ip -$family route restore <"$SAFEUSERVAR/routes$family"; done
exit 0
"""


@dataclass(frozen=True, slots=True)
class TakeOverOptions:
    """`folder` is what the import has written. The commands stop and start keepalived on a node."""

    folder: Path
    stop: str = STOP
    start: str = START
    force: bool = False


def take_over(cluster: Clients, config: Path, wanted: TakeOverOptions, operator: Operator) -> Steps[None]:
    """Put the imported modules in keepalived's place. Run again after an interruption, it goes on."""
    record = read_import(wanted.folder)
    modules = [review(wanted.folder / name, lambda _: None) for name in record.modules]
    if record.lost and not wanted.force:
        raise LINES_ARE_LOST.error(places=listed(record.lost[:8]))
    _refuse_unfit(cluster, config, record, modules)
    vips = listed([str(vip) for module in modules for vip in module.vips])
    if not operator.yes:
        operator.agree(f"Take {vips} over, and stop keepalived on {listed(record.nodes)}?")
    work = _TakeOver(cluster, config, wanted, modules, record.nodes)
    try:
        owners = yield from work.forward()
    except (FarmError, KeyboardInterrupt) as error:
        cause = f"{error.subject}: {error.cause}" if isinstance(error, FarmError) else "it was interrupted"
        yield Progress("give-back", f"{cause}. Going back to keepalived")
        try:
            yield from work.back()
        except FarmError as second:
            names = listed([*record.modules, _SWITCH])
            raise NOT_GIVEN_BACK.error(
                cause=cause, second=f"{second.subject}: {second.cause}", modules=names
            ) from error
        if not isinstance(error, FarmError):
            raise
        raise GIVEN_BACK.error(cause=cause, remedy=error.next_step.rstrip(".")) from error
    places = listed([f"{name} is on {node}" for name, node in owners.items()])
    yield done(f"farmd serves {vips}: {places}. keepalived is stopped; its files are as they were")


def _refuse_unfit(cluster: Clients, config: Path, record: ImportRecord, modules: Sequence[ModuleConfig]) -> None:
    if not is_managed(config):
        remedy = "Run it on a node of a cluster that `farmctl init` has made"
        raise CANNOT_TAKE_OVER.error(cause="this server cannot change the files of other nodes", remedy=remedy)
    refuse_other_edits(cluster, config, _SWITCH)
    now = reader.load(config)
    known = {module.name: module for module in now.modules}
    for module in modules:
        is_ours = module.name not in known or any(check.name == _HOLDS for check in known[module.name].checks)
        if not is_ours or not (module.floating and module.vips):
            cause = f"module {module.name} {'has no floating VIP' if is_ours else 'exists already'}"
            raise CANNOT_TAKE_OVER.error(cause=cause, remedy=f"See `farmctl module status`, and {module.file}")
        store.fit(config, module.folder, {})
    for node in now.nodes:
        cluster.on(node.name).client().modules()


class _TakeOver:
    """The steps, and their way back."""

    def __init__(
        self, cluster: Clients, config: Path, wanted: TakeOverOptions, modules: list[ModuleConfig], nodes: list[str]
    ) -> None:
        self._cluster, self._config, self._wanted, self._modules, self._nodes = cluster, config, wanted, modules, nodes
        self._masters: set[str] = set()
        self._has_stopped = self._is_there(_SWITCH)
        """keepalived may be stopped somewhere."""

    def forward(self) -> Steps[dict[str, str]]:
        """Returns each module's owner."""
        if not self._has_stopped:
            yield Progress("follow", "adding the modules on the nodes where keepalived has their VIPs")
            yield from self._apply(
                [replace(_quiet(one, ModuleAction.WAIT), vips=(), rules=()) for one in self._modules]
            )
            yield from self._owners("See that keepalived runs, and that the module's checks pass on its master")
            yield Progress("share", "giving them their VIPs, beside keepalived")
            self._add_switch()
            yield from self._apply([_quiet(one, ModuleAction.NONE) for one in self._modules])
        self._masters = set((yield from self._owners("See `farmctl module status`")).values())
        self._has_stopped = True
        for node in sorted(self._nodes, key=lambda node: node in self._masters):
            yield Progress("stop", f"stopping keepalived on {node}", node)
            yield from self._switch(node, "start")
        yield from self._watch()
        yield Progress("finish", "adding hooks and failback")
        yield from self._apply(self._modules, remove=[_SWITCH], as_written=True)
        return (yield from self._owners("See whether a hook stops the service"))

    def back(self) -> Steps[None]:
        """Start keepalived, masters first. The modules serve until it has the VIPs."""
        if self._has_stopped:
            if not self._is_there(_SWITCH):  # The last step has failed.
                self._add_switch()
                yield from self._apply([_quiet(one, ModuleAction.NONE) for one in self._modules])
                for node in self._nodes:
                    yield from self._switch(node, "start")
            for node in sorted(self._nodes, key=lambda node: node not in self._masters):
                yield from self._switch(node, "stop")
            # keepalived may have no master for the reason for which the modules have no owner.
            if not (yield from wait(self._is_back, _WITHIN_S, what="keepalived to take the VIPs")):
                raise KEEPALIVED_LACKS_VIPS.error()
        yield from self._apply([], remove=[_SWITCH, *(one.name for one in self._modules)])

    def _apply(
        self, modules: Sequence[ModuleConfig], remove: Sequence[str] = (), *, as_written: bool = False
    ) -> Steps[None]:
        for module in modules:
            with tempfile.TemporaryDirectory(prefix="farmctl-") as temporary:
                folder = Path(copytree(module.folder, Path(temporary) / module.name))
                if not as_written:
                    (folder / MODULE_FILE).write_text(render_module(module))
                store.add(self._config, folder)
        for name in filter(self._is_there, remove):
            store.remove(self._config, name)
        yield from commit(self._cluster)
        ours = {_SWITCH, *(one.name for one in self._modules)}
        stored = [one for one in reader.load(self._config).modules if one.name in ours]
        made = self._cluster.client().configuration().data["revision"]["number"]

        def has_it(node: str) -> bool:
            client = self._cluster.on(node).client()
            now = client.configuration().data
            wanted = {one.name: len(one.vips) for one in stored if one.is_on(node)}
            there = {one["name"]: len(one["vips"]) for one in client.modules().data["modules"] if one["name"] in ours}
            return now["revision"]["number"] >= made and now["is_in_force"] and there == wanted

        if not (yield from wait(lambda: all(map(has_it, self._nodes)), _WITHIN_S, what="all nodes to follow")):
            raise TAKE_OVER_REVISION_LATE.error(number=made)

    def _add_switch(self) -> None:
        with tempfile.TemporaryDirectory(prefix="farmctl-") as temporary:
            folder = Path(temporary) / _SWITCH
            (folder / "bin").mkdir(parents=True)
            (folder / MODULE_FILE).write_text('boot = "off"\n')
            (folder / "bin" / "start_both").write_text(_STOP_SCRIPT.format(command=self._wanted.stop))
            (folder / "bin" / "poststop").write_text(f"#!/bin/sh\n{self._wanted.start}\n")
            store.add(self._config, folder)

    def _is_there(self, name: str) -> bool:
        return (self._config.absolute().parent / MODULES / name).is_dir()

    def _switch(self, node: str, verb: str) -> Steps[None]:
        """`start` stops keepalived on `node`, and `stop` starts it, if it was stopped."""
        client, failure = self._cluster.on(node).client(), ""

        def has_accepted() -> bool:
            return bool(client.order_module(_SWITCH, verb))

        def has_ended() -> bool:
            nonlocal failure
            data = client.module(_SWITCH).data
            if verb == "stop":
                return (data["state"], data["readiness"]) == ("STOP", "NotReady")
            if data["restarts"] or data["trouble"]:
                failure = data["decisions"][-1]["cause"] if data["decisions"] else data["trouble"]
            return bool(failure) or (data["state"], data["readiness"]) == ("UP", "Ready")

        if not ((yield from wait(has_accepted, _WITHIN_S)) and (yield from wait(has_ended, _WITHIN_S))) or failure:
            raise KEEPALIVED_NOT_SWITCHED.error(
                node=node, verb="stop" if verb == "start" else "start", cause=failure or "no answer in time"
            )

    def _poll(self, module: ModuleConfig) -> dict[str, ModuleData]:
        nodes = filter(module.is_on, dict.fromkeys([*self._nodes, *module.priorities]))
        return {node: self._cluster.on(node).client().module(module.name).data for node in nodes}

    def _owners(self, step: str) -> Steps[dict[str, str]]:
        """Wait until each module has an owner whose checks have answered."""
        owners: dict[str, str] = {}
        seen: dict[str, ModuleData] = {}

        def has_owner(module: ModuleConfig) -> bool:
            seen.update(self._poll(module))
            owners[module.name] = _owner(seen)
            return bool(owners[module.name])

        for module in self._modules:
            seen.clear()
            if not (yield from wait(lambda: has_owner(module), _WITHIN_S, what=f"an owner of {module.name}")):  # noqa: B023
                raise _unserved(module, seen, step)
        return owners

    def _watch(self) -> Steps[None]:
        """keepalived's last scripts may have stopped a service, and a stop command may have missed keepalived."""
        slowest_s = max((one.interval_s * one.fall for module in self._modules for one in module.checks), default=0)
        until_s = time.monotonic() + min(max(slowest_s + 1, _WATCH_S[0]), _WATCH_S[1])
        yield Progress("watch", "watching the modules' checks")
        yield from wait(lambda: time.monotonic() > until_s, _WATCH_S[1])
        for module in self._modules:
            seen = self._poll(module)
            if not _owner(seen):
                raise _unserved(module, seen, "See whether a notify script stops the service when keepalived ends")
            if node := _holder(seen):
                raise KEEPALIVED_KEEPS_VIP.error(node=node)

    def _is_back(self) -> bool:
        return all(_holder(seen) or not _owner(seen) for seen in map(self._poll, self._modules))


def _quiet(module: ModuleConfig, action: ModuleAction) -> ModuleConfig:
    """`module` without hooks and failback, and with a check for whether keepalived has its VIP here."""
    command = f"ip -o address show to {module.vips[0]} | grep -qv '^1: lo '"
    holds = ModuleCheck(CheckKind.COMMAND, _HOLDS, command, CheckPhase.BEFORE, action, 0.5, 5.0, fall=1)
    return replace(module, hooks=(), failback=False, failback_delay_s=0.0, checks=(*module.checks, holds))


def _owner(seen: Mapping[str, ModuleData]) -> str:
    serving = (node for node, data in seen.items() if data["serving"])
    return next((node for node in serving if all(one["state"] != "init" for one in seen[node]["checks"])), "")


def _holder(seen: Mapping[str, ModuleData]) -> str:
    """The node on which keepalived has the VIP."""
    checks = ((node, check) for node, data in seen.items() for check in data["checks"])
    return next((node for node, one in checks if one["resource"].endswith(f".{_HOLDS}") and one["state"] == "up"), "")


def _unserved(module: ModuleConfig, seen: Mapping[str, ModuleData], step: str) -> FarmError:
    causes = "; ".join(
        f"on {node}, {data['waits_for'] or data['trouble'] or data['state']}" for node, data in seen.items()
    )
    return TAKE_OVER_UNSERVED.error(module=module.name, cause=causes or "the nodes do not answer", remedy=step)
