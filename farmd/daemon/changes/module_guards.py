# SPDX-License-Identifier: Apache-2.0
"""Guards the data of the modules that a revision would drop, or begin to mirror. It asks the nodes that have them.

Planned work such as `farmctl module remove` makes these checks in its own plan, before it stops anything.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import quote, urlencode

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.applications import JOBS_MODULE_NOT_REMOVED
from farmd.base.findings.catalogue.changes import CHANGE_DROPS_RUNNING_MIRROR, CHANGE_ENDS_MIRROR
from farmd.base.findings.catalogue.footprint import CONTAINER_DATA_OUTSIDE, CONTAINER_RESTARTS_ITSELF
from farmd.base.findings.catalogue.operations import PEER_MAY_BE_NEWER
from farmd.base.net.codec import to_json
from farmd.client import Answer
from farmd.config.module.declared_data import is_disposable
from farmd.config.module.values import ModuleConfig
from farmd.daemon.changes.initial_data import MirrorContent, check_content
from farmd.daemon.changes.plans import RevisionDraft
from farmd.host.containers import ContainerOwner
from farmd.model.plans import DATA_SET_ASIDE, ChangePlan, Needs, PlanStep, Risk
from farmd.modules.kinds.choosing import workload_of

_EXAMINE_S = 40.0
"""The node weighs its data and the standby's, and asks its database."""

CallNode = Callable[..., Awaitable[Answer[Any]]]
"""`ClusterNodes.call`."""


async def refuse_unsafe_removals(draft: RevisionDraft, call: CallNode) -> None:
    """Raise Refused if `draft` splits an application, or ends a mirror that is in use or whose newest data are away."""
    remaining = {module.name: module for module in draft.after.modules}
    for module in draft.before.modules:
        successor = remaining.get(module.name)
        if successor is None and module.application and module.application.name in remaining:
            raise JOBS_MODULE_NOT_REMOVED.error(module=module.name, application=module.application.name)
        if module.pair is None or draft.basis.confirm_s:  # See `RemovedMirrors` for a mirror that is taken back.
            continue
        if successor is None:
            await _refuse_unless_at_rest(module.name, module.pair.nodes, call)
        elif successor.pair is None:
            raise CHANGE_ENDS_MIRROR.error(module=module.name)


async def refuse_unmirrored_containers(draft: RevisionDraft, contents: Sequence[MirrorContent], call: CallNode) -> None:
    """Raise Refused if a container of a new mirror in `draft` keeps data outside it, or has a restart policy.

    Asks the node whose data the mirror begins with, or both if `contents` do not name it.
    """
    firsts = {content.module: [content.node] for content in contents}
    for module in draft.after.modules:
        if module.pair is None or module.name not in draft.new_mirrors:
            continue
        if not (workload_of(module).runs_own_units and module.units):
            continue
        owner = to_json(ContainerOwner.of_module(module))
        for node in firsts.get(module.name, module.pair.nodes):
            try:
                await call(node, "POST", "/v1/container-data", owner, within_s=_EXAMINE_S)
            except FarmError as error:  # A node that cannot say reports that when it runs the module.
                if CONTAINER_DATA_OUTSIDE.matches(error) or CONTAINER_RESTARTS_ITSELF.matches(error):
                    raise


async def with_first_data(
    plan: ChangePlan, draft: RevisionDraft, contents: Sequence[MirrorContent], call: CallNode
) -> ChangePlan:
    """Return `plan` with what it means that each new mirror begins with the files that `contents` name.

    Raises FarmError if such a mirror could not start, or its database would lose commits.
    """
    modules = {module.name: module for module in draft.after.modules}
    steps, risks = list(plan.steps), list(plan.risks)
    for content in contents:
        check_content(draft.after, [member.id for member in draft.after.members], content)
        if content.module not in draft.new_mirrors:
            continue
        standby, examination = await _examine(modules[content.module], content.node, call)
        text = f"{content.module} begins with the data on {content.node}. {examination['note']}"
        steps.append(PlanStep("first-data", text, content.node))
        if examination["loses"]:
            text = f"The data of {content.module} on {standby} are set aside, although {examination['loses']}"
            risks.append(Risk(DATA_SET_ASIDE, text, Needs.CODE))
    return replace(plan, steps=tuple(steps), risks=tuple(risks), ident="")


async def _examine(module: ModuleConfig, first: str, call: CallNode) -> tuple[str, Mapping[str, str]]:
    """Return the standby of the new mirror `module`, and what the node `first` says of the data on both."""
    assert module.pair is not None
    standby = next(node for node in module.pair.nodes if node != first)
    body = {"directories": "\n".join(module.pair.directories), "with": standby, "mirror_port": module.pair.port}
    query = urlencode({"service": () if is_disposable(module) else module.services}, doseq=True)
    return standby, (await call(first, "POST", f"/v1/mirror-plan?{query}", body, within_s=_EXAMINE_S)).data


async def _refuse_unless_at_rest(module: str, pair: Sequence[str], call: CallNode) -> None:
    """Raise Refused unless both nodes of `pair` have stopped `module`, and know which of their replicas is newer."""
    name = quote(module, safe="")

    async def ask(node: str, path: str) -> Mapping[str, Any]:
        try:
            data: Mapping[str, Any] = (await call(node, "GET", path)).data
        except FarmError:
            return {}
        return data

    paths = (f"/v1/modules/{name}", f"/v1/mirrors/{name}")
    answers = await asyncio.gather(*(ask(node, path) for path in paths for node in pair))
    states, replicas = answers[:2], answers[2:]
    is_connected = any(replica.get("peer", {}).get("connected") for replica in replicas)
    has_primary = any(replica.get("role") == "primary" for replica in replicas)
    for replica, peer in zip(replicas, reversed(pair), strict=True):
        if replica.get("generation", "0") != "0" and not (is_connected or has_primary):
            raise PEER_MAY_BE_NEWER.error(module=module, peer=peer)
    if running := [node for node, state in zip(pair, states, strict=True) if state.get("state") != "STOP"]:
        raise CHANGE_DROPS_RUNNING_MIRROR.error(module=module, running=running)
