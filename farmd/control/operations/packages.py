# SPDX-License-Identifier: Apache-2.0
"""Installs packages on the nodes before a module needs them. A module's own come by its key `packages`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.base.phrases import listed
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.module_change import nodes_of
from farmd.control.operations.progress import Progress, Steps
from farmd.control.operations.tasks import run_on
from farmd.host.installing import InstallJob
from farmd.model.cluster.nodes import SILENT
from farmd.model.plans import PlanStep, Risk
from farmd.model.tasks import PACKAGES_TASK

_INSTALL_S = 3600.0

Lacking = Mapping[str, Sequence[str]]
"""By node, the packages that it lacks."""


def lacking_packages(cluster: Clients, names: Collection[str]) -> Lacking:
    """Return which of the packages `names` each living node lacks. One that cannot tell installs them later."""
    lacking = {}
    for member in nodes_of(cluster) if names else ():
        if member["state"] not in SILENT:
            with suppress(FarmError):
                lacking[member["name"]] = (
                    cluster.on(member["name"]).client().lacking_packages(list(names)).data["lacking"]
                )
    return lacking


def package_steps(lacking: Lacking) -> Iterator[PlanStep]:
    """Yield the steps of a plan that installs what is `lacking`."""
    for node, names in lacking.items():
        if names:
            yield PlanStep("install", f"{node} installs {listed(names)}", node)


def package_risks(lacking: Lacking) -> Iterator[Risk]:
    """Yield the risk of a plan that installs what is `lacking`."""
    if names := _all_of(lacking):
        yield Risk("packages-installed", f"The nodes install {listed(names)}, whose scripts run as root")


def install_packages(cluster: Clients, names: Collection[str]) -> Steps[None]:
    """Have all living nodes install those of the packages `names` that they lack, and wait. Raises FarmError."""
    lacking = lacking_packages(cluster, names)
    if nodes := [node for node in lacking if lacking[node]]:
        wanted = _all_of(lacking)
        text = f"installing {listed(wanted)} on {listed(nodes)}"
        yield Progress("install", text, values={"packages": wanted}, within_s=_INSTALL_S)
        job = InstallJob(tuple(wanted))
        yield from run_on(cluster, nodes, PACKAGES_TASK, job, what="install packages", within_s=_INSTALL_S)


def _all_of(lacking: Lacking) -> list[str]:
    return list(dict.fromkeys(name for names in lacking.values() for name in names))
