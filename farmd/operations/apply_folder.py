# SPDX-License-Identifier: Apache-2.0
"""Brings a cluster to what a folder says: settings, modules, first primaries and the first publication."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from farmd.base.envelope import envelope
from farmd.base.errors import FarmError, Refused
from farmd.base.phrases import listed
from farmd.config.module.values import PairConfig
from farmd.findings.catalogue.cluster_folder import FIRST_PRIMARY_LOSES_DATA, FOLDER_NOT_UNDONE
from farmd.findings.catalogue.module_commands import MIRROR_PORT_CLOSED
from farmd.findings.catalogue.operations import MODULE_DID_NOT_START
from farmd.model.answers import PlanData
from farmd.model.module_options import ReadyOptions
from farmd.operations import change
from farmd.operations.clients import Clients
from farmd.operations.cluster_folder import InForce, StagedFolder, changed_modules, stage_folder
from farmd.operations.module_change import require_started, wait_for_module
from farmd.operations.module_condition import condition
from farmd.operations.module_remove import remove_module
from farmd.operations.operator import Operator
from farmd.operations.progress import Progress, Steps, is_restarting, retry, wait, warnings_of
from farmd.operations.sync import sync

T = TypeVar("T")

_ANSWER_S = 30.0
_PRIMARY_S = 180.0
_AGAIN_S = 0.3


@dataclass(frozen=True, slots=True)
class FolderOrder:
    """The options for applying a cluster folder. `accept` is for the first publication."""

    folder: Path
    is_dry_run: bool = False
    prunes: bool = False
    accept: Sequence[str] = ()
    confirm_s: int = 0
    alone: bool = False


def apply_folder(cluster: Clients, farm_toml: Path, order: FolderOrder, operator: Operator) -> Steps[None]:
    """Check the folder that `order` names on all nodes, then make the cluster's configuration match it.

    Yields the progress. A dry run only shows the difference. `farm_toml` is the path of this node's file, and
    `operator` is asked before ports are opened or modules removed.
    """
    yield from _FolderRun(cluster.patient(_ANSWER_S), farm_toml, order, operator).run()


class _FolderRun:
    """One run of applying a folder to the cluster."""

    def __init__(self, cluster: Clients, farm_toml: Path, order: FolderOrder, operator: Operator) -> None:
        self._cluster = cluster
        self._farm_toml = farm_toml
        self._order = order
        self._operator = operator
        self._differences: list[str] = []
        self._revision = 0
        self._in_force = "the folder is in force"

    def run(self) -> Steps[None]:
        """Preview and commit the folder's files, prune modules if asked to, and publish new shared paths."""
        order = self._order
        with self._staged() as (now, staged):
            lacking, has_more = staged.lacking, bool(staged.later)
            removes = bool(order.prunes and lacking)
            if order.confirm_s and (removes or has_more):
                raise FOLDER_NOT_UNDONE.error(modules=lacking if removes else staged.later)
            yield from self._preview(now, staged)
            if not (order.is_dry_run or removes):
                yield from self._commit(now, staged)
        if removes and not order.is_dry_run:
            yield from self._remove(now, lacking)
            has_more = True
        while has_more and not order.is_dry_run:
            with self._staged() as (now, staged):
                yield from self._preview(now, staged, is_shown=not removes)
                yield from self._commit(now, staged)
                has_more, removes = bool(staged.later), False
        yield from self._publish(staged)
        if lacking and not order.prunes:
            text = f"the folder lacks {listed(lacking)}, which the cluster keeps. To remove modules, add --prune"
            yield Progress("kept", text, values={"modules": lacking}, kind="remark")
        yield self._result([] if order.prunes else lacking)

    @contextmanager
    def _staged(self) -> Iterator[tuple[InForce, StagedFolder]]:
        """Yield the cluster's current files, and the folder's files staged in a temporary directory."""
        now = self._retry(partial(InForce.read, self._cluster, self._farm_toml))
        self._revision = now.revision
        with tempfile.TemporaryDirectory(prefix="farmctl-") as staging:
            yield now, stage_folder(self._order.folder, now, Path(staging), self._plan, prunes=self._order.prunes)

    def _plan(self, node: str | None, template: str, wanted: ReadyOptions) -> PlanData:
        """Ask `node` (None: this node) to plan a module from `template` with the options `wanted`."""
        return self._with_open_ports(lambda: self._cluster.on(node).client().plan_module(template, wanted).data)

    def _with_open_ports(self, call: Callable[[], T]) -> T:
        """Return the result of `call`. If a mirror's port is closed, offer to open it, and call again."""
        try:
            return self._retry(call)
        except Refused as error:
            if self._order.is_dry_run or not MIRROR_PORT_CLOSED.matches(error):
                raise
            self._operator.offer_mirror_port(error.values["nodes"], error.values["mirror_port"])
        return call()

    # -- before anything changes ------------------------------------------------------------------------------------

    def _preview(self, now: InForce, staged: StagedFolder, *, is_shown: bool = True) -> Steps[None]:
        """Have all nodes check the `staged` files, and yield their difference from the files in force, `now`.

        The difference includes what applying it disturbs. Without `is_shown` the files are only checked.
        """
        parts = []
        if staged.files != now.files:
            compare = partial(
                change.patient_client(self._cluster).compare_configuration, **_change_arguments(now, staged)
            )
            notes = [self._examine_mirror(name, pair) for name, pair in _new_mirrors(now, staged).items()]
            parts = [compare(ask_all=not self._order.alone).data["difference"], *notes]
        if staged.later and self._order.is_dry_run:
            parts.append(f"Then farmd plans and adds {listed(staged.later)}, which this dry run cannot check")
        if is_shown and (difference := "\n\n".join(filter(None, parts))):
            yield from warnings_of("files", staged.remarks)
            yield self._record_difference(difference)

    def _examine_mirror(self, name: str, pair: PairConfig) -> str:
        """Return a note on what starting the new mirror `name` does to both nodes.

        Raises Refused if the wrong node's data might win.
        """
        first, standby = pair.nodes
        client = self._cluster.on(first).client()
        examination = self._with_open_ports(lambda: client.examine_mirror(pair.directories, standby, pair.port).data)
        if examination["loses"]:
            raise FIRST_PRIMARY_LOSES_DATA.error(module=name, first=first, cause=examination["loses"])
        note = f"{first} becomes the first primary of {name}. {examination['note']}"
        if pair.backup:
            note += f". It makes no backup until its data are in place and you run `farmctl recover --restored {name}`"
        return note

    def _record_difference(self, difference: str) -> Progress:
        """Record `difference` for the final result, and return it as a step of progress."""
        self._differences.append(difference)
        return Progress("difference", difference, kind="result")

    # -- the changes ------------------------------------------------------------------------------------------------

    def _remove(self, now: InForce, names: Sequence[str]) -> Steps[None]:
        """Remove the modules `names` from the cluster: proxies first, and mirror modules last."""
        modules = [module for module in now.config.modules if module.name in names]
        # A proxy must go before its application, and that before its database.
        for module in sorted(modules, key=lambda module: (not module.proxy, bool(module.pair))):
            is_elsewhere = module.pair is not None and now.config.me.name not in module.pair.nodes
            module_node = self._cluster.on(module.pair.nodes[0] if module.pair and is_elsewhere else None)
            yield from _as_progress(remove_module(module_node, self._farm_toml, module.name, self._operator))

    def _commit(self, now: InForce, staged: StagedFolder) -> Steps[None]:
        """Commit the staged files as the next revision, if they differ, and wait until the changed modules start."""
        if staged.files == now.files:
            return
        changed = [
            module for module in staged.config.modules if module.name in changed_modules(now.files, staged.files)
        ]
        firsts = {name: pair.nodes[0] for name, pair in _new_mirrors(now, staged).items()}
        for module in changed:
            self._operator.offer_module_ports(staged.config.path, module.name)
        options = {"confirm_s": self._order.confirm_s, "alone": self._order.alone, "first_primaries": firsts}
        for step in change.apply(self._cluster, shows_difference=False, **_change_arguments(now, staged), **options):
            self._revision = step.values.get("revision", self._revision)
            if step.step != "in-force":
                yield _without_result(step)
            elif self._order.confirm_s:
                self._in_force = step.text  # It says how long is left.
        for name, first in firsts.items():
            yield from self._await_primary(name, first)
        for module in (module for module in changed if module.pair is None and now.config.me in now.config.nodes):
            if data := (yield from wait_for_module(self._cluster, module.name, is_removed=False, patient=True)):
                require_started(data)

    def _await_primary(self, name: str, first: str) -> Steps[None]:
        """Wait until the new mirror module `name` serves on the node `first`. Raises FarmError on a timeout."""
        state = f"{first} does not answer"

        def serves() -> bool:
            """Return whether the module serves on its first primary, and remember its state for messages."""
            nonlocal state
            with suppress(FarmError):  # Its farmd restarts for the change.
                module = self._cluster.on(first).client().module(name).data
                state = condition(module)
                return module["serving"]
            return False

        if not (yield from wait(serves, _PRIMARY_S, what=f"{name} on {first}", why=lambda: f": {state}")):
            raise MODULE_DID_NOT_START.error(module=name, cause=state)
        yield Progress("primary", f"{name} serves on {first}", first)

    def _publish(self, staged: StagedFolder) -> Steps[None]:
        """Publish the shared paths of `staged` that have no version yet. A dry run only names them."""
        config = staged.config
        if not config.shared:
            return
        node = (config.me if config.me in config.nodes else config.nodes[0]).name
        publisher = self._cluster.on(None if node == config.me.name else node)
        wanted = [shared.path for shared in config.shared]
        states: dict[str, Any] = {}

        def knows_all() -> bool:
            """Fetch the states of the shared paths, and return whether the sync agent knows all that are configured."""
            states.update({path["path"]: path for path in publisher.client().sync().data["paths"]})
            return states.keys() >= set(wanted)

        yield from wait(knows_all, 0 if self._order.is_dry_run else _ANSWER_S)
        paths = [path for path in wanted if path not in states or states[path]["state"] == "unpublished"]
        if paths:
            yield self._record_difference(f"{node} publishes the first version of {listed(paths)}")
        if paths and not self._order.is_dry_run:
            yield from _as_progress(sync(publisher, "publish", paths, accept=list(self._order.accept)))

    def _result(self, kept: Sequence[str]) -> Progress:
        """Return the final step, which says whether anything changed. `kept` names modules that were not pruned."""
        is_changed = bool(self._differences)
        if self._order.is_dry_run:
            text = "this is what would change" if is_changed else "nothing would change"
        else:
            text = self._in_force if is_changed else "nothing to change"
        data = {"revision": self._revision, "text": text, "difference": "\n\n".join(self._differences), "later": []}
        answer = envelope("Change", data | {"changed": is_changed, "kept": kept})
        return Progress("done", text, outcome="done", kind="result", answer=answer)

    def _retry(self, call: Callable[[], T]) -> T:
        """Return the result of `call`, retrying while farmd restarts."""
        return retry(call, _ANSWER_S, is_restarting, _AGAIN_S)


def _change_arguments(now: InForce, staged: StagedFolder) -> dict[str, Any]:
    """Return the arguments of `Client.change_configuration` that put the staged files in force."""
    return {"farm_toml": staged.files.farm_toml, "modules": staged.files.encode()["modules"], "based_on": now.revision}


def _new_mirrors(now: InForce, staged: StagedFolder) -> dict[str, PairConfig]:
    """Return the mirror settings of the staged modules that have no mirror in the cluster yet, by module name."""
    mirrored = {module.name for module in now.config.modules if module.pair}
    return {module.name: module.pair for module in staged.config.modules if module.pair and module.name not in mirrored}


def _as_progress(steps: Steps[object]) -> Steps[None]:
    """Yield the `steps` of a nested operation as plain progress, so that they do not end the outer operation."""
    for step in steps:
        yield _without_result(step)


def _without_result(step: Progress) -> Progress:
    """Return `step` as plain progress: without its outcome and answer, and not marked as a result."""
    return replace(step, outcome="", answer=None, kind="progress" if step.kind == "result" else step.kind)
