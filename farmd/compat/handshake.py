# SPDX-License-Identifier: Apache-2.0
"""Keeps `speaks = "tls"` from the members that could not read it: release 8c51dd8b lacks it."""

from __future__ import annotations

from farmd.base.phrases import listed
from farmd.compat.balance import maybe_too_old
from farmd.config.edit import Remove, edit
from farmd.config.module.values import TLS
from farmd.config.toml_text import tables
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.model.answers import PlanData


async def drop_unknown_handshakes(plan: PlanData, nodes: ClusterNodes) -> None:
    """Replace the TLS checks in a module's `plan` with plain TCP checks if another node may be too old for them.

    Asks the other `nodes` for their versions. Changes the plan's text in place, and adds a note that says why.
    """
    checks = enumerate(tables(plan["text"]).get("check", ()))
    edits = [Remove(("check", i, "speaks")) for i, check in checks if check.get("speaks") == TLS]
    if edits and (old := await maybe_too_old(nodes, needs_minor=8)):
        plan["text"] = edit(plan["text"], *edits)
        plan["notes"].append(
            f"a connection takes the place of each TLS handshake, because farmd on {listed(old)} is older or does not "
            "answer. When all nodes run this release, add the module again"
        )
