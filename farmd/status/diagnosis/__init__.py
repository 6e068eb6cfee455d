# SPDX-License-Identifier: Apache-2.0
"""Says from the statuses of all nodes whether each service is served, and what causes each problem. Pure.

Start in `result`, whose `diagnose` is the one entry. `docs/design/diagnosis.md` explains the steps.
"""

from farmd.base.findings.finding import Impact
from farmd.status.diagnosis.outcomes import ServiceFate
from farmd.status.diagnosis.result import ClusterDiagnosis, diagnose
from farmd.status.diagnosis.table import NodeRow, NodeStanding, ServiceRow
from farmd.status.diagnosis.verdict import ServiceState, ServiceVerdict
from farmd.status.diagnosis.wording import ProblemCause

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
]
