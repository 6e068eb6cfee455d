# SPDX-License-Identifier: Apache-2.0
"""A stack on all nodes has no data and no database of which each node has its own, unless its module names them."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.base.findings.catalogue.stacks import STACK_UNFIT
from farmd.config.module.declared_data import with_declared_data
from farmd.config.module.reader import parse_module
from farmd.config.stacks import ComposeSettings
from farmd.control.operations.compose import deploy
from farmd.control.operations.compose.release import refuse_spread_data
from farmd.daemon.modules.preparing import stacks as daemon_stacks
from farmd.model.rolling import ReleaseOrder
from farmd.modules.compose import node_files, review, translation
from farmd.modules.compose.stack import StackImage
from tests.raising import raises_kind
from tests.unit.modules.compose.shop import bind, port, shop, volume

TEXT = translation.module_text("shop", ComposeSettings("shop"), "192.0.2.100", mirror={}, site={})


def web(*mounts, **more):
    binds = [mount["source"] for mount in mounts if mount["type"] == "bind"]
    return shop("web", is_mirrored=False, data_binds=binds, web={"volumes": list(mounts), **more})


def with_image_volume(stack):
    return replace(stack, images={"web": StackImage("shop-web:2", "sha256:dd", ["/var/cache/"])})


KEEPING = {
    "data": web(volume("data", "/data")),
    "web:/spool": web({"type": "volume", "target": "/spool"}),
    "web:/var/cache": with_image_volume(web()),
    "var/db": web(bind("/srv/shop/var/db", "/db")),
    "/srv/files": web(bind("/srv/files", "/files")),
    "3306": web(ports=[port(3306, 3306)]),
    "15432": web(ports=[port(15432, 5432)]),
}


@pytest.mark.parametrize("name", KEEPING)
def test_a_release_that_brings_such_data_is_refused_until_the_module_declares_them(name):
    stack = KEEPING[name]
    for earlier in (None, web()):
        with raises_kind(STACK_UNFIT) as caught:
            refuse_spread_data(stack, "shop", with_declared_data(TEXT, ["other"], ()), earlier)
        assert f"--disposable {name}" in caught.value.values["obstacles"]
    for declared in (([name], ()), ((), [name])):
        refuse_spread_data(stack, "shop", text := with_declared_data(TEXT, *declared), None)
        module = parse_module(text, Path("shop/module.toml"))
        assert (*module.disposable, *module.replicated) == (name,)


@pytest.mark.parametrize("name", KEEPING)
def test_what_the_live_release_has_holds_up_no_deployment_and_a_mirror_needs_no_declaration(name):
    refuse_spread_data(KEEPING[name], "shop", TEXT, KEEPING[name])
    assert review.spread_names(replace(KEEPING[name], is_mirrored=True)) == set()


def test_one_volume_in_place_of_another_is_new():
    with raises_kind(STACK_UNFIT):
        refuse_spread_data(KEEPING["var/db"], "shop", TEXT, KEEPING["data"])


def test_uploads_and_what_is_read_only_on_a_file_server_or_in_memory_need_no_declaration():
    uploads = web(volume("data", "/data"), bind("/srv/files/a", "/a"), bind("/srv/shop/media", "/media"))
    assert review.unshared_data(uploads, ["data", "/srv/files", "media"]) == []
    assert review.spread_names(web(volume("data", "/data", read_only=True), {"type": "tmpfs", "target": "/t"})) == set()
    assert review.spread_names(with_image_volume(web(tmpfs=["/var/cache"]))) == set()
    on_nfs = {"volumes": {"data": {"name": "shop_data", "driver_opts": {"type": "nfs"}}}}
    assert review.unshared_data(shop(is_mirrored=False, declared=on_nfs)) == []


def test_a_database_that_only_the_files_other_modules_reach_counts_too():
    assert review.spread_names(shop("db", is_mirrored=False)) == {"data", "5432"}


def deployment_of(stack, folder, **order):
    """Return the run of an order for `stack`, as the API takes one without farmctl's checks."""
    node_files.save(stack, folder / "stack.json")
    return Mock(
        order=deploy.StackOrder("shop", ReleaseOrder(source=str(folder)), **order), state=deploy.StackProgress()
    )


@pytest.mark.parametrize("is_first", [True, False])
def test_the_runner_refuses_an_order_before_it_changes_a_module(tmp_path, monkeypatch, is_first):
    monkeypatch.setattr(deploy, "module_texts", lambda _: {} if is_first else {"shop": TEXT})
    monkeypatch.setattr(deploy, "released_stack", lambda *_: web())
    monkeypatch.setattr(deploy, "remove_unpacked", Mock())
    deployment = deployment_of(KEEPING["data"], tmp_path, new_modules={"shop": TEXT} if is_first else {})
    with raises_kind(STACK_UNFIT):
        list(deploy._deploy(deployment))
    assert deployment.cluster.mock_calls == []


@pytest.mark.parametrize(("declared", "codes"), [((), ["stack-data-on-each-node"]), (("data",), [])])
async def test_the_status_names_undeclared_data_of_a_live_stack(monkeypatch, declared, codes):
    module = parse_module(with_declared_data(TEXT, declared, ()), Path("shop/module.toml"))
    monkeypatch.setattr(node_files, "load_stack", lambda _: KEEPING["data"])
    monkeypatch.setattr(daemon_stacks.ContainerEngine, "containers", lambda *_: [])
    monkeypatch.setattr(daemon_stacks, "lacking_images", lambda *_: [])
    findings = await daemon_stacks.ComposeStacks(Mock(), Mock(), Mock())._examine(module)
    assert [finding.kind.code for finding in findings] == codes
