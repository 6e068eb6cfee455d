# SPDX-License-Identifier: Apache-2.0
"""The benches that `make figures` runs, with options that fit them into about 120 minutes on two cores."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class SuiteEntry:
    """One bench. `python -m COMMAND` writes `results/NAME.json`."""

    name: str
    usual_s: int
    command: str
    tools: Mapping[str, str] = field(default_factory=dict)
    """Programs that it needs beyond a lab's, with their packages."""


_KEEPALIVED = {"keepalived": "keepalived"}
SUITE = (
    SuiteEntry("takeover", 120, "bench.failover.takeover --kills 12 --timing default"),
    SuiteEntry("notice", 220, "bench.failover.notice --rounds 2", _KEEPALIVED),
    SuiteEntry("fastest", 210, "bench.failover.fastest --adverts-ms 10 20", _KEEPALIVED),
    SuiteEntry("connections", 45, "bench.failover.connections --connections 1700 --rounds 1"),
    SuiteEntry("balancers", 720, "bench.balancers"),
    SuiteEntry("proxy", 720, "bench.balancers proxy", _KEEPALIVED),
    SuiteEntry("crawler", 270, "bench.crawler"),
    SuiteEntry("deploy", 330, "bench.files.deploy"),
    SuiteEntry("builds", 240, "bench.files.builds"),
    SuiteEntry("growth", 100, "bench.cost.growth --nodes 3,10 --seconds 10"),
    SuiteEntry("whole_node", 420, "bench.cost.whole_node"),
    SuiteEntry("applications", 600, "bench.cost.applications"),
    SuiteEntry("idle_connections", 70, "bench.cost.idle_connections"),
    SuiteEntry("filter", 70, "bench.packets.filter --rounds 20"),
    SuiteEntry("accepted", 40, "bench.packets.accepted"),
    SuiteEntry("nftables", 60, "bench.packets.nftables"),
    SuiteEntry("upload", 140, "bench.packets.upload --rounds 40"),
    SuiteEntry("database-failover", 270, "bench.failover.database"),
    SuiteEntry("compose", 300, "bench.failover.compose"),
    SuiteEntry("guest", 660, "bench.failover.guest"),
    SuiteEntry("mirror-pgbench", 330, "bench.mirror.write --only pgbench"),
    SuiteEntry("mirror-dump", 60, "bench.mirror.dump"),
    SuiteEntry("mirror-writes", 15, "bench.mirror.write --only writes"),
    SuiteEntry("mirror-small", 35, "bench.mirror.small --turns 10 --files 300"),
    SuiteEntry("mirror-image", 65, "bench.mirror.image --rounds 3 --files 5000"),
    SuiteEntry("upload_folder", 900, "bench.files.uploads"),
    # These two come last: the disk stays busy after them.
    SuiteEntry("mirror-failback", 160, "bench.mirror.failback --files 50000 --big-mb 256 --rounds 3"),
    SuiteEntry("sync", 270, "bench.files.sync --files 50000 --big-mb 256", {"sshd": "openssh-server"}),
)
