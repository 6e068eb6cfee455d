# SPDX-License-Identifier: Apache-2.0
"""Says from the statuses of all nodes whether each service is served, and what causes each problem. Pure.

Start in `result`, whose `diagnose` is the one entry. `docs/design/diagnosis.md` explains the steps.
"""

from farmd.diagnosis.cluster import nodes_to_ask
from farmd.diagnosis.outcomes import ServiceFate
from farmd.diagnosis.result import ClusterDiagnosis, diagnose
from farmd.diagnosis.table import NodeRow, NodeStanding, ServiceRow
from farmd.diagnosis.verdict import ServiceState, ServiceVerdict
from farmd.diagnosis.wording import ProblemCause
from farmd.findings.finding import Impact

__all__ = [
    "ClusterDiagnosis",
    "Impact",
    "NodeRow",
    "NodeStanding",
    "ProblemCause",
    "ServiceFate",
    "ServiceRow",
    "ServiceState",
    "ServiceVerdict",
    "diagnose",
    "nodes_to_ask",
]
