# SPDX-License-Identifier: Apache-2.0
"""A lab whose nodes run the worker-pool application: its faults, its visitors, and its module for TLS."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from farmd.lab import render, visits
from farmd.lab.crowd import PLAIN, Crawler, Crowd, VisitPattern, add_addresses
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import POOL_GROUP, POOL_PORT, POOL_TLS_GROUP, POOL_TLS_PORT
from farmd.lab.pool import RECOVERY, PoolFault


def group_of(pattern: VisitPattern) -> str:
    """Return the name of the group whose rule serves the port that the visitors of `pattern` use."""
    return POOL_TLS_GROUP if pattern.port == POOL_TLS_PORT else POOL_GROUP


class PoolSite:
    """The application on all nodes of a lab whose plan has `pool`."""

    def __init__(self, farm: Farm) -> None:
        """Give the first client the visitors' addresses, and wait until all nodes serve the site."""
        self.farm = farm
        self.visitors_namespace = farm.lab.plan.client_hosts[0].namespace
        add_addresses(farm.lab.plan)
        farm.wait_full_shares(POOL_GROUP)

    def add_tls_module(self) -> None:
        """Serve the TLS port at the VIP, by a module that names the access log."""
        self.farm.add_module(POOL_TLS_GROUP, render.pool_module_toml)
        self.farm.wait_full_shares(POOL_TLS_GROUP)

    def crowd(self, rate: float, pattern: VisitPattern = PLAIN) -> Crowd:
        """Return visitors of the VIP that make `rate` requests a second."""
        return Crowd(self.visitors_namespace, rate, pattern)

    def crawler(self) -> Crawler:
        """Return one client that asks for pages as fast as it gets them."""
        return Crawler(self.visitors_namespace, visits.page(), port=POOL_PORT, is_tls=False)

    @contextmanager
    def fault(self, fault: PoolFault, *nodes: str) -> Iterator[None]:
        """Let the application on these nodes have a fault until the block ends."""
        try:
            for node in nodes:
                self.farm.lab.send_signal(node, [ProcessRole.POOL], fault.value)
            yield
        finally:
            for node in nodes:
                for number in RECOVERY:
                    self.farm.lab.send_signal(node, [ProcessRole.POOL], number)
