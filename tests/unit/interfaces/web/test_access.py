# SPDX-License-Identifier: Apache-2.0
"""Who asks farmd from the network, and what he may do: passes, roles, and farm-web before the real API."""

from __future__ import annotations

import asyncio
import contextvars
import json
import ssl
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from farmd.base.errors import NotPermitted
from farmd.base.findings.catalogue.accounts import (
    PASS_EXPIRED,
    PASS_OF_OTHER_KEY,
    PASSWORD_TOO_SHORT,
    SESSION_EXPIRED,
    SESSION_IDLE,
    SESSION_INVALID,
    TOO_MANY_LOGINS,
)
from farmd.base.findings.catalogue.https_client import NODE_UNREACHABLE, NODE_UNTRUSTED
from farmd.base.net.http_client import exchange
from farmd.base.net.httpd import ClientLimits
from farmd.base.places import NAMED, NAMED_KEY
from farmd.client import Client
from farmd.config.farm.keyring import KeyRing
from farmd.control.access import accounts, passes, secrets
from farmd.control.access.accounts import Account
from farmd.control.access.authenticator import Authenticator
from farmd.control.access.passes import LoginSession
from farmd.control.access.tries import FREE, WAIT_S, LoginTries
from farmd.control.joining import certificates
from farmd.daemon.accounts.certificate import ServerCertificate
from farmd.daemon.api import server as api
from farmd.daemon.runtime.events import EventLog, command_context
from farmd.interfaces.web.__main__ import build
from farmd.interfaces.web.forwarding import Farmd
from farmd.model.runtime.callers import AccessRole, Caller
from tests.raising import raises_kind
from tests.support.web.access import (
    RING,
    farm_web,
)
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.farms import config
from tests.unit.interfaces.console.browsing import send

OPS = Caller("ops", AccessRole.CONTROL)
NOW_S = 1_800_000_000.0


def test_a_pass_is_believed_by_every_node_with_the_key_whichever_is_active() -> None:
    second = KeyRing(dict(RING.keys) | {2: b"x" * 32}, 2, RING.hash_key)

    assert passes.read(second, passes.issue(RING, OPS, NOW_S, "x"), NOW_S + 600) == (OPS, "x")
    assert passes.read(second, passes.issue(second, OPS, NOW_S, "x"), NOW_S - 600) == (OPS, "x")


def test_a_pass_that_is_forged_old_or_of_another_cluster_is_refused() -> None:
    good = passes.issue(RING, OPS, NOW_S, "x")
    admin = passes.issue(KeyRing.new(), Caller("ops", AccessRole.ADMIN), NOW_S, "x")

    for wrong in ("", ".", "x", good[:-6], admin, f"{admin.partition('.')[0]}.{good.partition('.')[2]}", "é.é"):
        with raises_kind(PASS_OF_OTHER_KEY):
            passes.read(RING, wrong, NOW_S)
    with raises_kind(PASS_EXPIRED):
        passes.read(RING, good, NOW_S + passes.VALID_S + 1)


def account(name: str, role: AccessRole, password: str = "correct horse") -> Account:
    return Account(name, role, secrets.hash_password(password), 1)


def test_passwords_and_tokens_are_known_again_and_nothing_else_is() -> None:
    kept = secrets.hash_password("correct horse")
    token, kept_token = secrets.new_token()

    assert secrets.is_password("correct horse", kept)
    assert not secrets.is_password("correct hors", kept)
    assert not secrets.is_password("", None)
    assert not secrets.is_password(token, kept_token)
    assert secrets.is_token(token, kept_token)
    assert not secrets.is_token(token, kept)
    with raises_kind(PASSWORD_TOO_SHORT, least=secrets.MIN_LENGTH):
        secrets.hash_password("horse")


def test_a_session_ends_when_idle_after_a_day_and_with_another_password() -> None:
    ops, screen = account("ops", AccessRole.CONTROL), account("screen", AccessRole.MONITOR)
    known = {"ops": ops, "screen": screen}
    text = passes.session_text(RING, ops, LoginSession("ops", 1000, 2000))
    wall = passes.session_text(RING, screen, LoginSession("screen", 1000, 1000))

    assert passes.read_session(RING, known, text, 2000 + passes.IDLE_S)[0] == ops
    assert passes.read_session(RING, known, wall, 1000 + 7 * 86400)[0] == screen
    used = passes.session_text(RING, ops, LoginSession("ops", 1000, 1000 + passes.SESSION_S))
    changed = known | {"ops": account("ops", AccessRole.CONTROL, "battery staple")}
    gone = known | {"ops": replace(ops, role=AccessRole.NOBODY)}
    for who, shown, now_s, why in (
        (known, text, 2001 + passes.IDLE_S, SESSION_IDLE(idle_min=30)),
        (known, used, 1001 + passes.SESSION_S, SESSION_EXPIRED()),
        (changed, text, 2000, SESSION_INVALID()),
        (gone, text, 2000, SESSION_INVALID()),
        (known, "x", 2000, SESSION_INVALID()),
        (known, passes.issue(RING, OPS, 2000, "x"), 2000, SESSION_INVALID()),
    ):
        with raises_kind(why.kind) as caught:
            passes.read_session(RING, who, shown, now_s)
        assert caught.value.values == why.values


def test_new_keys_end_a_session_even_if_it_is_used_during_the_change():
    ops = account("ops", AccessRole.ADMIN)

    def node_with(keys, active):
        node = Authenticator(replace(RING, keys=keys, active=active))
        node.accounts = {"ops": ops}
        return node

    new = {2: KeyRing.new().keys[1]}
    _, session = node_with(RING.keys, 1).start_session("ops")
    during = node_with(RING.keys | new, 2)
    _, moved = during.redeem_ticket(during.ticket(session, "192.0.2.7"), "192.0.2.7")
    after = node_with(new, 2)

    for text in (during.renewed(session), moved):
        assert during.session(text)[0].name == "ops"
        with pytest.raises(NotPermitted, match="not valid any more"):
            after.session(text)
    assert after.session(during.start_session("ops")[1])[0].name == "ops"


def test_changes_on_two_nodes_that_do_not_hear_each_other_are_both_kept() -> None:
    start = {"ops": Account("ops", AccessRole.ADMIN, "x", 1), "old": Account("old", AccessRole.MONITOR, "x", 1)}
    one = accounts.with_account(start, "new", AccessRole.CONTROL, "y")
    other = accounts.without_account(start, "old")

    both = accounts.merged(one, other)
    assert both == accounts.merged(other, one) == accounts.merged(both, start)
    assert [name for name, who in both.items() if who.is_there] == ["new", "ops"]
    assert accounts.parse(accounts.render(both)) == both


def test_changes_on_a_node_that_was_cut_off_bring_no_removed_account_back() -> None:
    here = {"old": Account("old", AccessRole.MONITOR, "x", 1)}
    for _ in range(2):  # An account that was added anew is removed for good, too.
        gone, cut_off = accounts.without_account(here, "old"), here
        for secret in "abc":
            cut_off = accounts.with_account(cut_off, "old", AccessRole.CONTROL, secret)
        assert accounts.merged(gone, cut_off) == accounts.merged(cut_off, gone) == gone

        here = accounts.with_account(gone, "old", AccessRole.MONITOR, "new")
        assert accounts.merged(gone, here) == accounts.merged(cut_off, here) == here


def test_who_guesses_has_to_wait_and_others_have_not() -> None:
    tries = LoginTries()
    for _ in range(FREE):
        tries.check("192.0.2.1", 100)
        tries.count_wrong_password("192.0.2.1", 100)

    with raises_kind(TOO_MANY_LOGINS, count=FREE, left_s=50):
        tries.check("192.0.2.1", 110)
    tries.check("192.0.2.2", 110)
    tries.check("192.0.2.1", 100 + WAIT_S)


def test_events_of_an_order_name_its_giver_and_later_ones_do_not(tmp_path: Path) -> None:
    log = EventLog(tmp_path)
    with command_context("ops"):
        assert log.append("a", "ordered")["data"] == {"by": "ops"}
        context = contextvars.copy_context()
    assert context.run(log.append, "b", "went on by itself")["data"] == {}


async def test_the_console_is_not_loaded_from_the_files_of_another_installation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "ca.pem").touch()
    opened, unopened = (build(tmp_path, Farmd(tmp_path / "none")) for _ in range(2))

    assert (await send(opened, "GET", "/nothing", {}))[0] == 404
    monkeypatch.setattr("farmd.base.installed_code.installation_fingerprint", lambda: (1, 1))
    assert (await send(opened, "GET", "/", {}))[0] == 303
    assert (await send(unopened, "GET", "/", {}))[0] == 503
    assert (await send(unopened, "GET", "/v1/authority", {}))[0] == 200


def test_each_role_may_do_its_part_and_a_stranger_nothing(tmp_path: Path) -> None:
    orders = [("GET", "/v1/status"), ("POST", "/v1/members/node2/drain"), ("POST", "/v1/reload")]

    async def check() -> dict[str, list[int]]:
        async with farm_web(tmp_path, ClientLimits()) as (ask, _):
            found = {"stranger": [(await ask(*order))[0] for order in orders]}
            for role in (AccessRole.MONITOR, AccessRole.CONTROL, AccessRole.ADMIN):
                found[role] = [(await ask(*order, Caller("ops", role)))[0] for order in orders]
            return found

    assert asyncio.run(check()) == {
        "stranger": [403, 403, 403],
        "monitor": [200, 403, 403],
        "control": [200, 200, 403],
        "admin": [200, 200, 200],
    }


def test_who_comes_by_name_sees_the_other_certificate_and_nodes_do_not(tmp_path: Path) -> None:
    async def shown(port: int, name: str) -> bytes | None:
        anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=anybody, server_hostname=name)
        certificate: bytes | None = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.transport.abort()
        return certificate

    async def check() -> list[bytes | None]:
        authority = certificates.make_authority("known to browsers")
        pem, key = certificates.make_server(*authority, "console", "203.0.113.9")
        (tmp_path / NAMED).write_text(pem)
        (tmp_path / NAMED_KEY).write_text(key)
        async with farm_web(tmp_path, ClientLimits()) as (_, port):
            return [ssl.PEM_cert_to_DER_cert(pem), await shown(port, "console.example"), await shown(port, "127.0.0.1")]

    named, by_name, by_address = asyncio.run(check())
    assert by_name == named != by_address


async def test_the_first_caller_after_a_new_authority_gets_a_certificate_of_it(tmp_path: Path) -> None:
    async with farm_web(tmp_path, ClientLimits()) as (ask, port):
        await ask("GET", "/v1/status")
        authority, key = certificates.make_authority("web")
        (tmp_path / "ca.pem").write_text(authority)
        (tmp_path / "ca.key").write_text(key)
        ServerCertificate(own := config(tmp_path), lambda *_: None)

        trust = ssl.create_default_context(cadata=authority)
        connection = await asyncio.open_connection(
            "127.0.0.1", port, ssl=trust, server_hostname=str(own.me.addresses[0])
        )
        assert (await exchange(connection, "GET", "/v1/authority", {})).body.decode() == authority


def test_another_certificate_for_the_console_needs_its_own_key(tmp_path: Path) -> None:
    part = ServerCertificate(config(tmp_path), lambda *_: None)
    app = api.build(FakeFarmd(tmp_path), part.routes, Authenticator())
    authority = certificates.make_authority("known to browsers")
    (pem, key), (_, other) = (certificates.make_server(*authority, name, "203.0.113.9") for name in "ab")

    def give(chain: str, its_key: str) -> int:
        body = json.dumps({"chain": chain, "key": its_key}).encode()
        return asyncio.run(send(app, "POST", "/v1/certificate", {"content-type": "application/json"}, body))[0]

    assert [give(pem, other), give(pem, "nonsense"), give("nonsense", key)] == [400, 400, 400]
    assert list(tmp_path.glob("console.*")) == []
    assert give(pem, key) == 200
    assert [(tmp_path / name).read_text() for name in (NAMED, NAMED_KEY)] == [pem, key]
    assert (tmp_path / NAMED_KEY).stat().st_mode & 0o777 == 0o640


def test_who_holds_all_connections_keeps_nobody_out(tmp_path: Path) -> None:
    async def check() -> int:
        async with farm_web(tmp_path, ClientLimits(connections=8, patience_s=60, waits_for_answers=True)) as (
            ask,
            port,
        ):
            anybody = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))
            held = [await asyncio.open_connection("127.0.0.1", port, ssl=anybody) for _ in range(30)]
            raw = [await asyncio.open_connection("127.0.0.1", port) for _ in range(30)]
            status, _ = await ask("GET", "/v1/status", OPS)
            for _, writer in (*held, *raw):
                writer.transport.abort()
            return status

    assert asyncio.run(asyncio.wait_for(check(), 60)) == 200


def test_a_service_without_rights_has_none_on_the_local_socket_either(tmp_path: Path) -> None:
    async def ask_as(uid: int) -> int:
        farmd = api.build(FakeFarmd(tmp_path), (), Authenticator(RING))

        async def as_user(scope: Any, receive: Any, answer: Any) -> None:
            await farmd({**scope, "state": {"uid": uid}}, receive, answer)

        return (await send(as_user, "GET", "/v1/status", {}))[0]

    assert [asyncio.run(ask_as(uid)) for uid in (0, 1000, 61184, 65519)] == [200, 200, 403, 403]


async def test_the_client_sends_its_token_only_to_a_node_with_the_right_certificate(tmp_path: Path) -> None:
    (tmp_path / "other.pem").write_text(certificates.make_authority("other")[0])
    async with farm_web(tmp_path, ClientLimits(connections=8, patience_s=10.0, waits_for_answers=True)) as (_, port):
        for host, ca_file in (("127.0.0.1", "other.pem"), ("127.0.0.1", None), ("localhost", "ca.pem")):
            client = Client(f"https://{host}:{port}", token="hush", ca_file=ca_file and tmp_path / ca_file)
            with raises_kind(NODE_UNTRUSTED):
                await asyncio.to_thread(client.status)
        trusting = Client(f"https://127.0.0.1:{port}", token="hush", ca_file=tmp_path / "ca.pem")
        with pytest.raises(NotPermitted):
            await asyncio.to_thread(trusting.status)
    with raises_kind(NODE_UNREACHABLE):
        trusting.status()
