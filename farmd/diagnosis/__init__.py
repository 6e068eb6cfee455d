# SPDX-License-Identifier: Apache-2.0
"""Says from the statuses of all nodes whether each service is served, and what causes each problem. Pure.

`diagnose` is the one entry, and `ClusterDiagnosis` its result. Readers import everything from here.
"""

from farmd.diagnosis.result import ClusterDiagnosis, ProblemCause, diagnose
from farmd.findings.causes import Impact
from farmd.findings.fates import ServiceFate
from farmd.findings.service_table import NodeRow, NodeStanding, ServiceRow
from farmd.findings.verdict import ServiceState, ServiceVerdict, nodes_to_ask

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
