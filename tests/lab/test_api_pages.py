# SPDX-License-Identifier: Apache-2.0
"""The examples of docs/reference/api.md and client.md, against a real cluster."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from farmd.daemon.api.openapi import public_routes
from farmd.lab.plan import VIP
from tests.lab.application import LabModule
from tests.released.recordings import lost_keys
from tests.servers.documents import ROOT, blocks

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(300)]

API, CLIENT = ROOT / "docs/reference/api.md", ROOT / "docs/reference/client.md"
MAKE_TOKEN, DEFINE_API, *REQUESTS = blocks(API, "sh")


class Reader:
    """Runs the pages' code on a host of the lab, in one folder. Only addresses are replaced."""

    def __init__(self, farm, folder):
        self.farm, self.folder = farm, folder

    def run(self, host, program, code):
        address = str(self.farm.lab.plan.host("node1").addresses[0].ip)
        code = code.replace("192.0.2.100", str(VIP)).replace("192.0.2.11", address)
        enter = ["env", "-C", str(self.folder), f"PATH={Path(sys.executable).parent}:/usr/bin:/bin"]
        command = self.farm.lab.command(host, [*enter, program, "-c", code], own_files=True)
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert done.stdout or done.returncode == 0, f"{code}\n{done.stderr}"
        return done.stdout

    def ask(self, request):
        return json.loads(self.run("client1", "bash", DEFINE_API + request))


@pytest.fixture(scope="module")
def reader(module_farm, tmp_path_factory):
    farm = module_farm(clients=1, console=True, timing="slow")
    LabModule(farm)
    reader = Reader(farm, tmp_path_factory.mktemp("reader"))
    reader.run("node1", "bash", f"set -e\n{MAKE_TOKEN}")
    return reader


def test_the_python_examples_run(reader):
    on_a_node, elsewhere = blocks(CLIENT, "python")

    assert reader.run("node1", "python", on_a_node).split() == ["node1", "up", "node2", "up", "node3", "up", "UP"]
    assert "node2" in reader.run("client1", "python", elsewhere + "print('done')").removesuffix("done\n")
    reader.farm.wait_serving(["node1", "node2", "node3"], seconds=60)


def test_openapi_explains_each_public_route(reader):
    public = {}
    for path, methods in reader.ask("api /v1/openapi")["paths"].items():
        public |= {f"{name.upper()} {path}": said for name, said in methods.items() if said["tags"] == ["public"]}

    assert public.keys() == public_routes().keys()
    assert all(parameter["description"] for said in public.values() for parameter in said["parameters"])


@pytest.mark.parametrize(("word", "older"), [("switchover", "swap"), ("promote", "prim")])
def test_a_command_has_its_word_of_today_and_its_older_one(reader, word, older):
    answers = [reader.ask(f"api /v1/modules/web/{verb} --json {{}}")["data"] for verb in (word, older)]

    assert answers[0] == answers[1]
    assert answers[0]["code"] == "refused", "the module has no mirror"


@pytest.mark.parametrize(
    ("command", "shown"),
    list(zip(REQUESTS, blocks(API, "json"), strict=True)),
    ids=[text.split()[1] for text in REQUESTS],
)
def test_a_request_is_answered_as_the_page_shows(reader, command, shown):
    answer = reader.ask(command)

    assert answer["kind"] != "Error", answer
    assert list(lost_keys(json.loads(shown), answer["data"])) == []
    assert answer["data"].get("accepted", True)
