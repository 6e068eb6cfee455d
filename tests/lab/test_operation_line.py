# SPDX-License-Identifier: Apache-2.0
"""Real operations wait for each other, and the changes of members and keys are such operations."""

import json
import signal
import subprocess
import sys

import pytest

from farmd.base.findings.catalogue.operations import NODE_NOT_LOST
from tests.lab.builds import ROOT, previous_release, started_from, upgrade
from tests.support.lab.sync import NODES, codes, farmctl, home, must

pytestmark = [pytest.mark.root, pytest.mark.lab]


def refusal(farm, node, *words):
    done = farmctl(farm, node, "--json", *words)
    assert done.returncode, done.stderr
    return json.loads(done.stderr.splitlines()[-1])["data"]


def phases(farm, node):
    return [(operation["kind"], operation["phase"]) for operation in farm.status(node)["operations"]]


@pytest.fixture
def begin():
    processes = []

    def begin(farm, node, *words):
        command = [sys.executable, "-m", "farmd.interfaces.cli", "--socket", str(farm.lab.api(node).path), *words]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE}
        # A shell's background job ignores SIGINT, and its children would inherit that.
        reset = lambda: signal.signal(signal.SIGINT, signal.SIG_DFL)  # noqa: E731
        processes.append(subprocess.Popen(command, text=True, preexec_fn=reset, **streams))
        return processes[-1]

    yield begin
    for process in processes:
        process.kill()
        process.communicate()


def test_a_removal_waits_behind_a_patch_and_the_last_nodes_get_new_keys(make_farm, begin, tmp_path):
    farm = make_farm(console=True)
    plan = json.loads(must(farm, "node1", "--json", "node", "remove", "node3", "--dry-run"))["data"]
    assert [step["code"] for step in plan["steps"]] == ["drain", "remove", "rekey"]
    unanswered = refusal(farm, "node2", "node", "remove", "node3")
    assert (unanswered["finding"], unanswered["values"]["plan"]) == ("consent-needed", plan)

    # It begins with node1. Without systemd, a farmd that restarts would forget the command that runs on its node.
    patch = begin(farm, "node3", "patch", "--", f"until [ -e {tmp_path}/go ]; do sleep 0.1; done")
    farm.wait("the patch runs", lambda: phases(farm, "node2") == [("patch", "running")], seconds=60)
    cancelled = begin(farm, "node1", "patch", "--", f"touch {tmp_path}/cancelled")
    assert "waits in line" in cancelled.stderr.readline()
    removal = begin(farm, "node2", "node", "remove", "node3", "--yes")
    assert "waits in line" in next(line for line in removal.stderr if line.startswith("farmctl:"))
    aborted = begin(farm, "node1", "cluster", "rekey", "--yes")
    farm.wait("three wait", lambda: len(phases(farm, "node3")) == 4, seconds=60)
    assert "operation-waits" in codes(farm, "node3")

    cancelled.send_signal(signal.SIGINT)
    must(farm, "node3", "cluster", "rekey", "--abort")
    assert (cancelled.wait(60), aborted.wait(60)) == (130, 130)
    farm.lab.kill_daemon("node2")
    farm.lab.start("node2")
    farm.wait("it is back", lambda: phases(farm, "node2") == [("patch", "running"), ("remove", "waiting")], seconds=60)
    (tmp_path / "go").touch()
    for process in (patch, removal):
        _, errors = process.communicate(timeout=240)
        assert process.returncode == 0, errors
    assert not (tmp_path / "cancelled").exists()
    farm.wait_serving(["node1", "node2"], seconds=60)

    keys = (home(farm, "node2") / "farm.key").read_text()
    must(farm, "node1", "cluster", "rekey", "--yes")
    assert (home(farm, "node2") / "farm.key").read_text() != keys

    must(farm, "node1", "node", "remove", "node2", "--yes")
    assert [member["name"] for member in farm.status("node1")["members"]] == ["node1"]


def test_a_lost_node_is_replaced(make_farm):
    farm = make_farm(console=True)
    assert refusal(farm, "node1", "node", "replace", "node3", "--dry-run")["finding"] == NODE_NOT_LOST.code
    farm.lab.link_down("node3")
    farm.wait_serving(["node1", "node2"], seconds=60)
    assert refusal(farm, "node1", "node", "replace", "node3")["finding"] == "consent-needed"

    invitation = json.loads(must(farm, "node1", "--json", "node", "replace", "node3", "--yes"))

    logs = "".join(file.read_text() for file in (home(farm, "node1") / "state/operations").iterdir())
    assert (invitation["kind"], invitation["data"]["token"] in logs) == ("Invitation", False)


@pytest.mark.long
def test_an_operation_waits_behind_one_of_the_previous_release(make_farm, begin, tmp_path):
    with started_from(previous_release(tmp_path / "previous")):
        farm = make_farm(console=True)
    upgrade(farm, "node1", ROOT)
    farm.wait_serving(NODES, seconds=60)
    farm.lab.api("node3").begin_operation("patch", {"command": f"until [ -e {tmp_path}/go ]; do sleep 0.1; done"})

    rekeying = begin(farm, "node1", "cluster", "rekey", "--yes")
    farm.wait("it waits", lambda: phases(farm, "node1") == [("patch", "running"), ("rekey", "waiting")], seconds=60)
    assert phases(farm, "node2") == [("patch", "running")]
    (tmp_path / "go").touch()

    _, errors = rekeying.communicate(timeout=240)
    assert rekeying.returncode == 0, errors
    assert farm.lab.api("node2").operation("patch").data["record"]["phase"] == "done"
    farm.wait("all know its end", lambda: not any(phases(farm, node) for node in NODES), seconds=60)
