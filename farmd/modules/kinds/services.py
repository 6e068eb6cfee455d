# SPDX-License-Identifier: Apache-2.0
"""A module of the user's own units and scripts. These may start containers, of which farmd is not the owner."""

from __future__ import annotations

import json

from farmd.base.findings.catalogue.footprint import (
    CONTAINER_DATA_NOT_MIRRORED,
    CONTAINER_WRITES_NOT_MIRRORED,
    CONTAINERS_NOT_EXAMINED,
)
from farmd.base.findings.catalogue.stacks import OWN_IMAGE_MISSING
from farmd.base.findings.finding import Finding
from farmd.host import containers
from farmd.model.containers import ContainerNeeds
from farmd.model.new_standby import SpareLack
from farmd.modules.kinds.containers import container_lacks, missing_images
from farmd.modules.kinds.workload import OtherNode, Workload

_MOST_SHOWN = 5


class ServicesWorkload(Workload):
    """Units and scripts."""

    runs_own_units = True

    async def failover_findings(self, standby: OtherNode) -> list[Finding]:
        """Return findings for the data that its containers keep outside the mirror, and for the standby's images."""
        name, owner = self.config.name, containers.ContainerOwner.of_module(self.config)
        survey = await containers.ask(owner)
        findings = container_findings(survey, module=name, standby=standby.name, directory=owner.mirrored[0])
        for engine, images in survey.images.items():
            if missing := await missing_images(standby, engine, {image: image for image in images}):
                findings.append(OWN_IMAGE_MISSING(module=name, node=standby.name, images=missing))
        return findings

    async def spare_lacks(self, spare: OtherNode) -> list[SpareLack]:
        """Return what `spare` lacks for the containers that run here."""
        survey = await containers.ask(containers.ContainerOwner.of_module(self.config))
        lacks = []
        for engine, images in survey.images.items():
            lacks += await container_lacks(spare, ContainerNeeds(engine, list(images)))
        return lacks


def container_findings(survey: containers.ContainerSurvey, **about: str) -> list[Finding]:
    """Return a finding for each kind of data that, by `survey`, a module's containers keep outside the mirror.

    There is one more if the containers could not all be examined. `about` has the messages' other values, such as
    `module`.
    """
    findings = [CONTAINERS_NOT_EXAMINED(cause=survey.doubt, **about)] if survey.doubt else []
    kinds = ((CONTAINER_WRITES_NOT_MIRRORED, survey.layer_files), (CONTAINER_DATA_NOT_MIRRORED, survey.mounts))
    for kind, places in kinds:
        if shown := places[:_MOST_SHOWN]:
            local = sorted({json.dumps(place.path) for place in shown})
            findings.append(kind(places=[place.describe() for place in shown], local=local, **about))
    return findings
