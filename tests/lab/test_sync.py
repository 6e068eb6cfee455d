# SPDX-License-Identifier: Apache-2.0
"""Shared paths on a farm: farmctl, and the gate. The nodes share this machine's disk, so the path is relative."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys

import pytest

from farmd.client import Client
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.support.lab.sync import (
    NODES,
    codes,
    farmctl,
    home,
    must,
)

pytestmark = [pytest.mark.root, pytest.mark.lab]

SHARED = """
[[shared]]
path = "site"
validate_command = 'test ! -e "$FARMD_PATH.refuses"'
"""


def share(farm: Farm, tables: str = SHARED) -> None:
    text = (home(farm, "node1") / "farm.toml").read_text()
    Client(farm.lab.api("node1").path, 60).change_configuration(farm_toml=tables.join((text, "\n")))
    nodes = [host.name for host in farm.lab.plan.serving]
    farm.wait("each has an agent", lambda: all(farm.lab.api(n).sync().data["paths"] for n in nodes), seconds=60)


def owners(farm: Farm) -> set[str]:
    return {node for node, count in farm.buckets("node1").items() if count}


@pytest.fixture(scope="module")
def farm(module_farm) -> Farm:
    farm = module_farm(clients=1, witness=True, console=True)
    share(farm)
    (home(farm, "node1") / "site").mkdir()
    (home(farm, "node1") / "site/page").write_text("first")
    assert "version 1 is published" in must(farm, "node1", "sync", "-m", "the first")
    return farm


@pytest.fixture(autouse=True)
def logs(farm):
    yield
    for node in NODES:  # pytest shows this after a failure.
        print(
            node,
            (home(farm, node) / "state/sync/log").read_text(),
            (home(farm, node) / "farmd.log").read_text()[-4000:],
        )


def test_farmctl_publishes_without_moving_a_client_and_rolls_back_node_by_node(farm):
    pages = [home(farm, node) / "site/page" for node in NODES]
    epoch = farm.status("node1")["view"]["epoch"]
    pages[1].write_text("second")
    farm.wait("it is a finding", lambda: "sync-local-change" in codes(farm, "node2"))
    assert "changed     page" in must(farm, "node1", "sync", "--node", "node2", "--dry-run")
    pages[0].write_text("other")
    assert "node2 has unpublished changes that this would overwrite: page" in " ".join(
        farmctl(farm, "node1", "sync").stderr.split()
    )
    must(farm, "node1", "sync", "discard")
    assert json.loads(must(farm, "node2", "--json", "sync"))["data"]["version"] == 2
    assert [page.read_text() for page in pages] == ["second"] * 3

    farm.lab.kill_daemon("node3")
    farm.lab.start("node3")
    farm.wait("it is back", lambda: farm.lab.api("node3").sync().data["version"] == 2)
    assert farm.status("node1")["view"]["epoch"] == epoch
    assert "(node 3 of 3)" in farmctl(farm, "node3", "rollback", "release", "--yes").stderr

    assert [page.read_text() for page in pages] == ["first"] * 3
    assert "rollback to 1" in must(farm, "node1", "history")
    assert must(farm, "node1", "status", "--verbose").count("3  current") == 3
    farm.wait("all know it", lambda: farm.status("node1")["sync"][0]["nodes"] == dict.fromkeys(NODES, 3))
    assert "VERSION" in must(farm, "node1", "status", "--verbose", "--wait", "20")


@pytest.mark.parametrize("absence", ["cable", "crash", "leave"])
@pytest.mark.rotates(1)
def test_a_node_that_was_away_answers_no_client_until_it_has_the_version(farm, absence):
    lab, refuses = farm.lab, home(farm, "node3") / "site.refuses"
    farm.wait_serving(NODES)
    {"cable": lab.link_down, "crash": lab.kill, "leave": lambda node: lab.api(node).leave(within_s=1)}[absence]("node3")
    refuses.touch()
    if absence == "crash":  # Its sync agent lives on, and takes part for as long as node3 is a member.
        farm.wait_serving(["node1", "node2"])
    if absence == "leave":
        farm.wait("it has left", lambda: all(one.part != "daemon" for one in lab.status().hosts[2].processes))
    (home(farm, "node1") / "site/page").write_text(absence)
    must(farm, "node1", "sync")
    urls = [f"http://{VIP}:81/"] * 20
    asking = f"while :; do curl -s -m 1 -H 'Connection: close' {' '.join(urls)}; sleep 0.05; done"
    with subprocess.Popen(lab.command("client1", ["sh", "-c", asking]), stdout=subprocess.PIPE, text=True) as client:
        try:
            lab.link_up("node3") if absence == "cable" else lab.start("node3")
            farm.wait("it is a member again", lambda: farm.serves("node3"), seconds=60)
            farm.wait("it says why it waits", lambda: "sync-behind" in codes(farm, "node3"))
            farm.wait("the others say it", lambda: "sync-peer-behind" in codes(farm, "node1"))
            lab.kill_daemon("node3")
            lab.start("node3")
            farm.wait("its next farmd says it", lambda: "sync-behind" in codes(farm, "node3"))
            assert owners(farm) == {"node1", "node2"}
        finally:
            client.terminate()
            refuses.unlink()
        assert set(client.stdout.read().split()) == {"node1", "node2"}

    farm.wait_serving(NODES, seconds=60)
    assert (home(farm, "node3") / "site/page").read_text() == absence


def at_a_terminal(farm: Farm, typed: str, *words: str) -> subprocess.CompletedProcess[str]:
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, typed.encode())
        command = [sys.executable, "-m", "farmd.interfaces.cli", "--socket", str(farm.lab.api("node1").path), *words]
        return subprocess.run(command, stdin=terminal, capture_output=True, text=True, timeout=300, check=False)
    finally:
        os.close(keyboard)
        os.close(terminal)


def test_a_rollback_of_the_configuration_after_a_publication_asks_a_person_and_warns_a_script(make_farm):
    farm = make_farm(clients=1, console=True)
    share(farm)
    (home(farm, "node1") / "site").mkdir()
    for text in ("first", "second"):
        (home(farm, "node1") / "site/page").write_text(text)
        must(farm, "node1", "sync")
    advice = "`farmctl rollback release-2` undoes it"

    def is_shared() -> bool:
        return "[[shared]]" in (home(farm, "node1") / "farm.toml").read_text()

    offered = at_a_terminal(farm, "\n", "rollback")
    assert (offered.returncode != 0, "back to version 1" in " ".join(offered.stderr.split())) == (True, True), offered

    declined = at_a_terminal(farm, "\n", "rollback", "config")
    shown = " ".join(declined.stderr.split())
    assert (declined.returncode != 0, is_shared()) == (True, True), declined
    assert all(words in shown for words in ("-[[shared]]", "config-1", advice)), shown

    assert (farmctl(farm, "node1", "rollback").returncode, is_shared()) == (8, True)
    script = farmctl(farm, "node1", "rollback", "--yes")
    assert (script.returncode, is_shared(), advice in " ".join(script.stderr.split())) == (0, False, True), script

    agreed = at_a_terminal(farm, "y\n", "rollback")
    assert (agreed.returncode, is_shared(), advice in agreed.stderr) == (0, True, False), agreed
