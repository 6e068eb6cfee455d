# SPDX-License-Identifier: Apache-2.0
"""Asks the two nodes of a mirror module for their state, and ends a restore on them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from farmd.base.errors import FarmError
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.module_condition import condition
from farmd.control.operations.progress import Progress, Steps, is_restarting, retry, wait
from farmd.control.operations.restore.tasks import ANSWER_S
from farmd.model.answers import ModuleData

_ASK_S = 10.0
_STANDBY_S = 300.0
_POLL_S = 0.5


@dataclass(frozen=True, slots=True)
class PairNodeState:
    """The statuses of a module and of its mirror on one node."""

    module: ModuleData
    mirror: Mapping[str, Any]

    @property
    def is_primary(self) -> bool:
        """Whether the node has the mirror's directories mounted."""
        return bool(self.mirror["role"] == "primary")


def pair_states(cluster: Clients, module: str, nodes: Sequence[str]) -> dict[str, PairNodeState]:
    """Return the state of `module` on each of its `nodes` that answers."""
    states = {}
    for node in nodes:
        client = cluster.patient(_ASK_S).on(node).client()
        with suppress(FarmError):
            states[node] = PairNodeState(client.module(module).data, client.mirror(module).data)
    return states


def allow_backups(cluster: Clients, module: str, primary: str) -> None:
    """Let the backups of `module` begin, if they wait for its data to be confirmed. Raises FarmError."""
    despite_restarts(partial(cluster.patient(ANSWER_S).on(primary).client().order_module, module, "allow-backups"))


def wait_for_standby(cluster: Clients, module: str, standby: str) -> Steps[None]:
    """Wait until `standby` has the current data of `module`, and could take over. A timeout is a warning."""
    state = f"{standby} does not answer"

    def is_ready() -> bool:
        nonlocal state
        for node_state in pair_states(cluster, module, [standby]).values():
            state = condition(node_state.module)
            is_second = (node_state.module["state"], node_state.module["readiness"]) == ("SECOND", "Ready")
            return is_second and bool(node_state.mirror.get("in_sync"))
        return False

    if (
        yield from wait(is_ready, _STANDBY_S, what=f"the standby {standby}", why=lambda: f": {state}", every_s=_POLL_S)
    ):
        yield Progress("standby", f"{standby} has the restored data, too", standby)
    else:
        text = f"{standby} cannot take over yet: {state}. See `farmctl status {module}`"
        yield Progress("standby", text, standby, kind="warning")


def despite_restarts(call: Callable[[], object]) -> None:
    """Make `call`, and repeat it while farmd restarts."""
    retry(call, ANSWER_S, is_restarting, _POLL_S)
