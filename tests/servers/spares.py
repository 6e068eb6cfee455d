# SPDX-License-Identifier: Apache-2.0
"""For tests in which a mirror gets a new standby by itself."""

from contextlib import suppress

from farmd.base.errors import FarmError
from farmd.lab.farm import Farm
from tests.servers.database import NODES, must

_REPORT = "farmctl status; farmctl events --limit 45; tail -n 20 /var/lib/farmd/operations/*.txt"


def heal_soon(lab):
    must(lab, "node1", "sed", "-i", r's/^\[farm\]$/&\nheal_after = "15s"/', "/etc/farmd/farm.toml")
    must(lab, "node1", "farmctl", "apply")


def report(lab):
    servers = [lab.server(node) for node in NODES if lab.server(node).pid()]
    return "".join(f"--- {server.name}\n{server.run(['sh', '-c', _REPORT]).stdout}" for server in servers)


def wait(lab, what, condition, seconds=180):
    def holds():
        with suppress(FarmError):
            return condition()
        return False

    try:
        Farm(lab).wait(what, holds, seconds=seconds)
    except Exception as error:
        error.add_note(report(lab))
        raise


def wait_proven(lab, module, primary, standby):
    """Until farmd's first attempt has made `standby` the standby of `module`, with a drill."""

    def is_done():
        problems = lab.api(primary).status().data["problems"]
        assert not [problem for problem in problems if problem["code"] == "new-standby-failed"]
        record = lab.api(primary).operation(f"new-standby:{module}").data["record"]
        assert record["phase"] != "failed", record
        return (record["order"]["node"], record["phase"]) == (standby, "done")

    wait(lab, f"{standby} is the proven standby", is_done)
    assert set(lab.api(primary).status().data["pairs"][module]) == {primary, standby}
    data = lab.api(standby).module(module).data
    assert data["state"] == "SECOND"
    assert data["trial"]["passed_at"]


def wait_returned(lab, node):
    """Until `node` has ended its mirrors, and the cluster is healthy."""
    wait(lab, f"{node} has no mirror", lambda: not lab.api(node).mirrors().data["mirrors"])
    wait(lab, "the cluster is healthy", lambda: not lab.server(node).run(["farmctl", "status", "--check"]).returncode)
