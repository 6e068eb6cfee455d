# SPDX-License-Identifier: Apache-2.0
"""Findings about the comparisons of replicas that farmd begins by itself."""

from farmd.base.findings.finding import warning

REPLICAS_NOT_COMPARED = warning(
    "replicas-not-compared",
    "the replicas of {mirror} have not been compared for {age}: {cause}",
    "farmd tries again. `farmctl mirror verify {mirror}` on the primary does so at once",
    runbook="replicas-differ#files-differ",
    varying=("age", "cause"),
)
