# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL with its data in an image, on whole servers: from `module add --image` to `module remove`."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers import database
from tests.servers.campaign import Campaign
from tests.servers.conftest import MakeServers
from tests.servers.database import PAIR, must, sql

pytestmark = pytest.mark.lab

DATA = "/var/lib/postgresql/15/main"
OLD = "SELECT count(*) FROM old"


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers) -> Lab:
    lab = database.cloned_farm(module_servers)
    must(lab, "node1", "sh", "-c", f"{database.LISTEN}systemctl restart postgresql@15-main")
    sql(lab, "CREATE TABLE t (client int, n int, PRIMARY KEY (client, n))", "10.77.0.11")
    sql(lab, "CREATE TABLE old AS SELECT generate_series(1, 1000)", "10.77.0.11")
    small = lab.server("node1").run(f"farmctl module add postgresql --vip {VIP} --with node2 --image 16M".split())
    assert "an image does not grow" in small.stderr
    database.add_module(lab, "postgresql", "db", "--image 2G")
    database.in_order(lab, "node1")
    return lab


def test_the_data_of_before_are_in_the_image(lab: Lab) -> None:
    assert must(lab, database.primary(lab), "findmnt", "-no", "SOURCE", DATA).split()[-1].startswith("/dev/loop")
    assert sql(lab, OLD) == "1000\n"


@pytest.mark.parametrize("harm", ["power", "trial", "frozen-reads", "cable", "swap", "mirror", "both"])
@pytest.mark.rotates(2)
def test_the_database_goes_on_and_loses_nothing(lab: Lab, tmp_path: Path, harm: str) -> None:
    Campaign(lab, tmp_path).turns([harm])


def test_a_database_whose_image_became_read_only_on_a_full_disk_heals_when_there_is_room(lab: Lab) -> None:
    node = database.primary(lab)
    other = database.other(node)
    database.lose_power(lab, other)
    script = f"""
        mkdir {DATA}/many; cd {DATA}/many; sync -f .
        fallocate -l $(( $(stat -f -c '%a * %S' /var/lib) )) /var/lib/filler; cat /dev/zero >/var/lib/rest
        for n in $(seq 20000); do mkdir $n || break; sync $n; done
        touch new 2>&1; cd /; sleep 5; rm /var/lib/filler /var/lib/rest
    """
    assert "Read-only" in must(lab, node, "sh", "-c", script)
    must(lab, node, "timeout", "180", "sh", "-c", f"until rm -r {DATA}/many; do sleep 1; done")
    database.get_power(lab, other)
    database.in_order(lab, node)
    assert sql(lab, OLD) == "1000\n"


def test_a_removed_module_gives_its_files_back_on_both_servers(lab: Lab) -> None:
    sql(lab, "INSERT INTO old VALUES (0)")
    primary = database.primary(lab)
    said = must(lab, database.other(primary), "farmctl", "module", "remove", "db", "--yes")
    assert "out of the image" in said
    assert f"restarts on {primary}" in said
    assert "on the node with the data" in lab.server("node1").run(["farmctl", "rollback"]).stderr
    for node in PAIR:
        database.wait_mirror_removed(lab, node)
        assert "farmd.image" not in must(lab, node, "ls", DATA)
        assert "farmd.conf" not in must(lab, node, "systemctl", "cat", "postgresql@15-main")
        must(lab, node, "systemctl", "start", "postgresql@15-main")
        assert sql(lab, OLD, str(lab.plan.host(node).addresses[0].ip)) == "1001\n"


def test_the_removal_of_a_mirror_says_that_a_damaged_image_stays(lab: Lab) -> None:
    script = """
        mkdir -p /srv/bad; echo damaged >/srv/bad/farmd.image
        farmctl mirror create bad --directory /srv/bad --image 64M --number 1 --no-tls \\
            --listen 10.77.0.13:7890 --peer 10.77.0.12:7890
        farmctl mirror start bad; farmctl mirror stop bad
    """
    must(lab, "node3", "sh", "-ec", script)
    assert "still in the image" in must(lab, "node3", "farmctl", "mirror", "remove", "bad")
