# SPDX-License-Identifier: Apache-2.0
"""Takes this node back from a deployment whose operation has died. The sync agent runs it.

The nodes need no leader for that. One that has no clients goes first, under its old lease. Each of the others begins a
rolling operation for itself alone, and those exclude each other.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from farmd.base.findings.catalogue.rolling import ROLL_BUSY
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import retry, run
from farmd.control.operations.roll_leases import NodeGone
from farmd.control.operations.rolling import Roll, RollPace
from farmd.model.rolling import START_S, RollStage

_WHAT = "way back from a deployment"
_PACE = RollPace(START_S)
_QUEUE_S = 900.0
"""The other nodes have had their turns by then, or are stuck."""
_AGAIN_S = 0.5


def go_back_alone(cluster: Clients, ident: str, paths: Sequence[str], revert: Callable[[], None] | None) -> None:
    """Release the local node from the dead deployment `ident`, and undo its release there by calling `revert`.

    `paths` are the shared paths that were being deployed. The node is drained around `revert`, after waiting for other
    nodes that do the same. With `revert` None, only the deployment's lease is ended. Raises FarmError.
    """
    with suppress(NodeGone):
        with Roll(cluster, _WHAT, _PACE, paths=paths, inherits=ident) as roll:
            if revert is None:
                return
            if roll.leases.held[roll.leases.me].get("stage") != RollStage.SERVING:
                _revert_while_drained(roll, revert)
                return

        def when_free() -> None:
            """Begin a rolling operation for this node alone, and revert the node. Raises while another one runs."""
            with Roll(cluster, _WHAT, _PACE, paths=paths) as roll:
                _revert_while_drained(roll, revert)

        retry(when_free, _QUEUE_S, ROLL_BUSY.matches, _AGAIN_S)


def _revert_while_drained(roll: Roll, revert: Callable[[], None]) -> None:
    """Drain this node, call `revert`, wait for its applications to recover, and undrain it."""
    me = roll.leases.me
    run(roll.take_out(me))
    revert()
    run(roll.recover(me))
    run(roll.give_back(me))
