# SPDX-License-Identifier: Apache-2.0
"""Real sync agents build each release beside the live one, and keep the builds for the way back."""

import shutil
import threading

import pytest

from farmd.base.findings.catalogue.migrations import ROLLBACK_NEEDS_DATA
from farmd.base.findings.catalogue.releases import RELEASE_COMMAND_FAILED
from farmd.files.shared_paths.agent_calls import SyncRequest
from farmd.files.shared_paths.deployment import ReleaseJob
from farmd.model.migrations import DataLineage
from tests.raising import raises_kind
from tests.unit.files.shared_paths.applications.shop import APP, Shop, write
from tests.unit.files.shared_paths.cluster import Deploying


@pytest.fixture
def shop(tmp_path, monkeypatch):
    shop = Shop(tmp_path, monkeypatch)
    ReleaseJob(shop.first.node, SyncRequest(["site"]), lambda *_: None).clear()
    yield shop
    shop.cluster.close()


def deploy(shop, tool, **more):
    """Deploy a release whose `prepare` installs `tool` into its folder and its home."""
    shop.also_prepare = lambda release: [write(place, "tool", tool) for place in (release, release.with_name("home"))]
    return shop.deploy(**more)


def tools(shop):
    return {(agent.home / part / "tool").read_text() for agent in shop.cluster.agents for part in ("site", "home")}


def fail(release):
    write(release, "tool", "half")
    raise RELEASE_COMMAND_FAILED.error(key="prepare", path="shop", me="node", cause="no registry")


def test_a_failed_build_touches_nothing(shop):
    deploy(shop, "one")
    shop.also_prepare = fail

    assert (shop.deploy(), tools(shop)) == ("release-command-failed", {"one"})


def test_the_way_back_and_a_rollback_build_nothing(shop):
    deploy(shop, "one")
    deploy(shop, "two")
    deploy(shop, "three", end="abort")
    built = len(shop.builds)
    assert tools(shop) == {"two"}

    shop.first.do("roll_back", paths=["site"])

    assert (tools(shop), len(shop.builds)) == ({"one"}, built)


@pytest.mark.parametrize("has_registry", [True, False])
def test_a_rollback_after_a_new_secret_builds_again_if_it_can(shop, has_registry):
    deploy(shop, "one")
    deploy(shop, "two")
    shop.secrets, shop.builds = "second", []
    shop.also_prepare = (lambda release: None) if has_registry else fail

    steps = shop.first.do("roll_back", paths=["site"])

    assert (tools(shop), sorted(shop.builds)) == ({"one"}, ["node1", "node2"])
    assert ("build-kept" in [step for step, *_ in steps]) is not has_registry


def test_no_lock_is_held_during_a_build_and_the_deployment_then_takes_it(shop):
    deploy(shop, "one")
    may_end, shop.builds = threading.Event(), []
    shop.also_prepare = lambda release: may_end.wait(60)
    write(shop.source, "farm-app.toml", APP)
    building = Deploying(shop.first, shop.source, only_builds=True)
    building.until("received")

    ReleaseJob(shop.second.node, SyncRequest(["site"], scan=True), lambda *_: None).describe()
    may_end.set()

    assert sorted(building.until("built")["folders"]) == ["node1", "node2"]
    assert (Deploying(shop.first, shop.source).end("commit"), len(shop.builds)) == (None, 2)


def build(shop, page):
    write(shop.source, "farm-app.toml", APP)
    write(shop.source, "page", page)
    building = Deploying(shop.first, shop.source, only_builds=True, is_exact=True)
    building.until("built")
    for agent in shop.cluster.agents:
        agent.poll()


def test_a_deployment_neither_reads_nor_sends_again_what_was_built(shop):
    deploy(shop, "one")
    build(shop, "dropped")
    build(shop, "built")
    (shop.source / "page").write_text("too late")

    deploying = Deploying(shop.first, shop.source, is_exact=True)

    assert (deploying.until("received")["bytes"], deploying.end("commit")) == (0, None)
    assert {(agent.site / "page").read_text() for agent in shop.cluster.agents} == {"built"}
    assert [pack for pack in shop.first.home.rglob("*.pack") if b"dropped" in pack.read_bytes()] == []


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_built_release_is_read_again_after_a_restart_or_the_loss_of_the_store(shop, is_restarted):
    deploy(shop, "one")
    build(shop, "built")
    if is_restarted:
        shop.first.stop()
        shop.first.start()
        shop.cluster.view(*shop.cluster.agents)
    else:
        shutil.rmtree((tree := shop.first.node.trees["site"]).store.folder)
        shop.first.node.tidy(tree)
    shop.first.upkeep.follow_others()
    shop.first.poll()

    assert Deploying(shop.first, shop.source, is_exact=True).end("commit") is None
    assert {(agent.site / "page").read_text() for agent in shop.cluster.agents} == {"built"}


def test_sessions_go_along_and_what_was_compiled_stays_with_its_build(shop):
    def compile_views(text):
        def prepare(release):
            write(release, "storage/framework/views/page", text)
            if not (release / "storage/framework/sessions").exists():
                (release / "storage/framework/sessions").mkdir()

        return prepare

    for text in ("zero", "one", "two"):
        shop.also_prepare = compile_views(text)
        shop.deploy()
    shop.first.write("storage/framework/sessions/new", "")

    shop.first.do("roll_back", paths=["site"])

    assert (shop.first.site / "storage/framework/views/page").read_text() == "one"
    assert (shop.first.site / "storage/framework/sessions/new").exists()


def test_an_agent_that_dies_in_its_switch_returns_to_the_published_build(shop, monkeypatch):
    deploy(shop, "one")
    with monkeypatch.context() as dying:
        dying.setattr("farmd.files.shared_paths.transaction.Transaction.revert", lambda _: None)
        deploy(shop, "two", end="abort")
        for agent in shop.cluster.agents:
            agent.stop()
    assert tools(shop) == {"two"}
    built = len(shop.builds)

    for agent in shop.cluster.agents:
        agent.start()
        assert agent.poll()["state"] == "current"

    assert (tools(shop), len(shop.builds)) == ({"one"}, built)


def test_only_the_last_releases_and_one_failure_keep_their_builds(shop):
    for tool in "abcde":
        deploy(shop, tool)
    for tool in "xy":
        deploy(shop, tool, end="abort")

    shop.second.poll()

    kept = (folder for folder in (shop.second.home / "builds").iterdir() if folder.name.isdecimal())
    assert sorted((folder / "release/tool").read_text() for folder in kept) == ["c", "d", "y"]


def test_no_door_takes_the_code_back_across_a_migration_without_its_data(shop):
    deploy(shop, "one")
    deploy(shop, "two", data=DataLineage("270108120000"))
    deploy(shop, "three")
    shop.first.do("roll_back", paths=["site"])

    with raises_kind(ROLLBACK_NEEDS_DATA):
        shop.first.do("roll_back", paths=["site"], version=2)
    assert tools(shop) == {"two"}
