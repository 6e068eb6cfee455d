# SPDX-License-Identifier: Apache-2.0
"""HAProxy on a lab's second client, as the contender in `bench.balancers`."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.model.network.rules import Address

_HOST = "client2"


def version() -> str:
    """Return the version that is installed."""
    return netns.tool(["haproxy", "-v"], subject="HAProxy").split()[2].partition("-")[0]


@contextmanager
def running(
    farm: Farm, configure: Callable[[Address, Mapping[str, Address]], str], scheme: str, port: int
) -> Iterator[Address]:
    """Run a new HAProxy until the block ends, and give its address once `port` serves.

    `configure` makes its file from that address and those of the nodes.
    """
    lab = farm.lab
    address = lab.plan.host(_HOST).addresses[0].ip
    config = lab.plan.directory / "haproxy.cfg"
    config.write_text(configure(address, {host.name: host.addresses[0].ip for host in lab.plan.serving}))
    ask = ["curl", "--fail", "--insecure", "--noproxy", "*", "--max-time", "2", f"{scheme}://{address}:{port}/"]
    with subprocess.Popen(lab.command(_HOST, ["haproxy", "-q", "-f", str(config)])) as process:
        try:
            farm.wait("HAProxy serves", lambda: lab.exec("client1", ask).returncode == 0)
            yield address
        finally:
            process.kill()
