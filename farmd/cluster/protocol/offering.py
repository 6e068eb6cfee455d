# SPDX-License-Identifier: Apache-2.0
"""Which configurations this node could use (rule 12): the daemon has written their tables into the filter."""

from __future__ import annotations

from collections.abc import Sequence

from farmd.cluster.protocol.memory.state import State
from farmd.cluster.protocol.serving import beat, bitmaps_under, open_share, use_config, without_taken, write_bitmaps
from farmd.cluster.protocol.values.settings import Settings
from farmd.model.cluster.view import NO_BALLOT


def offer(state: State, now_ns: int, known: Sequence[Settings]) -> None:
    """Make `known` the configurations that this node could use, and tell the peers. The first is farm.toml's.

    The configuration that the filter uses stays usable, too. If `known` brings the adopted view's configuration, which
    this node lacked, switches the filter to it and opens this node's share.
    """
    _forget(state)
    for settings in known:
        state.learn(settings)
    state.newest = known[0].config_id
    in_force = state.configs.get(state.view.config_id) if state.view.ballot != NO_BALLOT else None
    if in_force is not None and (state.tables is None or state.tables.config_id != in_force.config_id):
        # We lacked the configuration in force. The view may still give us a share, if its proposer did not know that.
        write_bitmaps(state, without_taken(state, state.view, in_force, bitmaps_under(state, in_force)))
        use_config(state, now_ns, in_force)
        state.shares = state.view.shares(state.me, state.bitmap_of)
        state.contested = state.start.contested if state.start is not None else (0,) * len(state.shares)
        state.opened = False
        open_share(state, now_ns)
    beat(state, now_ns)


def withdraw(state: State, now_ns: int) -> None:
    """Drop all configurations but the one that the filter uses, and tell the peers if any was dropped.

    Called because the daemon is about to overwrite the filter's other tables.
    """
    before = state.configs
    _forget(state)
    if state.configs.keys() != before.keys():
        beat(state, now_ns)


def _forget(state: State) -> None:
    """Forget all configurations except the one whose tables the filter uses."""
    tables = state.tables
    state.configs = {} if tables is None else {tables.config_id: tables}
    if tables is not None:
        state.newest = tables.config_id
