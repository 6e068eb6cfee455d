# SPDX-License-Identifier: Apache-2.0
"""Tokens for one application, and their uploads: curl, farm-web and the API are real, the operation is a stand-in."""

from __future__ import annotations

import asyncio
import hashlib
import io
import json
import os
import ssl
import time
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.findings.catalogue import uploads as catalogue
from farmd.base.findings.catalogue.accounts import (
    API_TOKEN_EXPIRED,
    API_TOKEN_INVALID,
    NOT_AN_APPLICATION,
    TOKEN_OF_APPLICATION,
    TOKEN_ONLY_DEPLOYS,
)
from farmd.base.findings.catalogue.https_client import NODE_UNTRUSTED
from farmd.base.findings.catalogue.runner import OPERATION_RUNS
from farmd.base.net.codec import to_json
from farmd.base.net.httpd import ClientLimits
from farmd.base.privacy import private
from farmd.client import Client, read_answer
from farmd.control.access import accounts, authenticator
from farmd.control.access.authenticator import Authenticator
from farmd.control.operations.deploying import archive
from farmd.control.operations.progress import run
from farmd.daemon.accounts.users import Users
from farmd.daemon.api import server as api
from farmd.daemon.planned_work import uploads
from farmd.daemon.planned_work.uploads import Uploads
from farmd.interfaces.cli.remote_deploy import deploy_remotely, remote_client
from farmd.interfaces.web import uploads as web_uploads
from farmd.model.operations import OperationRecord
from farmd.model.rolling import ReleaseOrder
from tests.raising import raises_kind
from tests.support.web.access import RING, farm_web
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import AloneNodes, send

SHOP = "/v1/applications/shop/deployments"


def step(name, text, outcome="", **values):
    return {"step": name, "text": text, "node": "node1", "values": values, "outcome": outcome, "kind": "progress"}


class Operations:
    """Notes each order with its archive, and answers with `steps`, one at a time."""

    def __init__(self):
        self.begun, self.records, self.refusal = [], {}, None
        self.book = SimpleNamespace(open=[], find=self.records.get)
        self.steps = [step("output", private("own output")), step("done", "shop is deployed", "done")]

    async def begin(self, kind, order, by):
        if self.refusal:
            raise self.refusal
        self.begun.append((order, by, await asyncio.to_thread(Path(order.archive).read_bytes)))
        ident = str(len(self.begun))
        self.records[ident] = OperationRecord(ident, kind, "", "", by, "node1", to_json(order))
        self.book.open.append(self.records[ident])
        return self.records[ident]

    async def progress(self, _name, _run, after):
        return {"steps": self.steps[after : after + 1]}


class Site:
    def __init__(self, folder):
        self.folder, self.operations, self.guard = folder, Operations(), Authenticator(RING)
        self.uploads = Uploads(folder, "node1", self.operations)
        self.routes = [*self.uploads.routes, *Users(folder, self.guard, AloneNodes(), lambda *_: None).routes]
        self._local = api.build(FakeFarmd(folder), self.routes, self.guard)

    async def as_root(self, method, path, **body):
        status, _, answer = await send(self._local, method, path, {}, json.dumps(body).encode())
        return read_answer(status, answer, "farmd").data

    async def make_token(self, name="ci", application="shop", **more):
        return (await self.as_root("PUT", f"/v1/users/{name}", token=True, application=application, **more))["token"]

    def client(self, token):
        return Client(f"https://127.0.0.1:{self.port}", 20, token=token, ca_file=self.folder / "ca.pem")

    async def curl(self, token, data, path=SHOP):
        (self.folder / "sent").write_bytes(data)
        words = ["-sS", "--fail-with-body", "--cacert", self.folder / "ca.pem", "-H", "@-", "--noproxy", "*"]
        words += ["--data-binary", f"@{self.folder / 'sent'}", f"https://127.0.0.1:{self.port}{path}"]
        process = await asyncio.create_subprocess_exec("curl", *words, stdin=-1, stdout=-1, stderr=-1)
        output, _ = await process.communicate(f"Authorization: Bearer {token}".encode())
        return process.returncode, output.decode()

    async def begin_upload(self, token, length, sent=b"x" * 100):
        trust = ssl.create_default_context(cafile=self.folder / "ca.pem")
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=trust)
        head = f"POST {SHOP} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\nContent-Length: {length}\r\n\r\n"
        writer.write(head.encode() + sent)
        return reader, writer

    async def wait_stored(self, count):
        async with asyncio.timeout(20):
            while len(list(self.folder.glob("uploads/*"))) != count:  # noqa: ASYNC110 - nothing announces a file
                await asyncio.sleep(0.01)


@asynccontextmanager
async def serving(folder):
    site = Site(folder)
    async with farm_web(folder, ClientLimits(patience_s=10, waits_for_answers=True), site.routes, site.guard) as served:
        site.port = served[1]
        sweeping = asyncio.create_task(site.uploads.run())
        try:
            yield site
        finally:
            sweeping.cancel()


async def test_curl_uploads_more_than_a_request_may_hold_and_follows_the_deployment(tmp_path):
    data = os.urandom(5 << 20)
    async with serving(tmp_path) as site:
        code, output = await site.curl(await site.make_token(), data, f"{SHOP}?note=new+prices")

    assert (code, output.splitlines()[1:]) == (0, ["own output", "shop is deployed", "result: done"])
    [(order, by, received)] = site.operations.begun
    assert (order.name, order.release.note, order.is_restricted, by) == ("shop", "new prices", True, "ci")
    assert received == data


async def test_curl_fails_if_the_deployment_does_and_gets_no_output_of_a_neighbour(tmp_path):
    async with serving(tmp_path) as site:
        site.operations.steps = [step("error", f"chat's check failed: {private('hunter2')}", "error")]
        code, output = await site.curl(await site.make_token(), b"x")

    assert (code, output.splitlines()[-1], "hunter2" in output) == (18, "result: failed", False)


async def test_farmctl_packs_a_folder_and_needs_a_token_and_the_nodes_authority(tmp_path, monkeypatch):
    (release := tmp_path / "shop").mkdir()
    (release / "farm-app.toml").write_text('name = "shop"\nhosts = ["a.example"]\n[web]\ncommand = "x"\n')
    order = ReleaseOrder(source=str(release), canary_percent=5)
    monkeypatch.delenv("FARMCTL_TOKEN", raising=False)
    async with serving(tmp_path) as site:
        url, seen = f"127.0.0.1:{site.port}", []
        with raises_kind(catalogue.REMOTE_TOKEN_MISSING):
            remote_client(url, None, None)
        (tmp_path / "token").write_text(f"\ufeffAuthorization: Bearer {await site.make_token()}\r\n")
        with raises_kind(NODE_UNTRUSTED):
            await asyncio.to_thread(run, deploy_remotely(remote_client(url, tmp_path / "token", None), "shop", order))
        client = remote_client(url, tmp_path / "token", tmp_path / "ca.pem")
        await asyncio.to_thread(run, deploy_remotely(client, "shop", order), seen.append)

    assert [progress.text for progress in seen[1:]] == ["own output", "shop is deployed"]
    [(begun, _, received)] = site.operations.begun
    assert begun.release.canary_percent == 5
    unpacked, _ = archive.unpack(io.BytesIO(received), tmp_path)
    assert os.listdir(unpacked) == ["farm-app.toml"]


async def test_a_cut_off_upload_begins_nothing_and_leaves_nothing(tmp_path):
    async with serving(tmp_path) as site:
        token = await site.make_token()
        _, writer = await site.begin_upload(token, 101)
        await site.wait_stored(1)
        code, output = await site.curl(token, b"x")
        assert (code, catalogue.UPLOAD_UNDER_WAY.code in output) == (22, True)

        writer.transport.abort()
        await site.wait_stored(0)
        assert site.operations.begun == []
        assert (await site.curl(token, b"x"))[0] == 0


@pytest.mark.parametrize(("module", "limit", "status"), [(web_uploads, "_SILENCE_S", 408), (uploads, "UPLOAD_S", 400)])
async def test_a_slow_upload_is_ended_and_leaves_nothing(tmp_path, monkeypatch, module, limit, status):
    monkeypatch.setattr(module, limit, 1.0)
    async with serving(tmp_path) as site:
        reader, writer = await site.begin_upload(await site.make_token(), 101)
        await site.wait_stored(1)
        await site.wait_stored(0)
        writer.write(b"x")

        assert int((await reader.readline()).split()[1]) == status
        writer.transport.abort()
    assert site.operations.begun == []


async def test_an_oversized_upload_is_refused_before_it_is_sent(tmp_path, monkeypatch):
    async with serving(tmp_path) as site:
        token = await site.make_token()
        reader, writer = await site.begin_upload(token, (1 << 30) + 1, b"")
        assert b"farmd takes at most" in await reader.readuntil(b"}")
        writer.transport.abort()
        assert "it is empty" in (await site.curl(token, b""))[1]
        monkeypatch.setattr(uploads, "_SPARE_BYTES", 1 << 60)
        assert catalogue.UPLOAD_WITHOUT_ROOM.code in (await site.curl(token, b"x"))[1]

    assert (site.operations.begun, list(tmp_path.glob("uploads/*"))) == ([], [])


async def test_an_archive_stays_only_while_its_operation_runs(tmp_path):
    async with serving(tmp_path) as site:
        token = await site.make_token()
        await site.curl(token, b"first")
        site.operations.refusal = OPERATION_RUNS.variant(about="", text="", remedy="").error()
        assert (await site.curl(token, b"second"))[0] == 22
        await site.wait_stored(1)
        assert [file.read_text() for file in tmp_path.glob("uploads/*/*")] == ["first"]

        site.operations.book.open.clear()

        await site.wait_stored(0)


async def test_a_token_neither_deploys_nor_follows_another_application(tmp_path):
    async with serving(tmp_path) as site:
        shop, chat = await site.make_token(), await site.make_token("other", "chat")
        assert (await site.curl(shop, b"x"))[0] == 0

        code, output = await site.curl(chat, b"x")
        assert (code, TOKEN_ONLY_DEPLOYS.code in output, len(site.operations.begun)) == (22, True, 1)
        with raises_kind(TOKEN_ONLY_DEPLOYS):
            await asyncio.to_thread(site.client(chat).uploaded_deployment, "shop", "1")
        site.operations.records["2"] = OperationRecord("2", "application", "", "", "", "node1", {"name": "chat"})
        for deployment in ("1", "2", "application"):
            with raises_kind(catalogue.NO_SUCH_UPLOAD):
                await asyncio.to_thread(site.client(chat).uploaded_deployment, "chat", deployment)


@pytest.mark.parametrize(("role", "code"), [("monitor", 22), ("control", 22), ("admin", 0)])
async def test_of_the_roles_only_admin_uploads(tmp_path, role, code):
    async with serving(tmp_path) as site:
        assert (await site.curl(await site.make_token("ops", "", role=role), b"x"))[0] == code

    assert [order.is_restricted for order, _, _ in site.operations.begun] == [False] * (not code)


async def test_a_token_expires_and_ends_with_its_replacement_or_removal(tmp_path, monkeypatch):
    site = Site(tmp_path)

    def caller(token):
        return site.guard.caller(f"Bearer {token}", local=None)[0]

    first = await site.make_token()
    assert site.guard.accounts["ci"].limits.expires_s == pytest.approx(time.time() + 90 * 86400, abs=60)
    second = await site.make_token(application="", expires_seconds=3600)
    assert (caller(second).application, caller(second).role) == ("shop", "nobody")
    with raises_kind(API_TOKEN_INVALID):
        caller(first)
    with monkeypatch.context() as later:
        later.setattr(authenticator, "time", SimpleNamespace(time=lambda: time.time() + 3601))
        with raises_kind(API_TOKEN_EXPIRED) as raised:
            caller(second)
        assert "expired" in str(raised.value)
    await site.as_root("DELETE", "/v1/users/ci")
    with raises_kind(API_TOKEN_INVALID):
        caller(second)


async def test_an_applications_token_gets_no_role_and_older_releases_never_accept_it(tmp_path):
    site = Site(tmp_path)
    token = await site.make_token()

    for more in ({}, {"token": True}):
        with raises_kind(TOKEN_OF_APPLICATION):
            await site.as_root("PUT", "/v1/users/ci", role="admin", **more)
    with raises_kind(NOT_AN_APPLICATION):
        await site.make_token(application="shop application=")
    # Release 43bfc5d9 reads these four fields, and compares all of `secret` with the token's hash.
    [record] = json.loads((tmp_path / "accounts.json").read_text())
    assert set(record) == {"name", "role", "secret", "revision"}
    assert record["secret"] != "sha256:" + hashlib.sha256(token.rpartition(".")[2].encode()).hexdigest()
    # It may give the account a role.
    site.guard.accounts = accounts.parse(json.dumps([record | {"role": "admin"}]))
    assert site.guard.caller(f"Bearer {token}", local=None)[0].role == "nobody"
