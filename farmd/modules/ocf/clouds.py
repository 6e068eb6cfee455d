# SPDX-License-Identifier: Apache-2.0
"""Workarounds for the OCF agents of the package resource-agents that route a VIP in a cloud."""

from __future__ import annotations

from pathlib import Path

from farmd.config.module.ocf import AgentMetaData
from farmd.config.module.values import OcfAgent

_WATCHED_TOOL = Path(__file__).with_name("watched-tool")


def parameters_for(agent: OcfAgent, meta: AgentMetaData, action: str) -> dict[str, str]:
    """Return the agent's parameters for `action`, plus those that make its monitor report a route correctly."""
    parameters = dict(agent.parameters)
    if not agent.routes_vip:
        return parameters
    if "monapi" in meta.parameters:  # Without it, aws-vpc-move-ip never looks at the route.
        parameters.setdefault("monapi", "true")
    # The agents for AWS say "not running" whenever `aws` fails.
    if action == "monitor" and (tool := parameters.get("awscli") or meta.defaults.get("awscli")):
        parameters |= {"awscli": str(_WATCHED_TOOL), "farmd_tool": tool}
    return parameters


def probe_proves_rights(agent: OcfAgent) -> bool:
    """Return whether a successful probe of `agent` proves that this node may change the VIP's route.

    Only farmd's own agents test that. The monitors of others only read, at best.
    """
    return agent.agent.startswith("farmd:")


def stop_fails_falsely(agent: OcfAgent) -> bool:
    """Return whether the stop of `agent` fails merely because the VIP is still on the loopback interface.

    That agent's stop never changes the route anyway.
    """
    return agent.agent == "heartbeat:aws-vpc-move-ip"
