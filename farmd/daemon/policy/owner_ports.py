# SPDX-License-Identifier: Apache-2.0
"""Decides which ports of a VIP with one owner are probed, on owner and standbys, and which results count. Pure.

A port counts only once it has answered on this node. A firewall may close it on purpose, or admit only some clients,
and that must move nothing. A port that a rule names always counts on the owner.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

from farmd.config.farm.values import API_PORT, HEALTH_PORT, METRICS_PORT, FarmConfig
from farmd.config.module.pair import REGISTER_PORT
from farmd.config.shared_paths import SYNC_PORT
from farmd.daemon.policy.probe_verdict import port_subject
from farmd.host.frames.client_probe import DNS_PORT, Outcome
from farmd.host.net.listeners import Listener
from farmd.model.network.rules import Protocol, Rule

MOST_PORTS = 32
"""Their results must fit into one frame."""
_SSH_PORT = 22
"""SSH is not probed, because its firewall rule may ban the prober."""
_EPHEMERAL = 32768
_RETRY_S = 60.0
"""The pause between probes of a port that has never answered. A firewall may log each attempt."""


class OwnerPorts:
    """Tracks the probed ports on this node. A *port* is a rule that is narrowed down to that one port."""

    def __init__(self, config: FarmConfig, opened: Collection[int]) -> None:
        """Collect the rules of the modules with one owner that may run on this node.

        `opened` are the probe subjects (see `port_subject`) of the ports that had answered under the previous farmd, so
        that their failures count at once.
        """
        local_modules = {
            module.name for module in config.modules if module.has_one_owner and module.is_on(config.me.name)
        }
        rules = [rule for rule in config.rules if config.groups[rule.group].name in local_modules]
        floating = set(config.floating_vips)
        self._named = [rule for rule in rules if len(rule.ports) == 1 and rule.protocol is Protocol.TCP]
        self._floating = {(rule.vip, rule.protocol): rule for rule in rules if rule.vip in floating}
        # One VIP of each IP version stands for a module's others.
        self._first = {
            (rule.group, rule.vip.version, rule.protocol): rule for rule in reversed(self._floating.values())
        }
        mirrors = (module.pair.port for module in config.modules if module.pair)
        self._not_for_clients = {_SSH_PORT, API_PORT, METRICS_PORT, HEALTH_PORT, REGISTER_PORT, SYNC_PORT, *mirrors}
        self._fenced = config.fenced
        self._opened = set(opened)
        self._retry_s: dict[int, float] = {}
        self._listening: set[Rule] = set()
        self._common: set[Rule] = set()
        """The ports of floating VIPs that have answered here and on another node."""

    @property
    def are_any(self) -> bool:
        """Whether this node may own any VIP, and so has ports to probe."""
        return bool(self._named or self._floating)

    def wanted(self, served: Collection[Listener], now_s: float, owned: Collection[Rule] = ()) -> list[Rule]:
        """Return the ports to probe now, given this node's listeners `served`.

        `owned` are the rules whose clients come to this node, so that they must answer.
        """
        self._listening = set(self._at_floating_vips(served))
        self._opened.update(port_subject(rule) for rule in self._named if rule in owned)
        # A database that is still starting listens, but the fence keeps its answers back until it has the clients.
        fenced = (rule for rule in self._named if rule.group in self._fenced and rule not in owned)
        starting = [
            rule for rule in fenced if any(listener.takes(rule.protocol, rule.vip, rule.ports) for listener in served)
        ]
        named = [rule for rule in self._named if rule not in starting]
        # A full queue drops SYNs as a firewall does, but the overload would move along with the VIP.
        full = {listener.port for listener in served if listener.is_full}
        resting = {subject for subject, retry_s in self._retry_s.items() if retry_s > now_s} - self._opened
        ports = [*named, *sorted(self._listening, key=lambda port: (port.port, port.index))][:MOST_PORTS]
        return [port for port in ports if port.port not in full and port_subject(port) not in resting]

    def counted(self, port: Rule, outcome: Outcome, now_s: float) -> Outcome | None:
        """Record the `outcome` of a probe of `port`, and return it as it counts for this node's reachability.

        Returns None if the port has never answered here, so that its silence says nothing.
        """
        if outcome is Outcome.RESET and port in self._named:
            outcome = Outcome.ANSWERED  # The SYN has arrived, and a standby has no listener.
        subject = port_subject(port)
        if outcome is Outcome.ANSWERED:
            self._opened.add(subject)
        if subject in self._opened:
            return outcome
        self._retry_s[subject] = now_s + _RETRY_S * (subject in self._retry_s)  # The first probe may just be lost.
        return None

    def ended(self, passed_elsewhere: Collection[int]) -> dict[int, list[int]]:
        """Return, by group, the port numbers of a floating VIP's service that has ended on this node.

        `passed_elsewhere` are the ports that answer probes on other nodes, each as the number from `port_subject`.
        A port belongs to the service once it has answered both here and there. The service has ended when none of
        these ports has a listener here.
        """
        opened = (port for port in self._listening if port_subject(port) in self._opened)
        self._common.update(port for port in opened if port_subject(port) in passed_elsewhere)
        groups = {port.group for port in self._common} - {port.group for port in self._common & self._listening}
        return {group: sorted({port.port for port in self._common if port.group == group}) for group in groups}

    def _at_floating_vips(self, served: Collection[Listener]) -> Iterator[Rule]:
        """Yield a one-port rule for each listener in `served` that clients could reach at a floating VIP.

        Only TCP and DNS listeners count, because others do not answer probes. SSH, farmd's own ports and ephemeral
        ports are left out.
        """
        for listener in served:
            answers = listener.protocol is Protocol.TCP or listener.port == DNS_PORT
            if not answers or listener.port in self._not_for_clients or listener.port >= _EPHEMERAL:
                continue
            named = self._floating.get((listener.address, listener.protocol))
            for rule in [named] if named else self._first.values():
                if listener.takes(rule.protocol, rule.vip, rule.ports):
                    yield replace(rule, port=listener.port, last_port=None)
