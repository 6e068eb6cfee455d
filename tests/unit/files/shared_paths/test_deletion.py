# SPDX-License-Identifier: Apache-2.0
"""A deletion that nobody has published is an error, however many other names have changed."""

from contextlib import closing

from farmd.base.findings.finding import Severity
from farmd.files.shared_paths.gate import SyncGate
from tests.unit.files.shared_paths.cluster import SITE, Cluster


def test_new_files_do_not_hide_a_deleted_one(tmp_path):
    def severities():
        agent.do("compare", scan=True)
        gate = SyncGate(last_status={"paths": [agent.poll()], "lagging": [], "silent": {}})
        return [finding.kind.severity for finding in gate.findings("node1", has_lease=True)]

    with closing(Cluster(tmp_path, 1, (SITE,))) as cluster:
        (agent,) = cluster.agents
        agent.write("index.html", "start")
        agent.do()
        for number in range(20):
            agent.write(f"cache-{number}", "x")
        assert severities() == [Severity.WARNING]
        (agent.site / "index.html").unlink()
        assert severities() == [Severity.ERROR]
