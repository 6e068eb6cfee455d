# SPDX-License-Identifier: Apache-2.0
"""What a change of the configuration does beyond its text. Each warning begins with an empty line; "" means none."""

from __future__ import annotations

from farmd.cluster.engine.settings.engine_config import has_third_vote
from farmd.cluster.engine.settings.fingerprint import needing_new_engine
from farmd.config.farm.values import Delivery, FarmConfig, given_up
from farmd.daemon.policy.voters import too_few_votes
from farmd.findings.catalogue.members import ONE_VOTER
from farmd.joining import founding
from farmd.model.view import View
from farmd.revisions.files import MEMBERS_STAY, ClusterFiles


def warnings(before: FarmConfig, after: FarmConfig) -> str:
    """The warnings that `farmctl diff`, `apply` and `reload` share."""
    text = delivery_warning(before, after) + services_warning(before, after)
    if after.port != before.port:
        fate = "the farm may stop serving" if needing_new_engine(before, after) else "this change waits"
        text += f"\n\nIf a firewall blocks UDP port {after.port} between the servers, {fate}"
    if has_third_vote(before) and after.third_vote != before.third_vote:
        text += "\n\nKeep the old store running until this change is in force. That needs both servers in the farm"
    if (few := too_few_votes(after)) and ONE_VOTER.matches(few) and few != too_few_votes(before):
        text += f"\n\nWarning: {few.text}\n{few.remedy}"
    if again := needing_new_engine(before, after):
        names = ", ".join(again)
        text += f"\n\nThese nodes leave the farm and join again, so their connections are reset: {names}"
    if after.filters and after.drain_deadline_s < before.drain_deadline_s:
        text += f"\n\nWarning: every node resets the connections of moved clients {after.drain_deadline_s:g} s after "
        text += "its last move. That move may be past already, so connections may be reset within seconds"
        text += "\n`farmctl status` shows how many connections of moved clients each node still serves"
    added = [vip for vip in after.vips if vip not in before.vips and after.filters]
    if far := [str(vip) for vip in added if not founding.is_beside(vip)]:
        text += f"\n\nThis server is in no network with {', '.join(far)}: clients need a router to reach it"
    stay = {member.id for member in after.members}
    if gone := [member.name for member in before.members if member.id not in stay and member.name not in again]:
        text += f"\n\nThese nodes leave the farm at once, so their connections are reset: {', '.join(gone)}"
        text += "\n`farmctl remove NODE` lets the connections end first"
    if ended := given_up(before, after):
        text += f"\n\nNobody will serve this any more, and its connections end: {', '.join(ended)}"
    return text


def weights_warning(now: FarmConfig, after: FarmConfig, view: View | None) -> str:
    """Names the weights that only `view` has, and that `after` replaces. `view` uses the configuration `now`."""
    if view is None:
        return ""
    wanted = {group.name: after.weights[group.index] for group in after.groups}
    orders = ""
    for group in (one for one in now.groups if one.name not in now.single):
        for node in now.nodes:
            written, weight = now.weights[group.index].get(node.id, 0), view.weights[group.index][node.id]
            if written not in (weight, wanted.get(group.name, {}).get(node.id)):
                orders += f"\n  farmctl weight {node.name} {weight} --group {group.name}"
    return (
        orders and f"\n\nThis replaces weights from `farmctl weight`. No undo restores them; these commands do:{orders}"
    )


def node_warning(now: FarmConfig, after: FarmConfig, *, is_applied: bool) -> str:
    """Names the edited keys of `[node]`: the diff of the shared files omits that table.

    `is_applied`: a new revision restarts farmd, which puts the edit in force.
    A new name shows in its `[[member]]`, and `check_attachment` refuses the other keys.
    """
    keys = [key for key in ("interfaces", "api_socket", "state_dir") if getattr(now, key) != getattr(after, key)]
    fate = "That comes into force with this change, and no undo takes it back" if is_applied else "That is not in force"
    text = f"\n\n[node] has changed on {now.me.name}: {', '.join(keys)}. {fate}"
    return f"{text}\n`farmctl reload` on that server is the command for a change of [node]" if keys else ""


def undo_warning(applied: ClusterFiles, basis: ClusterFiles, new: ClusterFiles) -> str:
    """Says how the timed undo of `new` differs from `basis`. `applied` are the files of the newest revision."""
    text = ""
    if new.undone_to(applied).farm_toml != applied.farm_toml:
        text += f"\n\n{MEMBERS_STAY}"
    if basis != applied:
        text += "\n\nIf nobody confirms this change, farmd also undoes earlier edits that were reloaded, not applied"
    return text


def services_warning(before: FarmConfig, after: FarmConfig) -> str:
    """What `diff` and `apply` add for each service that a module loses; "" if no module loses one."""
    kept = {one.name: one.services for one in after.modules}
    return "".join(
        f"\n\nfarmd stops the service {unit}: module {module.name} no longer names it"
        for module in before.modules
        for unit in module.services
        if module.name in kept and unit not in kept[module.name]
    )


def delivery_warning(before: FarmConfig, after: FarmConfig) -> str:
    """What `diff` and `apply` add for a change to a delivery that needs a switch or a balancer; "" for any other."""
    if after.delivery in (before.delivery, Delivery.DIRECTED):
        return ""
    if after.delivery is Delivery.EXTERNAL:
        return (
            '\n\nWith delivery "external" clients get no answer unless a load balancer brings them to the nodes'
            "\n`status` cannot tell whether one does. `farmctl apply --confirm 60` takes the change back by itself"
        )
    return (
        f'\n\nWith delivery "{after.delivery}" clients get no answer unless the switch brings each frame to all nodes'
        "\n`farmctl apply --confirm 60` takes the change back by itself; `farmctl doctor --flood-test` tests the switch"
    )
