# SPDX-License-Identifier: Apache-2.0
"""A shop's workers end, hang, freeze, and lose their database or their node. Nobody has to start anything."""

import shutil
import time
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from tests.servers import misfortunes
from tests.servers.customers import Customers
from tests.servers.database import must
from tests.servers.shop import open_shop

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]

BEAT = """
[worker.beat]
command = "trap '' TERM; while sleep 1; do test -e ~/.cache/hang-$$ || touch /tmp/beat; done"
stop_timeout = "2s"
health = '''
id -un > ~/.cache/checker
if touch ~/undeclared 2>/dev/null; then exit 9; fi
test -n "$DATABASE_URL"
test -n "$(find /tmp/beat -newermt '-5 seconds')"
'''
health_timeout = "12s"
"""
WEB, MAIL, THUMBS, CHECKED = (
    f"farm-app-shop@{name}" for name in ("web", "worker-mail", "worker-thumbs", "worker-beat")
)
OWNER = "node3"
SOURCE = "/srv/next"


@pytest.fixture(scope="module")
def shop(package):
    """The shop with a second single worker, which has a check. Both run on the node without a database."""
    with open_shop(package) as shop:
        shutil.copytree(Path(__file__).with_name("shop_app"), shop.server("node1").path(SOURCE))
        with shop.server("node1").path(f"{SOURCE}/farm-app.toml").open("a") as file:
            file.write(BEAT)
        must(shop, "node1", "farmctl", "deploy", SOURCE, "--yes")
        for verb in ("stop", "start"):
            for node in ("node2", "node1"):
                must(shop, node, "farmctl", "module", verb, "shop-jobs", "--yes")
            wait(shop, "the workers have moved", lambda: shop.running(MAIL) == shop.running(CHECKED) == [OWNER])
        shop.wait_healthy()
        yield shop


def wait(shop, what, condition, seconds=60):
    try:
        Farm(shop).wait(what, condition, seconds=seconds)
    except Exception as error:
        error.add_note(shop.report(30))
        raise


def starts(shop):
    """Return the processes of each unit of the shop, by node and unit."""
    units = ((node, unit) for node in shop.nodes for unit in (WEB, MAIL, THUMBS, CHECKED))
    return {place: set(misfortunes.processes(shop, *place)) for place in units}


def restarted(shop, before):
    """Return the units that run now, and have none of the processes from `before`."""
    return {place for place, pids in starts(shop).items() if pids and not pids & before[place]}


def failing_workers(shop):
    status, data = shop.check(OWNER)
    problems = (problem for problem in data["problems"] if problem["code"] == "worker-fails")
    return {problem["values"]["worker"] for problem in problems} if status else set()


def test_only_what_ends_hangs_or_is_frozen_is_restarted(shop):
    assert must(shop, OWNER, "cat", "/srv/farm/shop/home/.cache/checker").strip() == "app-shop"
    before = starts(shop)
    pid = must(shop, OWNER, "systemctl", "show", "--value", "--property=MainPID", CHECKED).strip()
    must(shop, OWNER, "touch", f"/srv/farm/shop/home/.cache/hang-{pid}")
    must(shop, "node1", "systemctl", "kill", "--signal=KILL", THUMBS)
    must(shop, "node2", "systemctl", "freeze", WEB)
    expected = {(OWNER, CHECKED), ("node1", THUMBS), ("node2", WEB), (OWNER, THUMBS)}
    with misfortunes.frozen(shop, OWNER, THUMBS):
        wait(shop, "all four are restarted", lambda: restarted(shop, before) >= expected, seconds=90)
    shop.wait_healthy()
    assert restarted(shop, before) == expected


def test_workers_that_end_without_their_database_work_again_when_it_is_back(shop):
    before, primary = starts(shop), shop.primary()
    standby = "node1" if primary == "node2" else "node2"
    with Customers(shop) as customers:
        customers.wait_served()
        for node in (standby, primary):
            must(shop, node, "farmctl", "module", "stop", "db", "--yes")
        wait(shop, "both are a problem", lambda: failing_workers(shop) == {"mail", "thumbs"})
        until_s = time.monotonic() + 45  # Through the first tries, and one of the longest pauses.
        while time.monotonic() < until_s:
            assert failing_workers(shop) == {"mail", "thumbs"}
        print(shop.server(OWNER).run(["farmctl", "status"]).stdout)
        for node in (primary, standby):
            must(shop, node, "farmctl", "module", "start", "db", "--yes")
        customers.wait_served()
        shop.wait_healthy()
    assert (OWNER, CHECKED) not in restarted(shop, before)
    assert shop.running(MAIL) == [OWNER]


def test_single_workers_leave_a_node_without_processes_and_never_run_twice(shop):
    def have_moved():
        places = [shop.running(unit) for unit in (MAIL, CHECKED)]
        assert all(len(nodes) <= 1 for nodes in places), places
        return all(nodes not in ([], [OWNER]) for nodes in places)

    with misfortunes.no_processes(shop, OWNER):
        wait(shop, "they run elsewhere", have_moved, seconds=90)
    shop.wait_healthy()


def test_a_release_whose_worker_never_passes_its_check_is_undone(shop):
    file = shop.server("node1").path(f"{SOURCE}/farm-app.toml")
    file.write_text(file.read_text().replace("touch /tmp/beat", "touch /tmp/other"))
    done = shop.server("node1").run(
        ["farmctl", "--json", "deploy", SOURCE, "--yes", "--check-timeout", "10"], timeout=300
    )
    assert done.returncode
    assert "worker-beat" in done.stdout + done.stderr
    shop.wait_healthy()
    assert "/tmp/beat; done" in must(shop, "node1", "cat", "/srv/farm/shop/release/farm-app.toml")
