# SPDX-License-Identifier: Apache-2.0
"""Operations that farmd starts for the console: they run in units of their own, and outlive its restarts."""

from __future__ import annotations

import base64
import hashlib
import re
from contextlib import suppress

import pytest

from farmd.base.errors import FarmError
from farmd.client import Client
from farmd.lab.farm import Farm
from farmd.lab.plan import GATEWAY, PORT_BY_ADDRESS, VIP
from tests.servers.bytecode import install_on_all
from tests.servers.conftest import newer

pytestmark = pytest.mark.lab

NODES = ["node1", "node2"]
PIECE = 512 << 10


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = module_servers(len(NODES), clients=1)
    install_on_all(lab, package)
    for node in NODES:
        lab.server(node).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
    init = ["farmctl", "init", "--timing", "slow", "--vip", str(VIP), "--port", str(PORT_BY_ADDRESS)]
    began = lab.server("node1").run(init)
    line = re.search(r"farmctl join \S+ \S+", began.stdout)
    assert line, began.stderr
    for node, command in (("node2", line[0].split()), ("node1", ["farmctl", "status", "--wait"])):
        done = lab.server(node).run(command)
        assert done.returncode == 0, done.stderr
    return lab


@pytest.fixture
def api(lab):
    return Client(lab.server("node1").path("/run/farmd/api.sock"), timeout_s=30)


def ended(lab, ask):
    """What `ask` answers once the operation has an outcome."""
    data = {}

    def has_ended():
        with suppress(FarmError):  # farmd restarts.
            data.update(ask().data)
        return any(one["outcome"] for one in data.get("steps", ()))

    try:
        Farm(lab).wait("the operation ends", has_ended, seconds=600)
    finally:
        print(data)
    assert data["steps"][-1]["outcome"] == "done"
    return data


def test_an_upgrade_of_all_servers_reports_its_steps_and_its_end(lab, api, package, tmp_path):
    data = newer(package, tmp_path).read_bytes()
    for offset in range(0, len(data), PIECE):
        api.send_package(offset, base64.b64encode(data[offset : offset + PIECE]).decode())
    api._call("POST", "/v1/upgrade", "Upgrade", {"sha256": hashlib.sha256(data).hexdigest(), "everywhere": True})

    state = ended(lab, api.upgrade_state)

    upgraded = [(one["node"], one["values"]["version"]) for one in state["steps"] if one["step"] == "upgraded"]
    assert upgraded == [("node2", "9.9.9"), ("node1", "9.9.9")]
    assert state["of_all"].endswith("all servers run the new version")

    def outcomes():
        return [
            one["data"]["outcome"] for one in api.events(after=-100).data["events"] if one["type"] == "upgrade.ended"
        ]

    Farm(lab).wait("the end is logged", lambda: outcomes() == ["done"], seconds=30)


def test_a_removal_reports_its_steps(lab, api):
    api._call("POST", "/v1/members/node2/remove", "Operation", {})

    removal = ended(lab, lambda: api._call("GET", "/v1/errands/removal", "Errand"))

    assert [one["values"]["keys"] for one in removal["steps"] if one["step"] == "rekey"] == ["add", "use", "drop"]
    assert "node2 is no longer a member" in removal["text"]
    assert [one["name"] for one in api.status().data["members"]] == ["node1"]
