# SPDX-License-Identifier: Apache-2.0
"""The tables of a node's phases and of the proposer's stages. `tests/sim/test_phases.py` holds the code to them."""

from __future__ import annotations

from farmd.cluster.protocol.election import Stage
from farmd.cluster.protocol.values.commands import Phase
from farmd.model.runtime.transitions import ANY, BEGIN, Transitions

PHASE_TRANSITIONS: Transitions = {
    (BEGIN, Phase.WAITING): "the engine starts",
    (Phase.WAITING, Phase.SERVING): "START of a view with this node, and a lease",
    (Phase.SERVING, Phase.WAITING): "the lease is over, or a new view has not started yet",
    (Phase.WAITING, Phase.JOINING): "START of a view without this node",
    (Phase.JOINING, Phase.WAITING): "a new view has not started yet",
    (ANY, Phase.LEAVING): "told to leave",
    (Phase.LEAVING, Phase.CLOSED): "the cluster goes on without it, or does not say so in time",
}
"""The core keeps no phase: `status` works it out."""

STAGE_TRANSITIONS: Transitions = {
    (BEGIN, Stage.IDLE): "the engine starts",
    (Stage.IDLE, Stage.ASKING): "the view should change, and this voter leads",
    (Stage.ASKING, Stage.IDLE): "too few answer, another voter leads, or nothing may change yet",
    (Stage.ASKING, Stage.PROPOSING): "a majority is nearly free of its promises",
    (Stage.PROPOSING, Stage.IDLE): "START is sent, another ballot has won, or too few promise",
}
"""`Election.stage`."""
