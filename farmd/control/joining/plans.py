# SPDX-License-Identifier: Apache-2.0
"""The plans of the changes that make this machine a node: `farmctl init`, `join` and `cluster restore`. Pure."""

from __future__ import annotations

from farmd.model.plans import ChangePlan, PlanStep, Risk


def founding_plan(farm: str, me: str, farm_toml: str) -> ChangePlan:
    """Return the plan to make the machine `me` the first node of the cluster `farm`."""
    steps = (
        PlanStep("write", "Write this farm.toml and new keys into /etc/farmd, and check the node", me),
        _firewall_step(me),
        _start_step(me),
        PlanStep("invite", "Print the line that lets the next node in", me),
    )
    return ChangePlan(f"Make {me} the first node of cluster {farm}", steps, details=farm_toml)


def joining_plan(me: str, member: str, risks: tuple[Risk, ...], *, is_witness: bool) -> ChangePlan:
    """Return the plan to let the machine `me` join the cluster of the node at the address `member`."""
    steps = (
        _firewall_step(me),
        PlanStep("admit", f"The cluster tests the network, and takes {me} in. It serves meanwhile", me),
        PlanStep("write", "Write the cluster's settings and keys into /etc/farmd", me),
        _start_step(me),
    )
    return ChangePlan(f"Let {me} join the cluster of {member}{' as a witness' if is_witness else ''}", steps, risks)


def starting_plan(me: str) -> ChangePlan:
    """Return the plan to finish an `init` or a `join` that has only written the files of `me`."""
    return ChangePlan(f"Start {me}", (_start_step(me),))


def restoring_plan(me: str, made_at: str) -> ChangePlan:
    """Return the plan to make this machine the node `me`, from the backup of the time `made_at`."""
    write = PlanStep("write", f"Write the settings, keys, accounts and secrets of {made_at}", me)
    return ChangePlan(f"Bring {me} back from the backup", (write, _start_step(me)))


def _firewall_step(me: str) -> PlanStep:
    return PlanStep("firewall", "Offer to open the ports that the firewall closes", me)


def _start_step(me: str) -> PlanStep:
    return PlanStep("start", "Start farmd, farm-web and farm-drain", me)
