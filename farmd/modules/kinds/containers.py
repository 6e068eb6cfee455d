# SPDX-License-Identifier: Apache-2.0
"""Asks another node whether it could run containers, for stacks and for services that start some."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.base.phrases import some_of
from farmd.model.containers import ContainerNeeds
from farmd.model.new_standby import SpareLack
from farmd.modules.kinds.workload import OtherNode, lack

_PATH = "/v1/container-needs"


async def missing_images(standby: OtherNode, engine: str, titles: Mapping[str, str]) -> list[str]:
    """Return the titles of those images among the keys of `titles` that `standby` says that it lacks."""
    if standby.is_ready:
        with suppress(FarmError):
            lacking = await standby.post(_PATH, ContainerNeeds(engine, list(titles)).as_body())
            return [titles[image] for image in lacking["images"]]
    return []


async def container_lacks(spare: OtherNode, needs: ContainerNeeds) -> list[SpareLack]:
    """Return which of `needs` the node `spare` lacks. Raises FarmError."""
    lacking = await spare.post(_PATH, needs.as_body())
    if lacking["engine_fault"]:
        cause = f"it cannot run the containers: {lacking['engine_fault']}"
        return [lack("not-installed", cause, f"Install and start {needs.engine}")]
    if missing := [*lacking["paths"], *lacking["images"]]:
        return [lack("not-installed", f"it lacks {some_of(missing)}", "Provide that")]
    return []
