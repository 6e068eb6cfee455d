# SPDX-License-Identifier: Apache-2.0
"""The states of one node of a module in mode `mirror`. `takeover` is their machine."""

from __future__ import annotations

from enum import StrEnum

from farmd.model.transitions import ANY, BEGIN, Transitions


class PairState(StrEnum):
    """What this node does for the module."""

    WAIT = "WAIT"
    SECOND = "SECOND"
    TAKING = "TAKING"
    ALONE = "ALONE"
    PRIM = "PRIM"
    FENCED = "FENCED"
    """Primary without a lease: the kernel lets no client in until the lease is back."""
    HANDING = "HANDING"


PAIR_TRANSITIONS: Transitions = {
    (BEGIN, PairState.WAIT): "farmd starts",
    (ANY, PairState.SECOND): "the other node is primary",
    (PairState.SECOND, PairState.WAIT): "nobody serves, and this node may not yet",
    (PairState.WAIT, PairState.TAKING): "nobody serves",
    (PairState.SECOND, PairState.TAKING): "nobody serves",
    (PairState.TAKING, PairState.WAIT): "promotion refused",
    (PairState.TAKING, PairState.ALONE): "promoted",
    (PairState.SECOND, PairState.ALONE): "the other node has handed over",
    (PairState.WAIT, PairState.ALONE): "the copy is primary already",
    (ANY, PairState.PRIM): "the copy is primary, and both copies are in sync",
    (PairState.PRIM, PairState.ALONE): "the other copy is lost",
    (ANY, PairState.FENCED): "the copy is primary, and there is no lease",
    (PairState.FENCED, PairState.ALONE): "lease is back",
    (ANY, PairState.HANDING): "the copy is primary, and the module is swapped or stopped",
    (PairState.HANDING, PairState.ALONE): "the other copy is lost",
    (PairState.HANDING, PairState.WAIT): "handed over",
    (ANY, PairState.WAIT): "the copy is not primary any more, or its agent hangs",
}
"""The transitions that the simulated histories in `tests/sim/joint` take.

The machine decides by what it sees now. If much has changed between two looks, it takes several rows in one step.
"""
