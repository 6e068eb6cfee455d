# SPDX-License-Identifier: Apache-2.0
"""What a change of the configuration does beyond its text."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from farmd.cluster.engine.settings.engine_config import has_third_vote
from farmd.cluster.engine.settings.fingerprint import needing_new_engine
from farmd.config.farm.values import Delivery, FarmConfig, given_up
from farmd.daemon.policy.voters import too_few_votes
from farmd.findings.catalogue.members import ONE_VOTER
from farmd.joining import founding
from farmd.model.view import View
from farmd.revisions.files import MEMBERS_STAY, ClusterFiles


class ChangeWarning(NamedTuple):
    """One consequence of a change."""

    text: str
    advice: str = ""
    """For people who use farmctl."""


def paragraphs(found: Iterable[ChangeWarning]) -> str:
    """For the end of a text: each warning begins with an empty line."""
    return "".join("\n\n" + "\n".join(filter(None, one)) for one in found)


def warnings(before: FarmConfig, after: FarmConfig) -> Iterator[ChangeWarning]:
    """The warnings that `farmctl diff`, `apply` and `reload` share."""
    yield from delivery_warnings(before, after)
    yield from services_warnings(before, after)
    if after.port != before.port:
        fate = "the farm may stop serving" if needing_new_engine(before, after) else "this change waits"
        yield ChangeWarning(f"If a firewall blocks UDP port {after.port} between the servers, {fate}")
    if has_third_vote(before) and after.third_vote != before.third_vote:
        yield ChangeWarning(
            "Keep the old store running until this change is in force. That needs both servers in the farm"
        )
    if (few := too_few_votes(after)) and ONE_VOTER.matches(few) and few != too_few_votes(before):
        yield ChangeWarning(f"Warning: {few.text}", few.remedy)
    if again := needing_new_engine(before, after):
        names = ", ".join(again)
        yield ChangeWarning(f"These nodes leave the farm and join again, so their connections are reset: {names}")
    if after.filters and after.drain_deadline_s < before.drain_deadline_s:
        yield ChangeWarning(
            f"Warning: every node resets the connections of moved clients {after.drain_deadline_s:g} s after "
            "its last move. That move may be past already, so connections may be reset within seconds",
            "`farmctl status` shows how many connections of moved clients each node still serves",
        )
    added = [vip for vip in after.vips if vip not in before.vips and after.filters]
    if far := [str(vip) for vip in added if not founding.is_beside(vip)]:
        yield ChangeWarning(f"This server is in no network with {', '.join(far)}: clients need a router to reach it")
    stay = {member.id for member in after.members}
    if gone := [member.name for member in before.members if member.id not in stay and member.name not in again]:
        yield ChangeWarning(
            f"These nodes leave the farm at once, so their connections are reset: {', '.join(gone)}",
            "`farmctl remove NODE` lets the connections end first",
        )
    if ended := given_up(before, after):
        yield ChangeWarning(f"Nobody will serve this any more, and its connections end: {', '.join(ended)}")


def weights_warnings(now: FarmConfig, after: FarmConfig, view: View | None) -> Iterator[ChangeWarning]:
    """Names the weights that only `view` has, and that `after` replaces. `view` uses the configuration `now`."""
    if view is None:
        return
    wanted = {group.name: after.weights[group.index] for group in after.groups}
    commands = []
    for group in (one for one in now.groups if one.name not in now.single):
        for node in now.nodes:
            written, weight = now.weights[group.index].get(node.id, 0), view.weights[group.index][node.id]
            if written not in (weight, wanted.get(group.name, {}).get(node.id)):
                commands.append(f"  farmctl weight {node.name} {weight} --group {group.name}")
    if commands:
        text = "This replaces weights from `farmctl weight`. No undo restores them; these commands do:"
        yield ChangeWarning(text, "\n".join(commands))


def node_warnings(now: FarmConfig, after: FarmConfig, *, is_applied: bool) -> Iterator[ChangeWarning]:
    """Names the edited keys of `[node]`: the diff of the shared files omits that table.

    `is_applied`: a new revision restarts farmd, which puts the edit in force.
    A new name shows in its `[[member]]`, and `check_attachment` refuses the other keys.
    """
    keys = [key for key in ("interfaces", "api_socket", "state_dir") if getattr(now, key) != getattr(after, key)]
    fate = "That comes into force with this change, and no undo takes it back" if is_applied else "That is not in force"
    if keys:
        yield ChangeWarning(
            f"[node] has changed on {now.me.name}: {', '.join(keys)}. {fate}",
            "`farmctl reload` on that server is the command for a change of [node]",
        )


def undo_warnings(applied: ClusterFiles, basis: ClusterFiles, new: ClusterFiles) -> Iterator[ChangeWarning]:
    """Says how the timed undo of `new` differs from `basis`. `applied` are the files of the newest revision."""
    if new.undone_to(applied).farm_toml != applied.farm_toml:
        yield ChangeWarning(MEMBERS_STAY)
    if basis != applied:
        yield ChangeWarning(
            "If nobody confirms this change, farmd also undoes earlier edits that were reloaded, not applied"
        )


def services_warnings(before: FarmConfig, after: FarmConfig) -> Iterator[ChangeWarning]:
    """One for each service that a module loses."""
    kept = {one.name: one.services for one in after.modules}
    for module in (one for one in before.modules if one.name in kept):
        for unit in (one for one in module.services if one not in kept[module.name]):
            yield ChangeWarning(f"farmd stops the service {unit}: module {module.name} no longer names it")


def delivery_warnings(before: FarmConfig, after: FarmConfig) -> Iterator[ChangeWarning]:
    """For a change to a delivery that needs a switch or a balancer."""
    if after.delivery in (before.delivery, Delivery.DIRECTED):
        return
    if after.delivery is Delivery.EXTERNAL:
        yield ChangeWarning(
            'With delivery "external" clients get no answer unless a load balancer brings them to the nodes',
            "`status` cannot tell whether one does. `farmctl apply --confirm 60` takes the change back by itself",
        )
    else:
        yield ChangeWarning(
            f'With delivery "{after.delivery}" clients get no answer unless the switch brings each frame to all nodes',
            "`farmctl apply --confirm 60` takes the change back by itself; "
            "`farmctl doctor --flood-test` tests the switch",
        )
