# SPDX-License-Identifier: Apache-2.0
"""`farmctl sync` leaves a deployed folder alone on all nodes, unless it is named."""

import shutil
from dataclasses import replace

import pytest

from farmd.base.findings.catalogue.sync import SYNC_SOURCE_LOST
from farmd.files.shared_paths import turns
from farmd.files.shared_paths.deployed import deployed_in
from farmd.files.shared_paths.versions import Version
from tests.raising import raises_kind
from tests.unit.files.shared_paths.cluster import SITE, Deploying, assert_equal, refusal

pytestmark = pytest.mark.root


@pytest.fixture
def deploy(tmp_path, monkeypatch):
    monkeypatch.setattr(turns, "ABANDONED_S", 100)

    def run(agent, page, target="site/shop"):
        (release := tmp_path / "release").mkdir(exist_ok=True)
        (release / "page").write_text(page)
        assert Deploying(agent, release, target).end("commit") is None

    return run


@pytest.fixture
def cluster(make_cluster, deploy):
    cluster = make_cluster(2, SITE)
    deploy(cluster.agents[0], "first")
    return cluster


def texts(cluster, name):
    return [(agent.site / name).read_text() if (agent.site / name).exists() else None for agent in cluster.agents]


def reported(steps, wanted):
    return [(values["folder"], values["names"]) for step, _, values in steps if step == wanted]


@pytest.mark.parametrize("request_", [{}, {"paths": ["site"]}, {"accept": ["overwrite"]}])
def test_each_nodes_own_file_survives_a_sync_and_the_next_deployment(cluster, deploy, request_):
    one, two = cluster.agents
    one.write("shop/.env", "one")
    two.write("shop/.env", "two")
    two.write("news", "news")

    for verb in ("compare", "publish"):
        steps = two.do(verb, **request_)
        assert reported(steps, "deployed-spared") == [(str(two.site / "shop"), "shop/.env")]

    assert (texts(cluster, "news"), texts(cluster, "shop/.env")) == (["news", "news"], ["one", "two"])
    assert [agent.poll()["changes"] for agent in cluster.agents] == [[{"name": "shop/.env", "kind": "added"}]] * 2
    assert one.do()[-1][0] == "unchanged"
    deploy(one, "second")
    assert (texts(cluster, "shop/page"), texts(cluster, "shop/.env")) == (["second", "second"], ["one", "two"])


def test_an_edit_in_a_deployed_folder_holds_up_no_sync_or_rollback_beside_it(cluster):
    one, two = cluster.agents
    two.write("shop/page", "edited")
    one.write("news", "news")

    one.do()
    one.do("roll_back")

    assert (texts(cluster, "shop/page"), texts(cluster, "news")) == (["first", "edited"], [None, None])


def test_a_named_folder_is_published_alone_and_with_a_warning(cluster):
    one, _ = cluster.agents
    one.write("shop/page", "mended")
    one.write("news", "news")

    steps = one.do(paths=[f"{one.site}/shop/"])

    assert reported(steps, "deployed-changed") == [(str(one.site / "shop"), "shop/page")]
    assert (texts(cluster, "shop/page"), texts(cluster, "news")) == (["mended", "mended"], ["news", None])
    one.write("shop/.env", "one")
    one.do()
    assert (texts(cluster, "shop/.env"), texts(cluster, "news")) == (["one", None], ["news", "news"])


def test_only_a_deployed_folder_can_be_named_and_not_for_a_rollback(cluster):
    one, _ = cluster.agents

    assert refusal(one, paths=["site/css"]).finding == "not-shared"
    assert refusal(one, "roll_back", paths=["site/shop"]).finding == "not-shared"


def test_a_whole_deployed_path_is_published_only_by_its_name(cluster, deploy):
    one, _ = cluster.agents
    deploy(one, "whole", "site")
    one.write(".env", "one")

    one.do()
    assert texts(cluster, ".env") == ["one", None]
    one.do(paths=["site"])
    assert texts(cluster, ".env") == ["one", "one"]


def test_a_folder_whose_removal_was_published_is_no_longer_deployed_unless_that_is_undone(cluster):
    one, two = cluster.agents
    shutil.rmtree(one.site / "shop")
    one.do()
    assert texts(cluster, "shop/page") == [None, "first"]

    one.do(paths=["site/shop"])
    assert (texts(cluster, "shop/page"), deployed_in(two.node.ledger["site"].history)) == ([None, None], ())

    one.do("roll_back")
    assert deployed_in(two.node.ledger["site"].history) == ("shop",)


@pytest.mark.parametrize(
    ("request_", "left"),
    [
        ({}, []),
        ({"paths": ["site/shop"]}, ["news"]),
        ({"paths": ["site"], "roll": "rejected"}, ["shop/.env"]),
    ],
)
def test_a_discard_undoes_all_or_a_named_folder_or_what_a_sync_would_publish(cluster, request_, left):
    one, _ = cluster.agents
    one.write("shop/.env", "one")
    one.write("news", "news")

    one.do("discard", **request_)

    assert [change["name"] for change in one.poll()["changes"]] == left
    assert [name for name in ("news", "shop/.env") if (one.site / name).exists()] == left


def test_an_emptied_path_is_erased_whole_if_that_is_accepted(cluster):
    one, two = cluster.agents
    shutil.rmtree(one.site)
    one.site.mkdir()

    for verb in ("compare", "publish"):
        with raises_kind(SYNC_SOURCE_LOST):
            one.do(verb)
    one.do("compare", accept=["empty"])
    one.do(accept=["empty"])

    assert list(two.site.iterdir()) == []
    assert_equal(cluster, 3)


def test_auto_publishes_around_a_deployed_folder(make_cluster, deploy):
    cluster = make_cluster(2, replace(SITE, auto=True))
    one, _ = cluster.agents
    deploy(one, "first")
    one.write("shop/.env", "one")
    one.write("news", "news")

    one.poll()

    assert (texts(cluster, "news"), texts(cluster, "shop/.env")) == (["news", "news"], ["one", None])


def test_a_version_from_an_older_node_does_not_end_the_protection():
    assert deployed_in([Version(1, deployed=("shop",)), Version(2)]) == ("shop",)
