# SPDX-License-Identifier: Apache-2.0
"""One configuration for all nodes, under load: applied on one, in force on all, taken back, fetched by who was away."""

from __future__ import annotations

import pytest

from farmd.config.farm.values import Delivery
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.netns import ProcessRole
from tests.lab.conftest import MakeFarm
from tests.lab.reloads import file_of, replaced, rewrite
from tests.lab.traffic import traffic
from tests.support.lab.apply import (
    NODES,
    PATIENCE_S,
    ctl,
    ports,
    with_port,
)
from tests.support.lab.faults import part_pid

pytestmark = [pytest.mark.root, pytest.mark.lab]


@pytest.fixture(scope="module")
def farm(module_farm: MakeFarm) -> Farm:
    return module_farm(console=True)


def test_what_one_node_applies_is_in_force_on_all_and_no_client_notices(farm: Farm) -> None:
    with_port(farm, "node1", 8001)
    with traffic(farm) as running:
        before = running.tally()
        applied = ctl(farm, "node1", "apply")
        farm.wait("all have the new rule", lambda: all(8001 in ports(farm, node) for node in NODES), seconds=PATIENCE_S)
        since = running.tally().since(before)

    assert applied.returncode == 0, applied.stderr
    assert "+port = 8001" in applied.stderr
    assert since.whole, since
    assert "8001" in file_of(farm, "node3").read_text()
    assert "root on node1" in ctl(farm, "node2", "history").stdout


@pytest.mark.rotates(2, group="variants")
def test_an_apply_of_unchanged_files_replaces_what_another_node_has_reloaded(farm: Farm) -> None:
    def is_pending() -> bool:
        return any("is not in force" in one["text"] for one in farm.status("node1")["problems"])

    with_port(farm, "node2", 8099)
    assert ctl(farm, "node2", "node", "reload").returncode == 0
    farm.wait("node1 knows of it", is_pending, seconds=PATIENCE_S)

    applied = ctl(farm, "node1", "apply")

    assert applied.returncode == 0, applied.stderr
    assert "port = 8099" not in file_of(farm, "node2").read_text()
    farm.wait("no node offers it", lambda: not is_pending(), seconds=PATIENCE_S)
    file_of(farm, "node2").with_name("farm.toml.edited").unlink()


def test_an_error_is_named_and_changes_nothing(farm: Farm) -> None:
    text = file_of(farm, "node1").read_text()
    rewrite(farm, ["node1"], replaced('timing = "default"', 'timing = "glacial"'))

    refused = ctl(farm, "node1", "apply")

    assert refused.returncode == 9
    assert "farm.toml:" in refused.stderr
    assert "glacial" in refused.stderr
    file_of(farm, "node1").write_text(text)
    assert ctl(farm, "node1", "apply", "--dry-run").stdout == "nothing would change\n"


@pytest.mark.rotates(2, group="variants")
def test_a_change_that_nobody_confirms_takes_itself_back(farm: Farm) -> None:
    """The change has a new heartbeat port, which the firewalls block once it is in force. So nobody serves."""
    firewall = "table inet closed { chain input { type filter hook input priority 0; udp dport 4900 drop; }; }"
    rewrite(farm, ["node2"], replaced("[farm]\n", "[farm]\nport = 4900\n"))
    with_port(farm, "node2", 8002)
    assert ctl(farm, "node2", "apply", "--confirm", "45").returncode == 0  # Each farmd must restart within that time.
    farm.wait("it is in force", lambda: all(8002 in ports(farm, node) for node in NODES), seconds=PATIENCE_S)
    last = farm.last_event("node1")
    for node in NODES:
        assert farm.lab.exec(node, ["nft", firewall]).returncode == 0
    farm.wait(
        "node1 stops serving", lambda: any("lease lost" in one["text"] for one in farm.events("node1", after=last))
    )

    def told(text: str) -> bool:
        return any(text in event["text"] for event in farm.events("node1"))

    farm.wait("node1 has taken it back", lambda: told("nobody confirmed"), seconds=PATIENCE_S)
    farm.wait("it is gone everywhere", lambda: not any(8002 in ports(farm, node) for node in NODES), seconds=PATIENCE_S)

    assert "8002" not in file_of(farm, "node2").read_text()
    farm.wait_serving(NODES, seconds=PATIENCE_S)


@pytest.mark.rotates(2, group="variants")
def test_who_was_away_has_it_before_it_serves_and_can_be_rolled_back(farm: Farm) -> None:
    farm.lab.kill("node3")
    farm.wait_serving(NODES[:2], seconds=PATIENCE_S)
    with_port(farm, "node1", 8003)
    applied = ctl(farm, "node1", "apply", "--confirm", "300")
    assert applied.returncode == 0, applied.stderr
    assert "node3" in applied.stdout
    assert ctl(farm, "node1", "cluster", "confirm").returncode == 0

    farm.lab.start("node3")
    farm.wait_serving(NODES, seconds=PATIENCE_S)
    assert 8003 in ports(farm, "node3")

    applied_text = file_of(farm, "node3").read_text()
    with_port(farm, "node3", 8013)
    assert "an edit that is not in force" in ctl(farm, "node3", "rollback").stderr
    file_of(farm, "node3").write_text(applied_text)
    assert ctl(farm, "node3", "rollback", "--yes").returncode == 0
    farm.wait("it is gone everywhere", lambda: not any(8003 in ports(farm, node) for node in NODES), seconds=PATIENCE_S)


@pytest.mark.rotates(2, group="variants")
def test_what_all_have_reloaded_is_what_later_changes_begin_with(farm: Farm) -> None:
    def wait_for(port: int, *, is_there: bool) -> None:
        farm.wait(
            "it is in force", lambda: all((port in ports(farm, n)) == is_there for n in NODES), seconds=PATIENCE_S
        )

    def reload_with(port: int) -> None:
        for node in NODES:
            with_port(farm, node, port)
            farm.lab.api(node).reload()
        wait_for(port, is_there=True)

    assert ctl(farm, "node1", "apply").returncode == 0  # There is a revision, also if this test runs alone.
    farm.wait_serving(NODES, seconds=PATIENCE_S)
    before = file_of(farm, "node1").read_text()
    reload_with(8004)
    file_of(farm, "node1").write_text(before)
    assert "Nobody will serve this any more" in ctl(farm, "node1", "node", "reload").stdout
    farm.wait(
        "diff says so",
        lambda: "node1 has loaded" in ctl(farm, "node2", "apply", "--dry-run").stdout,
        seconds=PATIENCE_S,
    )
    assert "-port = 8004" in ctl(farm, "node1", "apply").stderr
    wait_for(8004, is_there=False)

    reload_with(8005)
    assert ctl(farm, "node2", "apply", "--dry-run").stdout == "nothing would change\n"
    farm.lab.api("node2").change_configuration(keys="add")  # As `rekey` and `remove` do.
    assert "8005" in file_of(farm, "node2").read_text()


@pytest.mark.parametrize(("delivery", "flag"), [("flood", "flood"), ("multicast", "mcast_flood")])
@pytest.mark.rotates(2, group="variants")
def test_a_serving_farm_changes_its_delivery_only_if_the_switch_floods(
    make_farm: MakeFarm, delivery: str, flag: str
) -> None:
    farm = make_farm(nodes=2, delivery=Delivery.DIRECTED, console=True)
    rewrite(farm, ["node1"], replaced('"directed"', f'"{delivery}"'))

    def flood_to(host: str, how: str = "on") -> None:
        plan = farm.lab.plan
        setting = ["bridge", "link", "set", "dev", plan.host(host).links[0].port, flag, how]
        netns.tool(netns.enter(plan.switch, setting), subject=plan.switch)

    for node in ("node1", "node2"):
        flood_to(node, "off")
    reloaded = ctl(farm, "node1", "node", "reload")
    assert (reloaded.returncode != 0, "do not reach node1" in reloaded.stderr) == (True, True)
    for node in ("node1", "node2"):
        refused = ctl(farm, "node1", "apply")
        assert refused.returncode != 0
        assert f"do not reach {node}" in refused.stderr
        flood_to(node)
    assert "apply --confirm" in ctl(farm, "node1", "apply", "--dry-run").stdout
    applied = ctl(farm, "node1", "apply")
    assert applied.returncode == 0, applied.stderr


@pytest.mark.rotates(2, group="variants")
def test_changes_begin_with_the_new_name_of_a_renamed_farm(make_farm: MakeFarm) -> None:
    farm = make_farm(console=True)
    with_port(farm, "node1", 8001)
    assert ctl(farm, "node1", "apply").returncode == 0
    farm.wait("all have the new rule", lambda: all(8001 in ports(farm, node) for node in NODES), seconds=PATIENCE_S)
    renamed = replaced(f'name = "{farm.status("node1")["farm"]}"', 'name = "other"', 1)
    for node in NODES:
        assert ctl(farm, node, "node", "leave", "--force", "--within", "1").returncode == 0
    farm.wait("each farmd has ended", lambda: not any(part_pid(farm, node, ProcessRole.DAEMON) for node in NODES))
    rewrite(farm, NODES, renamed)
    for node in NODES:
        farm.lab.start(node)
    farm.wait_serving(NODES, seconds=PATIENCE_S)

    farm.wait("diff takes the new name", lambda: ctl(farm, "node1", "apply", "--dry-run").returncode == 0)
    assert "cannot be called" in ctl(farm, "node1", "rollback", "0").stderr
    assert 'name = "other"' in file_of(farm, "node1").read_text()
