# SPDX-License-Identifier: Apache-2.0
"""Releases that change the schema, under writing visitors, on three databases. The tests build on each other."""

import contextlib
import json
import time

import pytest

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.migrations import DATA_ONLY_FROM_OPERATION, ROLLBACK_NEEDS_DATA
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying.sync import sync
from farmd.control.operations.progress import run
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers.bytecode import install_on_all
from tests.servers.database import get_power, lose_power
from tests.servers.terminal import type_in
from tests.support.apps.guestbook import BROKEN, STORES, Guestbook
from tests.support.apps.ledger import AFTER_HOLD, join, wait_healthy
from tests.support.servers.bare import bare_servers

pytestmark = [pytest.mark.lab, pytest.mark.long]

NODES = ("node1", "node2", "node3")
NAMES = {"postgresql": "shop", "mariadb": "blog", "sqlite": "notes"}
OUTSIDE = """
name = "outside"
hosts = ["outside.example"]
https = false
migrate = "{migrate}"
migration = "maintenance"
web.command = "python3 -m http.server $PORT"
"""
on_each_store = pytest.mark.parametrize("store", STORES)


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = bare_servers(module_servers, len(NODES))
    install_on_all(lab, package)
    type_in(lab, "node1", f"farmctl init --vip {VIP}")
    for node in NODES[1:]:
        join(lab, node)
    return lab


def book_on(lab, store="postgresql"):
    """Return the application on `store` when its standby is ready. Its first use deploys it."""
    book = Guestbook(lab, NAMES[store], store)
    if book.run(f"test -e /srv/farm/{book.name}/prepared").returncode:
        assert book.deploy()[0] is None
    wait_healthy(lab, NODES[:1])
    return book


@contextlib.contextmanager
def unharmed_visitors(book):
    """Have visitors write during the block."""
    with book.visitors() as writes:
        book.statuses.clear()
        yield
        writes.wait_for_more()
    print(f"{len(writes.acknowledged)} writes, {len(writes.failed)} failed: {book.statuses}")
    assert book.statuses <= {200, AFTER_HOLD}
    assert set(writes.acknowledged) <= book.numbers()


def deploy_until(book, step):
    """Begin to deploy the written release, and return when that has reached `step`."""
    book.must("systemd-run --quiet --collect --same-dir farmctl deploy . --yes")
    until_s = time.monotonic() + 180
    while step not in [one["step"] for one in book.lab.api("node1").status().data["operations"]]:
        assert time.monotonic() < until_s
        time.sleep(0.05)


def changes_in(steps):
    return {change["text"]: change["is_harmless"] for change in steps["rehearsed"]["values"]["changes"]}


@on_each_store
def test_a_release_with_nothing_to_migrate_is_not_rehearsed(lab, store):
    book = book_on(lab, store)
    with unharmed_visitors(book):
        error, steps = book.deploy(mark="plain")

    assert (error, steps.keys() & {"probe", "rehearse", "suspend"}) == (None, {"probe"})
    assert (book.served(), book.last_change()["has_migration"]) == ([book.column, "plain"], False)


def test_visitors_wait_while_the_only_node_tries_a_broken_release(lab):
    book = book_on(lab, "sqlite")
    with unharmed_visitors(book):
        error, steps = book.deploy(web=BROKEN)

    assert (bool(error), steps.keys() >= {"hold", "revert"}, book.served()[1]) == (True, True, "plain")


@pytest.mark.parametrize("store", ["postgresql", "mariadb"])
def test_a_migration_that_only_adds_goes_node_by_node(lab, store):
    book = book_on(lab, store)
    with unharmed_visitors(book):
        error, steps = book.deploy('AddField("entry", "extra", models.PositiveIntegerField(null=True, db_index=True))')

    assert (error, "hold" in steps, set(changes_in(steps).values())) == (None, False, {True})
    assert book.last_change()["has_migration"]


@on_each_store
def test_a_renamed_column_fails_no_request(lab, store):
    book = book_on(lab, store)
    book.write(renames=True)
    plan = json.loads(book.must("farmctl --json deploy . --dry-run"))["data"]
    assert (f"book_entry.{book.column}" in plan["details"], book.served()[0] != book.column) == (True, True)

    with unharmed_visitors(book):
        error, steps = book.steps_of("deploy . --yes")

    assert (error, "hold" in steps, book.served()) == (None, True, [book.column])
    assert changes_in(steps)[f"adds the column book_entry.{book.column} (required)"] is False


@on_each_store
def test_a_migration_that_fails_on_the_real_rows_touches_nothing(lab, store):
    book = book_on(lab, store)
    before = book.served()
    with unharmed_visitors(book):
        error, steps = book.deploy(f'AlterField("entry", "{before[0]}", models.CharField(max_length=20, unique=True))')

    assert (error, "hold" in steps, book.served()) == ("migration-rehearsal-failed", False, before)
    assert (book.last_change()["is_rejected"], book.last_change()["has_migration"]) == (True, False)


@on_each_store
def test_a_release_that_migrates_and_does_not_start_goes_back_with_its_data(lab, store):
    book = book_on(lab, store)
    before = book.served()
    with unharmed_visitors(book):
        error, steps = book.deploy(renames=True, web=BROKEN)

    assert (error, steps.keys() >= {"migrate", "restore"}, book.served()) == ("release-fails-with-data", True, before)
    assert (book.last_change()["is_rejected"], book.last_change()["has_migration"]) == (True, False)


def test_a_large_database_is_copied_by_its_files_and_goes_back_whole(lab):
    book = book_on(lab)

    def ask(sql):
        return book.must(f'farmctl module shell {book.name} -- -Atc "{sql}"').strip()

    ask("CREATE TABLE ballast AS SELECT repeat('x', 1000) FROM generate_series(1, 150000)")
    before, position = book.served(), ask("SELECT pg_current_wal_lsn()")

    error, steps = book.deploy(renames=True, web=BROKEN)

    assert (error, "restore" in steps, book.served()) == ("release-fails-with-data", True, before)
    assert ask(f"SELECT count(*), pg_current_wal_lsn() - '{position}' < 50e6 FROM ballast") == "150000|t"
    ask("DROP TABLE ballast")


@on_each_store
def test_a_rollback_across_it_needs_consent_and_keeps_the_replaced_data(lab, store):
    book, rollback = book_on(lab, store), f"rollback release {NAMES[store]} --yes"
    before, earlier = book.served(), book.numbers()
    assert book.deploy(renames=True)[0] is None
    assert book.get("/write/7") == ""

    assert book.steps_of(rollback)[0] == "risk-not-accepted"
    assert book.steps_of(f"{rollback} --accept writes-dropped")[0] is None
    assert (book.served(), book.numbers()) == (before, earlier)
    assert book.last_change()["what"].endswith("with its data")

    assert book.steps_of(f"{rollback} --accept writes-dropped")[0] is None
    assert (book.served(), book.numbers()) == ([book.column], earlier | {7})


def test_no_other_door_takes_the_code_back_without_its_data(lab):
    book, api = book_on(lab), lab.api("node1")
    before, path = book.served(), f"/srv/farm/{book.name}/release"

    with pytest.raises(Refused) as refusal:
        api.begin_sync("rollback", [path], data={"schema": "any"}, yes=True)
    assert DATA_ONLY_FROM_OPERATION.matches(refusal.value)
    with pytest.raises(Refused) as refusal:
        run(sync(Clients(api.path), "rollback", [path], yes=True))
    assert (ROLLBACK_NEEDS_DATA.matches(refusal.value), book.served()) == (True, before)


def test_an_abort_during_the_migration_brings_the_data_back(lab):
    book = book_on(lab)
    before = book.served()
    rename = f'RenameField("entry", "{before[0]}", "other")'
    book.write(rename, 'RunSQL("SELECT pg_sleep(8)")')
    with unharmed_visitors(book):
        deploy_until(book, "migrate")
        book.must("farmctl deploy --abort shop", "node2")

    assert (book.served(), book.last_change()["has_migration"]) == (before, False)


def test_without_a_copy_a_failed_migration_stays_in_maintenance_until_a_person_decides(lab):
    """farmd does not run this application's database."""
    outside = Guestbook(lab, "outside", None)

    def deploy(mark, migrate):
        outside.must(f"echo {mark} >mark; cat >farm-app.toml <<'END'{OUTSIDE.format(migrate=migrate)}END")
        return outside.steps_of("deploy . --yes")

    assert deploy("one", "true")[0] is None
    error, steps = deploy("two", "true")
    assert (error, "suspend" in steps, outside.get("/mark")) == (None, True, "two\n")

    rollback = "rollback release outside --yes"
    assert outside.steps_of(rollback)[0] == "risk-not-accepted"
    assert (outside.steps_of(f"{rollback} --accept schema-stays")[0], outside.get("/mark")) == (None, "one\n")

    assert deploy("three", "false")[0] == "migration-failed"
    assert (outside.get("/mark"), AFTER_HOLD in outside.statuses) == (None, True)
    outside.must("farmctl deploy --abort outside")
    assert outside.get("/mark") == "one\n"
    outside.must("farmctl module remove outside --yes")


def test_additions_that_stay_after_a_failure_are_named(lab):
    book = book_on(lab)
    with unharmed_visitors(book):
        error, steps = book.deploy('CreateModel("Other", [("id", models.BigAutoField(primary_key=True))])', web=BROKEN)

    assert (bool(error), "migrated" in steps, book.last_change()["has_migration"]) == (True, True, True)


def test_all_nodes_build_at_once_beside_other_work_and_a_rollback_builds_nothing(lab):
    book = book_on(lab)
    prepare = 'prepare = "date +%s >built; until test -e /srv/go; do sleep 0.2; done; echo {0} >~/tool"'
    for node in NODES:
        book.must("touch /srv/go", node)
    assert book.deploy(keys=prepare.format("one"), mark="one")[0] is None
    for node in NODES:
        book.must("rm /srv/go", node)
    book.write(keys=prepare.format("two"), mark="two")
    book.must("systemd-run --quiet --same-dir --unit deploying farmctl deploy . --yes")
    is_building = "systemctl is-active farm-app-shop.prepare"
    for node in NODES:
        Farm(lab).wait("it builds", lambda node=node: not book.run(is_building, node).returncode, seconds=60)

    assert book_on(lab, "sqlite").deploy(mark="meanwhile")[0] is None
    assert (book.served()[1], book.must("cat /srv/farm/shop/home/tool")) == ("one", "one\n")
    for node in NODES:
        book.must("touch /srv/go", node)
    book.must("farmctl deploy --attach shop")
    assert book.served()[1] == "two"

    with unharmed_visitors(book):
        assert book.deploy(keys='prepare = "echo three >~/tool; false"')[0] == "release-command-failed"
        assert book.must("cat /srv/farm/shop/home/tool") == "two\n"
        changes = json.loads(book.must("farmctl --json history"))["data"]["changes"]
        error, steps = book.steps_of(f"rollback {[one['name'] for one in changes if one['number']][-1]} --yes")
    assert (error, "command" in steps) == (None, False)
    assert (book.served()[1], book.must("cat /srv/farm/shop/home/tool", "node3")) == ("one", "one\n")


def test_workers_on_a_node_that_is_away_need_consent(lab):
    book, keys = book_on(lab), 'worker.idle = { command = "sleep infinity", instances = "all" }'
    wait_healthy(lab, NODES)
    assert book.deploy(keys=keys)[0] is None
    before = book.served()
    lose_power(lab, "node3")
    Farm(lab).wait("the others serve", lambda: book.served() == before, seconds=60)

    assert (book.deploy(renames=True, keys=keys)[0], book.served()) == ("risk-not-accepted", before)
    assert book.steps_of("deploy . --yes --accept workers-unreached")[0] is None

    get_power(lab, "node3")
    wait_healthy(lab, NODES)
    assert book.column in book.must("cat /srv/farm/shop/release/book/models.py", "node3")


@pytest.mark.rotates(2)
@pytest.mark.parametrize(
    ("step", "node"), [("migrate", "node1"), ("trial", "node2"), ("keep", "node3"), ("resume", "node1")]
)
def test_after_a_power_cut_code_and_schema_match(lab, step, node):
    book = book_on(lab)
    wait_healthy(lab, NODES)
    book.write(renames=True)
    with book.visitors() as writes:
        deploy_until(book, step)
        lose_power(lab, node)
        other = "node2" if node == "node1" else "node1"
        Farm(lab).wait("the maintenance ends", lambda: not Farm(lab).status(other)["operations"], seconds=300)
        writes.wait_for_more()
        get_power(lab, node)
        wait_healthy(lab, NODES)
        failed = len(writes.failed)
        writes.wait_for_more()

    assert (len(writes.failed), set(writes.acknowledged) - book.numbers()) == (failed, set())
    assert len({book.must("cat /srv/farm/shop/release/book/models.py", node) for node in NODES}) == 1
