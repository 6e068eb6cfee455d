# SPDX-License-Identifier: Apache-2.0
"""PostgreSQL's primary dies while its standby catches up, on ext4."""

from __future__ import annotations

import re

import pytest

from farmd.lab.farm import Farm
from farmd.model.cluster.nodes import Power
from tests.servers.database import add_database, cloned_farm, get_power, lose_power, must, sql

pytestmark = pytest.mark.lab


def test_no_story_reports_a_takeover_and_a_forced_promotion_serves_all_old_rows(make_servers):
    lab = cloned_farm(make_servers)
    wait = Farm(lab).wait
    add_database(lab)
    sql(lab, "CREATE TABLE old AS SELECT generate_series(1, 1000) AS n")
    sql(lab, "CHECKPOINT")
    must(lab, "node1", "farmctl", "mirror", "resync", "db", "--limit", "1")
    lab.power("node2", Power.OFF)
    sql(lab, "UPDATE old SET n = 0; CREATE TABLE new AS SELECT generate_series(1, 500000)")
    sql(lab, "CHECKPOINT")
    get_power(lab, "node2")
    lab.server("node2").wait_up()

    def standby():
        return lab.api("node2").mirror("db").data

    def story():
        return must(lab, "node2", "farmctl", "why", "last").splitlines()[0]

    wait("the resync changes the replica", lambda: "is kept" in standby()["why"], seconds=120)
    lose_power(lab, "node1")
    wait("the standby is alone", lambda: standby()["has_snapshot"], seconds=60)
    wait("the story tells the outage", lambda: re.search("nobody served .*db|could not take db", story()), seconds=60)
    assert not re.search("moved to node2|node2.* took its clients", must(lab, "node2", "farmctl", "why"))

    must(lab, "node2", "farmctl", "node", "promote", "db", "--accept", "stale")

    wait("the VIP answers", lambda: sql(lab, "SELECT 1") == "1\n", seconds=60)
    assert sql(lab, "SELECT count(*), sum(n), to_regclass('new') FROM old") == "1000|500500|\n"
