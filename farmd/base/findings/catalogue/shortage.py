# SPDX-License-Identifier: Apache-2.0
"""A node that has run out of processes or file descriptors."""

from __future__ import annotations

from farmd.base.findings.finding import error

NODE_RUN_OUT = error(
    "node-run-out",
    "this node has run out of {lacking}, so farmd can neither restart an application there nor take one over",
    "End the program that has taken them, or raise the limit. The node then comes back by itself",
    runbook="node-unhealthy#out-of-processes-descriptors-or-memory",
    logged_as="node.run_out",
    varying=("lacking",),
)
