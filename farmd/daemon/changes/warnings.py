# SPDX-License-Identifier: Apache-2.0
"""Warnings about the effects of a configuration change that its diff does not show."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from farmd.base.findings.catalogue.changes import (
    DELIVERY_NEEDS_BALANCER,
    DELIVERY_NEEDS_FLOODING,
    DRAIN_DEADLINE_SHORTER,
    NEW_MIRROR_RESTARTS,
    NEW_PORT_MAY_STOP_FARM,
    NEW_PORT_MAY_WAIT,
    NEW_VIP_NEEDS_ROUTER,
    NODE_TABLE_APPLIED,
    NODE_TABLE_NOT_IN_FORCE,
    NODES_LEAVE,
    NODES_REJOIN,
    OLD_STORE_NEEDED,
    SERVICE_DROPPED,
    SERVING_ENDS,
    UNDO_DROPS_RELOADS,
    UNDO_KEEPS_MEMBERS,
    WEIGHTS_REPLACED,
)
from farmd.base.findings.catalogue.members import ONE_VOTER
from farmd.base.findings.catalogue.timing import TIMING_SHORTER
from farmd.base.findings.finding import Finding
from farmd.cluster.engine.settings.engine_config import has_tiebreaker
from farmd.cluster.engine.settings.fingerprint import needing_new_engine
from farmd.config.farm.values import Delivery, FarmConfig, dropped_services
from farmd.control.joining import founding
from farmd.control.revisions.files import ClusterFiles
from farmd.daemon.policy.voters import too_few_votes
from farmd.model.cluster.view import View


def paragraphs(findings: Iterable[Finding]) -> str:
    """Format `findings` for the end of a text: an empty line before each warning, and its remedy on a new line."""
    return "".join("\n\n" + "\n".join(filter(None, (finding.text, finding.remedy))) for finding in findings)


def warnings(before: FarmConfig, after: FarmConfig) -> Iterator[Finding]:
    """Yield the warnings about a change from `before` to `after`, for `farmctl apply` and `reload`."""
    yield from delivery_warnings(before, after)
    yield from services_warnings(before, after)
    mirrored = {module.name for module in before.modules if module.pair}
    for module in after.modules:
        if module.pair and module.name not in mirrored:
            yield NEW_MIRROR_RESTARTS(module=module.name, nodes=module.pair.nodes)
    restarting = needing_new_engine(before, after)
    if after.port != before.port:
        yield (NEW_PORT_MAY_STOP_FARM if restarting else NEW_PORT_MAY_WAIT)(port=after.port)
    if has_tiebreaker(before) and after.tiebreaker != before.tiebreaker:
        yield OLD_STORE_NEEDED()
    if (
        (vote_warning := too_few_votes(after))
        and ONE_VOTER.matches(vote_warning)
        and vote_warning != too_few_votes(before)
    ):
        yield vote_warning.variant(text=f"Warning: {vote_warning.kind.text}")
    if restarting:
        yield NODES_REJOIN(nodes=restarting)
    if after.timing.longest_pause_ns < before.timing.longest_pause_ns:
        yield TIMING_SHORTER(kept_ms=after.timing.longest_pause_ns // 1_000_000)
    if after.filters and after.drain_deadline_s < before.drain_deadline_s:
        yield DRAIN_DEADLINE_SHORTER(deadline_s=after.drain_deadline_s)
    added = [vip for vip in after.vips if vip not in before.vips and after.filters]
    networks = founding.own_networks()
    if off_link := [vip for vip in added if not any(vip in network for network in networks)]:
        yield NEW_VIP_NEEDS_ROUTER(vips=off_link)
    remaining = {member.id for member in after.members}
    if gone := [
        member.name for member in before.members if member.id not in remaining and member.name not in restarting
    ]:
        yield NODES_LEAVE(nodes=gone)
    if ended := dropped_services(before, after):
        yield SERVING_ENDS(ended=ended)


def weights_warnings(now: FarmConfig, after: FarmConfig, view: View | None) -> Iterator[Finding]:
    """Yield a warning if `after` would replace weights that were set by command, and so are only in `view`.

    `now` is the configuration that `view` uses.
    """
    if view is None:
        return
    wanted = {group.name: after.weights[group.index] for group in after.groups}
    commands = []
    for group in (candidate for candidate in now.groups if candidate.name not in now.single):
        for node in now.nodes:
            written, weight = now.weights[group.index].get(node.id, 0), view.weights[group.index][node.id]
            if written not in (weight, wanted.get(group.name, {}).get(node.id)):
                commands.append(f"  farmctl node weight {node.name} {weight} --group {group.name}")
    if commands:
        yield WEIGHTS_REPLACED(commands="\n".join(commands))


def node_warnings(now: FarmConfig, after: FarmConfig, *, is_applied: bool) -> Iterator[Finding]:
    """Yield a warning if `after` changes `interfaces`, `api_socket` or `state_dir` of the running configuration `now`.

    These keys are in `[node]`, which the diff of the shared files omits. `is_applied` says that a new revision restarts
    farmd, which puts the edit in force. A new name shows in its `[[member]]`, and `check_attachment` refuses the other
    keys.
    """
    keys = [key for key in ("interfaces", "api_socket", "state_dir") if getattr(now, key) != getattr(after, key)]
    if keys:
        yield (NODE_TABLE_APPLIED if is_applied else NODE_TABLE_NOT_IN_FORCE)(me=now.me.name, keys=keys)


def undo_warnings(applied: ClusterFiles, basis: ClusterFiles, new: ClusterFiles) -> Iterator[Finding]:
    """Yield warnings if the timed undo of a change to the files `new` would not restore the present files exactly.

    `applied` are the files of the newest revision, and `basis` the present ones, which include later reloads. An undo
    keeps changes of the nodes, and drops those reloads.
    """
    if new.undone_to(applied).farm_toml != applied.farm_toml:
        yield UNDO_KEEPS_MEMBERS()
    if basis != applied:
        yield UNDO_DROPS_RELOADS()


def services_warnings(before: FarmConfig, after: FarmConfig) -> Iterator[Finding]:
    """Yield a warning for each systemd unit that a module has in `before` and loses in `after`."""
    new_services = {module.name: module.services for module in after.modules}
    for module in (candidate for candidate in before.modules if candidate.name in new_services):
        for unit in (service for service in module.services if service not in new_services[module.name]):
            yield SERVICE_DROPPED(unit=unit, module=module.name)


def delivery_warnings(before: FarmConfig, after: FarmConfig) -> Iterator[Finding]:
    """Yield a warning if `after` changes to a forwarding mode that needs a flooding switch or a load balancer."""
    if after.delivery in (before.delivery, Delivery.DIRECTED):
        return
    if after.delivery is Delivery.EXTERNAL:
        yield DELIVERY_NEEDS_BALANCER()
    else:
        yield DELIVERY_NEEDS_FLOODING(delivery=after.delivery)
