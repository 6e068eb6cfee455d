# SPDX-License-Identifier: Apache-2.0
"""Stores of registers: of two that change the same value one succeeds, whatever keeps it."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from hashlib import md5
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.base.errors import BadRequest, PeerError
from farmd.base.findings.catalogue.registers import CREDENTIALS_MALFORMED, STORE_SILENT
from farmd.config.store_url import check_place
from farmd.registers import objects, web
from farmd.registers.files import FolderStore
from farmd.registers.objects import sign
from farmd.registers.opening import RenewingStore, open_store
from farmd.registers.store import RegisterStore, StoredValue, honours_conditions, read_credentials
from tests.raising import raises_variant
from tests.support.registers import add_one_by_one


class Emulator(BaseHTTPRequestHandler):
    """As much of an object store and of etcd's gateway as their documents promise and we use."""

    objects: dict[str, tuple[int, bytes]]
    lock = threading.Lock()
    revision = 0

    def log_message(self, *_: object) -> None:
        """Quiet."""

    def _say(self, status: int, data: bytes = b"", tag: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        if tag:
            self.send_header("ETag", tag)
        self.end_headers()
        self.wfile.write(data)

    def do_GET(self) -> None:
        with self.lock:
            _, data = self.objects.get(self.path, (0, b""))
        self._say(200, data, _tag(data)) if data else self._say(404, b"<Error><Code>NoSuchKey</Code></Error>")

    def do_PUT(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        with self.lock:
            _, data = self.objects.get(self.path, (0, b""))
            wanted = self.headers.get("If-Match", "")
            if (self.headers.get("If-None-Match") == "*" and data) or (wanted and wanted != _tag(data)):
                self._say(412)
                return
            self.objects[self.path] = (0, body)
        self._say(200, tag=_tag(body))

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        answer: dict[str, object]
        with self.lock:
            if self.path.endswith("range"):
                found = self.objects.get(asked["key"])
                answer = {"kvs": [{"mod_revision": str(found[0]), "value": found[1].decode()}]} if found else {}
                answer["header"] = {"revision": str(self.revision)}
            else:
                condition, change = asked["compare"][0], asked["success"][0]["request_put"]
                done = str(self.objects.get(condition["key"], (0, b""))[0]) == condition["mod_revision"]
                if done:
                    type(self).revision += 1
                    self.objects[change["key"]] = (self.revision, change["value"].encode())
                answer = {"header": {"revision": str(self.revision)}, "succeeded": done}
        self._say(200, json.dumps(answer).encode())


def _tag(data: bytes) -> str:
    return f'"{md5(data).hexdigest()}"'


@pytest.fixture(scope="module")
def emulator() -> Iterator[str]:
    Emulator.objects = {}
    with ThreadingHTTPServer(("127.0.0.1", 0), Emulator) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@contextlib.contextmanager
def _no_answer(cause: str) -> Iterator[None]:
    """The store counts as silent, and the error repeats what it or the system has said."""
    with raises_variant(STORE_SILENT) as caught:
        yield
    assert cause in caught.value.values["cause"]


@pytest.fixture(params=["file", "http", "etcd"])
def store(request: pytest.FixtureRequest, emulator: str, tmp_path: Path) -> RegisterStore:
    places = {"file": f"file:{tmp_path}", "http": f"http://{emulator}/bucket/farm", "etcd": f"etcd://{emulator}"}
    return open_store(places[request.param], {})


def test_a_register_is_changed_by_who_knows_what_it_holds(store: RegisterStore) -> None:
    assert store.read("one") == StoredValue()

    first = store.swap("one", StoredValue(), b"first")
    assert first is not None
    assert store.swap("one", StoredValue(), b"second") is None
    assert store.read("one") == first
    second = store.swap("one", first, b"second")
    assert second is not None
    assert store.swap("one", first, b"third") is None
    assert store.read("one").data == b"second"


def test_of_many_at_once_one_gets_it(store: RegisterStore) -> None:
    old = store.swap("crowd", StoredValue(), b"0")
    assert old is not None

    with ThreadPoolExecutor(8) as crowd:
        done = list(crowd.map(lambda number: store.swap("crowd", old, b"by %d" % number), range(1, 9)))

    winners = [held for held in done if held is not None]
    assert len(winners) == 1
    assert store.read("crowd") == winners[0]


def test_a_good_store_passes_its_trial_again_and_again(store: RegisterStore) -> None:
    assert [honours_conditions(store, "trial") for _ in range(2)] == [True, True]


@pytest.mark.parametrize("ignored", ["If-Match", "If-None-Match"])
def test_a_store_that_ignores_a_condition_fails_its_trial(
    emulator: str, monkeypatch: pytest.MonkeyPatch, ignored: str
) -> None:
    put = Emulator.do_PUT

    def careless(self: Emulator) -> None:
        del self.headers[ignored]
        put(self)

    monkeypatch.setattr(Emulator, "do_PUT", careless)
    assert not honours_conditions(open_store(f"http://{emulator}/bucket", {}), ignored)


def test_a_missing_bucket_is_no_empty_register(emulator: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Emulator, "do_GET", lambda self: self._say(404, b"<Error><Code>NoSuchBucket</Code></Error>"))
    with _no_answer("status 404, NoSuchBucket"):
        open_store(f"http://{emulator}/bucket", {}).read("one")


def test_a_register_can_be_changed_while_the_first_member_of_etcd_is_down(emulator: str) -> None:
    store = open_store(f"etcd://127.0.0.1:9,{emulator}", {})
    assert store.swap("one", store.read("one"), b"first") is not None


@pytest.mark.parametrize("place", ["http://127.0.0.1:9/bucket", "etcd://127.0.0.1:9", "file:/nowhere/at/all"])
def test_a_store_that_is_away_says_so(place: str) -> None:
    with raises_variant(STORE_SILENT):
        open_store(place, {}).read("one")


@pytest.mark.parametrize("place", ["", "s3:bucket", "https://host", "file:relative", "https://me:secret@host/bucket"])
def test_what_is_no_store_is_refused_and_shows_no_password(place: str) -> None:
    with pytest.raises(BadRequest) as refused:
        check_place(place)
    assert "secret@" not in str(refused.value)


def test_a_signature_is_the_one_of_the_documentation() -> None:
    """The example "GET Object" of AWS Signature Version 4, with its published key that opens nothing."""
    known = {"id": "AKIAIOSFODNN7EXAMPLE", "secret": "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"}
    headers = {"Host": "examplebucket.s3.amazonaws.com", "Range": "bytes=0-9"}

    signed = sign("GET", "/test.txt", headers, b"", known, datetime(2013, 5, 24, tzinfo=UTC))

    wanted = "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"
    assert signed["authorization"].endswith(f"Signature={wanted}")


def test_credentials_are_read_from_a_file(tmp_path: Path) -> None:
    file = tmp_path / "third-vote.key"
    assert read_credentials(file) == {}
    file.write_text("# ours\nid: farm\nsecret: a:b\n")
    assert read_credentials(file) == {"id": "farm", "secret": "a:b"}
    file.write_text("nonsense\n")
    with raises_variant(CREDENTIALS_MALFORMED, path=file, line=1):
        read_credentials(file)


# ---- a shared folder; tests/kernels/test_nfs_store.py has it on NFS ----


def test_servers_lose_no_change_in_one_folder(tmp_path: Path) -> None:
    stores = [FolderStore(tmp_path) for _ in range(4)]
    with ThreadPoolExecutor(4) as crowd:
        list(crowd.map(lambda store: add_one_by_one(store, "n", 15), stores))

    assert [int(store.read("n").data.split()[0]) for store in stores] == [60] * 4
    assert sorted(os.listdir(tmp_path)) == ["n"]


def test_a_server_that_stops_before_its_rename_hinders_nobody_and_overwrites_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    late, other = FolderStore(tmp_path), FolderStore(tmp_path)
    held = late.swap("db", StoredValue(), b"1")

    def overtaken(*paths: Path) -> None:
        monkeypatch.undo()
        assert other.swap("db", held, b"2 of the other")
        os.rename(*paths)

    monkeypatch.setattr(os, "rename", overtaken)
    assert late.swap("db", held, b"2 of the late") is None
    assert late.read("db").data == b"2 of the other"


def test_a_register_that_an_nfs_client_is_replacing_is_not_taken_for_empty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("farmd.registers.files.ANSWER_S", 0.0)
    (tmp_path / ".nfs0000000000000001").write_text("1")
    (tmp_path / "vote.new.abc").write_text("2")

    with pytest.raises(PeerError):
        FolderStore(tmp_path).swap("vote", StoredValue(), b"1 again")
    assert (tmp_path / "vote.new.abc").exists()


# ---- what stands before a store, and how stores differ ----


@pytest.mark.parametrize(("status", "page"), [(404, b"404 page not found\n"), (404, b""), (200, b"{}"), (502, b"[1]")])
@pytest.mark.parametrize("place", ["http://{}/bucket", "etcd://{}"])
def test_a_proxy_that_answers_for_a_store_is_no_answer(
    emulator: str, monkeypatch: pytest.MonkeyPatch, place: str, status: int, page: bytes
) -> None:
    def proxy(self: Emulator) -> None:
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        self._say(status, page)

    for method in ("do_GET", "do_PUT", "do_POST"):
        monkeypatch.setattr(Emulator, method, proxy)
    store = open_store(place.format(emulator), {})

    with _no_answer(f"status {status}"):
        store.read("one")
    with _no_answer(f"status {status}"):
        store.swap("one", StoredValue(b"1", "1"), b"2")


@pytest.mark.parametrize("trouble", ["silent", "failing"])
def test_a_store_is_reached_while_the_name_server_is_not(
    emulator: str, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    resolve, is_dead, is_over = socket.getaddrinfo, threading.Event(), threading.Event()

    def name_server(host: str, *rest: object, **named: object) -> list:
        if host.endswith(".test") and is_dead.is_set():
            assert trouble == "failing" or is_over.wait(60)
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return resolve("127.0.0.1", *rest, **named)

    monkeypatch.setattr(socket, "getaddrinfo", name_server)
    monkeypatch.setattr(web, "_LOOK_UP_S", 0.01)
    store = open_store(f"http://{trouble}.test:{emulator.partition(':')[2]}/bucket", {})
    held = store.read(trouble)
    is_dead.set()

    assert store.swap(trouble, held, b"1") == store.read(trouble)
    is_over.set()


def test_a_store_that_matches_only_tags_without_quotes_passes_its_trial(
    emulator: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    put = Emulator.do_PUT

    def ceph(self: Emulator) -> None:
        if tag := self.headers["If-Match"]:
            self.headers.replace_header("If-Match", f'"{tag}"')
        put(self)

    monkeypatch.setattr(Emulator, "do_PUT", ceph)
    assert honours_conditions(open_store(f"http://{emulator}/bucket", {}), "ceph")


def test_a_store_that_ignores_tags_without_quotes_never_gets_one(
    emulator: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    put = Emulator.do_PUT

    def strict(self: Emulator) -> None:
        if not self.headers.get("If-Match", "").startswith('"'):
            del self.headers["If-Match"]
        put(self)

    monkeypatch.setattr(Emulator, "do_PUT", strict)
    assert honours_conditions(open_store(f"http://{emulator}/bucket", {}), "strict")


def test_a_store_that_takes_one_write_a_second_passes_its_trial(emulator: str, monkeypatch: pytest.MonkeyPatch) -> None:
    put, waited_s = Emulator.do_PUT, [1.0]

    def limited(self: Emulator) -> None:
        if sum(waited_s) < 1:
            self.rfile.read(int(self.headers["Content-Length"]))
            self._say(429)
        else:
            waited_s.clear()
            put(self)

    monkeypatch.setattr(Emulator, "do_PUT", limited)
    monkeypatch.setattr(objects, "time", SimpleNamespace(sleep=waited_s.append))
    assert honours_conditions(open_store(f"http://{emulator}/bucket", {}), "limited")


def test_temporary_credentials_are_signed_and_renewed(
    emulator: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    get, valid = Emulator.do_GET, ["first"]

    def expiring(self: Emulator) -> None:
        is_signed = "x-amz-security-token" in self.headers.get("Authorization", "")
        if is_signed and self.headers["x-amz-security-token"] in valid:
            get(self)
        else:
            self._say(400, b"<Error><Code>ExpiredToken</Code></Error>")

    monkeypatch.setattr(Emulator, "do_GET", expiring)
    (tmp_path / "third-vote.key").write_text(f"region: auto\ninclude: {tmp_path}/session\n")
    store = RenewingStore(f"http://{emulator}/bucket", tmp_path / "third-vote.key")
    with _no_answer("session: No such file"):
        store.read("none")

    for token in ("first", "second"):
        valid[:] = [token]
        (tmp_path / "session").write_text(f"id: me\nsecret: s\ntoken: {token}\n")
        assert store.read("none") == StoredValue()
    valid.clear()
    with _no_answer("ExpiredToken"):
        store.read("none")
