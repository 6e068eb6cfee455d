# SPDX-License-Identifier: Apache-2.0
"""The plan of `farmctl module add`: what farmd plans for the new files, and what only farmctl knows of them."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from farmd.base.net.codec import from_json
from farmd.config.module.folder import MODULES
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.module_change import is_managed
from farmd.control.operations.progress import Progress, Steps
from farmd.control.revisions import folder as cluster_files
from farmd.control.revisions.files import ClusterFiles
from farmd.model.plans import DATA_SET_ASIDE, ChangePlan, Needs, PlanStep, Risk

GUESSED = Risk("module-guessed", "farmd has written this module from what it has found on this node")


def plan_staged(cluster: Clients, config: Path, staged: Path, *, replaces: bool, **first: str) -> ChangePlan:
    """Return the plan for a revision with the module in the folder `staged`. Raises what that revision would raise.

    `replaces`: it takes the place of any module of its name. `first` are `data_of` and `data_on`, for a new mirror.
    """
    name = staged.name
    exists = os.path.isdir(config.absolute().parent / MODULES / name)
    if is_managed(config):
        wanted = _with_module(cluster, config, staged)
        plan = from_json(ChangePlan, patient_client(cluster).plan("configure", **wanted, **first).data)
    else:
        step = PlanStep("change-module" if exists else "add-module", f"This node gets the module {name}")
        plan = ChangePlan(f"Add module {name}", (step,))
    if replaces and exists and plan.steps:
        risk = Risk("module-replaced", f"There is a module {name} already, and this replaces it")
        return replace(plan, risks=(risk, *plan.risks), ident="")
    return plan


def with_risks(plan: ChangePlan, *risks: Risk) -> ChangePlan:
    """Return `plan` with those of `risks` whose codes it lacks."""
    codes = {risk.code for risk in plan.risks}
    return replace(plan, risks=(*plan.risks, *(risk for risk in risks if risk.code not in codes)), ident="")


def set_aside(standby: str, loses: str) -> list[Risk]:
    """Return the risk to the data on `standby`, if `loses` says why they may be the better ones."""
    return [Risk(DATA_SET_ASIDE, f"The data on {standby} are set aside, although {loses}", Needs.CODE)] if loses else []


def propose(cluster: Clients, plan: ChangePlan, text: str, notes: Sequence[str]) -> Steps[None]:
    """Show a module's `text` and the `notes` on it, and get consent to `plan`. Does not return in a dry run."""
    if not cluster.is_dry_run:
        yield Progress("plan", text, kind="result")
    for note in notes:
        yield Progress("plan", note, kind="remark")
    cluster.agree(lambda: replace(plan, details=(plan.details or text) if cluster.is_dry_run else ""))


def _with_module(cluster: Clients, config: Path, staged: Path) -> Mapping[str, Any]:
    """Return the arguments of `Client.change_configuration` for the files in force with the module in `staged`."""
    farm_toml = cluster.client().configuration().data["farm_toml"]
    present = cluster_files.modules_in(config.absolute().parent / MODULES)
    modules = {path: file for path, file in present if path.partition("/")[0] != staged.name}
    modules |= dict(cluster_files.modules_in(staged.parent))
    return {"farm_toml": farm_toml, "modules": ClusterFiles(farm_toml, {}, modules).encode()["modules"]}
