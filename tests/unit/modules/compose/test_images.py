# SPDX-License-Identifier: Apache-2.0
"""Which image a release gets, and how a node gets it. The engine is a stand-in; tests/servers has the real stores."""

from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from farmd.base.findings.catalogue.applications import STACK_NOT_PERMITTED
from farmd.base.findings.catalogue.stacks import STACK_IMAGE_UNAVAILABLE
from farmd.config import stacks
from farmd.control.operations.compose import images as operation
from farmd.control.operations.progress import run
from farmd.files.shared_paths.applications import stack_images
from farmd.modules.compose import images
from farmd.modules.compose.stack import StackImage
from tests.raising import raises_kind
from tests.unit.modules.compose.shop import bind, shop

LIVE = shop("db")
PINNED = LIVE.pinned_name("shop", "db")
HOLLOW = {"Id": "sha256:cc", "RootFS": {"Type": ""}}


def image(ident, layer="sha256:01", created="2026-02-01T10:00:00.123456789Z", **config):
    return {"Id": ident, "Created": created, "RootFS": {"Layers": [layer]}, "Config": config}


class Engine:
    """Has images by name. `loaded` is what an archive from another node brings."""

    def __init__(self, known, loaded=None):
        self.known, self._loaded = known, loaded

    def find(self, _kind, name):
        return self.known.get(name) or next((item for item in self.known.values() if item["Id"] == name), None)

    def tag(self, name, new_name):
        self.known[new_name] = self.find("images", name)

    def load(self, _archive):
        self.known[PINNED] = self._loaded

    def ask(self, path, method):
        assert method == "DELETE"
        self.known.pop(path.removeprefix("/images/"), None)


@pytest.mark.parametrize(
    ("new", "kept_id"),
    [
        (image("sha256:ee", created="2026-03-01T00:00:00Z"), "sha256:cc"),
        (image("sha256:ee", layer="sha256:02"), "sha256:ee"),
        (image("sha256:ee", Env=["A=1"]), "sha256:ee"),
    ],
)
def test_an_image_keeps_its_id_in_a_release_unless_layers_or_settings_differ(new, kept_id):
    engine = Engine({PINNED: image("sha256:dd"), "postgres:17": new})
    stack = replace(LIVE, images={"db": StackImage("postgres:17", "sha256:ee")})
    assert images.with_earlier_ids(engine, "shop", stack, LIVE).images == {"db": StackImage("postgres:17", kept_id)}
    assert images.with_earlier_ids(engine, "shop", stack, None) == stack


def test_a_node_has_an_image_under_any_id_but_not_without_layers():
    assert images.lacking_images(Engine({PINNED: image("sha256:dd")}), "shop", LIVE) == []
    assert images.lacking_images(Engine({PINNED: HOLLOW}), "shop", LIVE) == ["db"]


def fetch(monkeypatch, engine, *, is_offered=True, pull_failure=""):
    """Have a node with `engine` fetch the image from its peer. Return the names that it has asked a registry for."""
    pulled = []

    def pull(_engine, name, _platform):
        pulled.append(name)
        engine.known.update({} if pull_failure else {name: image("sha256:dd")})
        return pull_failure

    monkeypatch.setattr(stack_images, "ContainerEngine", lambda _: engine)
    monkeypatch.setattr(stack_images, "pull_image", pull)
    node = Mock(me="node1", members={"node1", "node2"}, dial=lambda _: nullcontext(Mock(ask=lambda _: is_offered)))
    stack_images.fetch_images(node, Mock(application="shop"), LIVE, lambda _: None)
    return pulled


def test_a_registry_is_asked_only_for_an_image_that_a_peer_has_and_cannot_export(monkeypatch):
    assert fetch(monkeypatch, Engine({}, image("sha256:dd"))) == []
    with pytest.raises(FileNotFoundError):
        fetch(monkeypatch, Engine({}), is_offered=False)

    assert fetch(monkeypatch, engine := Engine({}, HOLLOW)) == ["postgres@sha256:cc"]
    assert images.lacking_images(engine, "shop", LIVE) == []

    with pytest.raises(FileNotFoundError, match="no login"):
        fetch(monkeypatch, engine := Engine({}, HOLLOW), pull_failure="no login")
    assert engine.known == {}


@pytest.mark.parametrize("created", ["2026-01-01T00:00:00Z", "2026-02-01T11:00:00.123456789+01:00", ""])
def test_a_moved_tag_that_cannot_be_pulled_does_not_bring_back_what_the_node_has(monkeypatch, created):
    monkeypatch.setattr(operation, "pull_image", lambda *_: "no login")
    engine = Engine({PINNED: image("sha256:cc"), "postgres:16": image("sha256:ee", "sha256:02", created)})
    with raises_kind(STACK_IMAGE_UNAVAILABLE):
        run(operation.release_with("shop", engine, LIVE, {"db": "postgres:16"}))


def test_a_token_changes_no_service_that_gets_a_file_of_the_node_through_a_link(monkeypatch, tmp_path):
    monkeypatch.setattr(stacks, "release_folder", lambda _: tmp_path)
    (project := tmp_path / stacks.PROJECT_FOLDER).mkdir()
    (project / "inner").symlink_to("conf")
    (project / "outer").symlink_to(tmp_path / "engine.sock")
    mounts = {"web": "inner", "worker": "outer"}
    stack = shop(**{name: {"volumes": [bind(f"/srv/shop/{to}", "/a", read_only=True)]} for name, to in mounts.items()})

    operation.refuse_unfit("shop", stack, {"web": "shop-web:2"}, is_restricted=True)
    operation.refuse_unfit("shop", stack, {"worker": "base:2"}, is_restricted=False)
    with raises_kind(STACK_NOT_PERMITTED):
        operation.refuse_unfit("shop", stack, {"worker": "base:2"}, is_restricted=True)


def test_a_token_changes_no_service_with_a_key_that_is_not_harmless():
    stack = shop(web={"use_api_socket": True})
    operation.refuse_unfit("shop", stack, {"worker": "base:2"}, is_restricted=True)
    with raises_kind(STACK_NOT_PERMITTED):
        operation.refuse_unfit("shop", stack, {"worker": "base:2", "web": "shop-web:2"}, is_restricted=True)
