# SPDX-License-Identifier: Apache-2.0
"""Keeps this node's VIPs announced by BGP while farmd restarts, is stopped or hangs; but only under the lease.

A change of an address waits for the kernel's lock on all interfaces, so a child does it. The engine gives the child a
deadline for each VIP in shared memory. The child only renews and withdraws: to announce is for farmd.
"""

from __future__ import annotations

import asyncio
import mmap
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_address

from farmd.base.clock import boot_ns
from farmd.cluster.engine.deputy import Deputy
from farmd.cluster.engine.settings.engine_config import EngineConfig
from farmd.cluster.protocol.core import Node
from farmd.host.vips import announcing
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId
from farmd.model.network.rules import MAX_VIPS, Address

SILENCE_S = 2.0
"""farmd renews the announcements each second, and then says so."""
_POLL_S = 0.2
_GRANT_NS = 1_500_000_000
"""If the engine hangs, the child withdraws a VIP this long after the engine's last word. Times `Timing.slack`."""
_RENEW_S = 1.0


class BgpDeputy:
    """Renews BGP announcements from a child process while farmd is silent. Idle until farmd has named VIPs."""

    def __init__(self, node: Node, me: NodeId, configs: Mapping[ConfigId, EngineConfig]) -> None:
        """Prepare to stand in for farmd on the node `me`. `node` gives its lease and view, and `configs` their
        settings.
        """
        self._node, self._me, self._configs = node, me, configs
        self._needs: Mapping[str, Sequence[str]] = {}
        self._until_ns = memoryview(mmap.mmap(-1, 8 * MAX_VIPS)).cast("q")
        self._child = Deputy(None)
        self._timer: asyncio.TimerHandle | None = None

    def record_renewal(self, needs: Mapping[str, Sequence[str]]) -> None:
        """Record that farmd has just renewed its BGP announcements, and restart the wait for its silence.

        Kills the child process that has stood in for farmd, if any. `needs` maps each announced VIP to the names of the
        groups that this node must serve for it; if it is empty, no child will be started.
        """
        self._needs = needs
        self._child.kill_child()
        if self._timer is not None:
            self._timer.cancel()
        if needs:
            self._timer = asyncio.get_running_loop().call_later(SILENCE_S, self._start_child)

    def _start_child(self) -> None:
        """Start the child process that renews the announcements, because farmd has fallen silent."""
        vips = [ip_address(text) for text in self._needs]
        self._child = Deputy(
            partial(_renew_announcements, vips, self._until_ns, announcing.LIFETIME_S * self._write_deadlines())
        )
        self._child.begin()
        self._timer = asyncio.get_running_loop().call_later(_POLL_S, self._poll)

    def _poll(self) -> None:
        """Extend the VIPs' deadlines and schedule the next call, for as long as the child runs."""
        if not self._child.has_ended:
            self._write_deadlines()
            self._timer = asyncio.get_running_loop().call_later(_POLL_S, self._poll)

    def _write_deadlines(self) -> int:
        """Write into shared memory until when the child may announce each VIP, and return `Timing.slack`.

        The deadline is 0 if this node has no lease, or does not serve all groups that the VIP needs.
        """
        now_ns = boot_ns()
        status = self._node.status(now_ns)
        view, config = status.view, self._configs.get(status.view.config_id)
        slack, groups = (config.settings.timing.slack, config.settings.groups) if config else (1, ())
        serves = status.deadline_ns > now_ns and self._me in view.members
        served = {name for group, name in enumerate(groups) if serves and view.weight(group, self._me)}
        for place, needed in enumerate(self._needs.values()):
            self._until_ns[place] = now_ns + _GRANT_NS * slack if serves and served.issuperset(needed) else 0
        return slack


def _renew_announcements(vips: Sequence[Address], until_ns: Sequence[int], lifetime_s: int) -> None:
    """Renew, in the child process, the BGP announcement of each VIP until its deadline passes; then withdraw it.

    `until_ns` has the deadlines in the order of `vips`, and the engine keeps changing them. Each renewal lasts
    `lifetime_s`. Returns when no VIP is announced any more.
    """
    kept, due_s = set(vips), 0.0
    while kept:
        granted = {vip for vip, deadline_ns in zip(vips, until_ns, strict=False) if deadline_ns > boot_ns()}
        if not kept <= granted or time.monotonic() >= due_s:
            due_s = time.monotonic() + _RENEW_S
            before, kept = kept, set()
            with suppress(OSError):  # The interface is gone: this node no longer uses BGP.
                kept = before & granted & announcing.announced()
                announcing.announce(kept, lifetime_s)
        time.sleep(_POLL_S / 2)
