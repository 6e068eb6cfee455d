# SPDX-License-Identifier: Apache-2.0
"""A packed module comes through the console into the configuration."""

from __future__ import annotations

import re
from html import unescape
from pathlib import Path

import pytest

from farmd.daemon.changes.routes import ConfigurationRoutes
from tests.support.config.safekit import SHOP, package
from tests.support.daemon.coordinator import Cluster
from tests.unit.interfaces.console.browsing import OURS, Site, hidden_fields, marked, send, words


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr("farmd.host.net.interfaces.for_clients", lambda _: ())
    monkeypatch.setattr("farmd.host.frames.claims.rivals", lambda *_: {})
    keeper = Cluster(tmp_path, 1).keepers["node0"]
    return Site(tmp_path, ConfigurationRoutes(keeper, keeper.read_from_disk()[0], is_in_force=True).routes)


async def upload(site: Site, data: bytes) -> tuple[int, str]:
    head = b'--xy\r\nContent-Disposition: form-data; name="package"; filename="my shop.safe"\r\n\r\n'
    headers = {
        "content-type": "multipart/form-data; boundary=xy",
        "cookie": f"__Host-farmd={site.cookies['__Host-farmd']}",
    }
    status, _, page = await send(site.app, "POST", "/add/package", OURS | headers, head + data + b"\r\n--xy--\r\n")
    return status, page.decode()


async def test_a_package_is_explained_gets_its_macros_and_is_added(site: Site, tmp_path: Path) -> None:
    text = SHOP.replace(
        '<host name="node1" power="3"/><host name="node2" power="1"/>', '<host name="node0" power="3"/>'
    )
    scripts = dict.fromkeys(("bin/start_both", "bin/watch_queue"), "#!/bin/sh\n")
    data = package(tmp_path / "shop.safe", {"conf/userconfig.xml": text, **scripts}).read_bytes()

    await site.sign_in("control")
    assert (await upload(site, data))[0] == 403
    await site.sign_in("admin")
    status, page = await upload(site, data)
    said = unescape(words(page))
    assert (status, "conf/userconfig.xml:10:49: the macro VIP is empty" in said) == (200, True), said
    assert "Give it a value: VIP=..." in said
    assert "<farm> not needed: the cluster's own heartbeats" in said
    assert "Add it on all nodes" not in said

    form = dict(re.findall(r'name="([^"]+)"[^>]*? value="([^"]*)"', page))
    assert (form.pop("do"), form["name"], form["macro.PORT"]) == ("check", "my-shop", "80")
    form |= {"macro.VIP": "192.0.2.101", "macro.PORT": "8080"}
    status, page = await site.browse("POST", "/add/package", **form)
    assert "Runs on every node, serves 53-udp, 8080-tcp on 192.0.2.101, 5 checks." in words(page), words(page)
    assert await site.browse("POST", "/add/package", do="add", **form | hidden_fields(page)) == (303, "/configuration")
    assert (tmp_path / "node0/modules/my-shop/bin/start_both").stat().st_mode & 0o100
    assert '"PORT": "8080"' in (tmp_path / "node0/modules/my-shop/macros.json").read_text()

    assert (await site.browse("POST", "/configuration", do="confirm"))[0] == 303
    status, page = await site.browse("POST", "/add/package", do="add", **form | {"macro.PORT": "8081"})
    assert (status, "module-replaced" in marked(page, "data-code")) == (200, True)
    assert '"PORT": "8080"' in (tmp_path / "node0/modules/my-shop/macros.json").read_text()


async def test_what_is_no_package_is_refused(site: Site) -> None:
    await site.sign_in("admin")
    for data, cause in (
        (b"hello", "It is not a zip file"),
        (b"", "It is empty"),
        (bytes(800 << 10), "more than 700 KiB"),
    ):
        status, page = await upload(site, data)
        assert (status >= 400, cause in words(page)) == (True, True), words(page)
