# SPDX-License-Identifier: Apache-2.0
"""A session ends when its user signs out or loses the role: with its renewals and tickets, and on all nodes."""

import asyncio
import base64
import json
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from farmd.base.errors import BadRequest, DaemonUnreachable, NotPermitted
from farmd.base.findings.catalogue.accounts import RIGHTS_CHANGED, SESSION_SIGNED_OUT
from farmd.client import read_answer
from farmd.config.farm.keyring import KeyRing
from farmd.control.access import accounts, passes, signouts
from farmd.control.access.authenticator import Authenticator, header
from farmd.daemon.accounts.access_lists import AccessLists
from farmd.daemon.accounts.sessions import FILE, Sessions
from farmd.daemon.accounts.users import Users
from farmd.daemon.api import server
from farmd.daemon.runtime.routes import ApiRoute
from farmd.interfaces.console.visit import COOKIE
from farmd.model.runtime.callers import AccessRole
from tests.raising import raises_kind
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import Site, send

RING = KeyRing.new()
NAMES = ("node1", "node2", "node3")


class Node:
    """The access lists and the API of one farmd, which reaches the other nodes of `cluster`."""

    def __init__(self, cluster, name, folder, *, has_sign_outs=True):
        folder.mkdir(exist_ok=True)
        self.cluster, self.name, self.is_away, self.guard = cluster, name, False, Authenticator(RING)
        self.users = Users(folder, self.guard, self, lambda *_: None)
        sessions = Sessions(folder, self.guard, self, lambda *_: None)
        members = [SimpleNamespace(id=node, name=node) for node in NAMES]
        config = SimpleNamespace(members=members, me=members[NAMES.index(name)])
        self.lists = AccessLists(config, (self.users.accounts, sessions.sign_outs), self.guard, self.heard)
        routes = [route for route in sessions.routes if has_sign_outs or "sign-outs" not in route.path]
        self.api = server.build(FakeFarmd(folder), [*self.users.routes, *routes], self.guard)
        self.calls = 0
        cluster[name] = self

    async def heard(self):
        return [name for name, node in self.cluster.items() if not (node.is_away or self.is_away)]

    async def call(self, node, method, path, body=None, *, within_s):
        self.calls += 1
        if node not in await self.heard():
            raise DaemonUnreachable(node, "it is away", "Wait")
        return await self.cluster[node].ask(method, path, body=body)

    async def call_all(self, method, path, body, *, within_s, only):
        assert only is None
        calls = (self.call(node, method, path, body, within_s=within_s) for node in NAMES)
        return dict(zip(NAMES, await asyncio.gather(*calls, return_exceptions=True), strict=True))

    async def ask(self, method, path, session="", body=None):
        headers = header(session) if session else {}
        status, _, answer = await send(self.api, method, path, headers, json.dumps(body).encode() if body else b"")
        return read_answer(status, answer, self.name)

    async def accepts(self, session):
        try:
            return (await self.ask("GET", "/v1/session", session)).data["name"] == "ada"
        except NotPermitted:
            return False


@pytest.fixture
def cluster(tmp_path):
    nodes = {}
    for name in NAMES:
        (tmp_path / name).mkdir()
        ada = accounts.with_account({}, "ada", AccessRole.CONTROL, "a hash")
        (tmp_path / name / "accounts.json").write_text(accounts.render(ada))
        Node(nodes, name, tmp_path / name)
    return nodes


async def compare(cluster):
    for node in cluster.values():
        await node.lists.step()


async def test_signing_out_ends_one_session_with_its_renewals_and_tickets_on_all_nodes(cluster):
    await compare(cluster)
    guard = cluster["node1"].guard
    session, other_session = (guard.start_session("ada")[1] for _ in range(2))
    ticket = guard.ticket(session, "192.0.2.9")
    _, moved = cluster["node2"].guard.redeem_ticket(ticket, "192.0.2.9")

    await cluster["node2"].ask("DELETE", "/v1/session", moved)

    for node in cluster.values():
        assert [await node.accepts(text) for text in (session, moved, other_session)] == [False, False, True]
        with raises_kind(SESSION_SIGNED_OUT):
            node.guard.redeem_ticket(ticket, "192.0.2.9")


async def test_a_sign_out_outlasts_a_restart_without_the_other_nodes(cluster, tmp_path):
    await compare(cluster)
    session = cluster["node1"].guard.start_session("ada")[1]
    await cluster["node1"].ask("DELETE", "/v1/session", session)

    restarted = Node({}, "node3", tmp_path / "node3")
    await restarted.lists.step()

    assert not await restarted.accepts(session)


@pytest.mark.parametrize("has_damaged_file", [False, True])
async def test_a_node_that_was_off_judges_no_session_before_it_has_asked_the_others(
    cluster, tmp_path, has_damaged_file
):
    await compare(cluster)
    session = cluster["node1"].guard.start_session("ada")[1]
    cluster["node3"].is_away = True
    await cluster["node1"].ask("DELETE", "/v1/session", session)
    cluster["node1"].is_away = True
    if has_damaged_file:
        (tmp_path / "node3" / FILE).write_text("[")

    started = Node(cluster, "node3", tmp_path / "node3")
    accepted, _ = await asyncio.gather(started.accepts(session), started.lists.step())

    assert not accepted


async def test_both_sides_of_a_cut_learn_what_they_missed_as_soon_as_they_hear_each_other(cluster):
    await compare(cluster)
    first, third = cluster["node1"], cluster["node3"]
    signed_out, removed = (first.guard.start_session("ada")[1] for _ in range(2))
    third.is_away = True
    await compare(cluster)
    await third.ask("DELETE", "/v1/session", signed_out)
    third.is_away = False
    await compare(cluster)
    assert [await node.accepts(signed_out) for node in cluster.values()] == [False] * 3

    third.is_away = True
    await compare(cluster)
    await first.users.accounts.publish(accounts.without_account(first.guard.accounts, "ada"))
    assert await third.accepts(removed)
    third.is_away = False
    await compare(cluster)
    assert not await third.accepts(removed)


async def test_a_node_of_the_last_release_is_not_asked_again_and_again_and_can_read_a_session(cluster, tmp_path):
    Node(cluster, "node3", tmp_path / "node3", has_sign_outs=False)
    await compare(cluster)
    calls = cluster["node1"].calls
    await compare(cluster)
    assert cluster["node1"].calls == calls

    session = cluster["node1"].guard.start_session("ada")[1]
    assert len(json.loads(base64.urlsafe_b64decode(session.split(".")[1]))) == 3  # Release 7227c079 unpacks three.
    await cluster["node1"].ask("DELETE", "/v1/session", session)
    assert not await cluster["node2"].accepts(session)


def test_a_sign_out_is_kept_for_as_long_as_any_role_could_use_the_session():
    ended = signouts.sign_out(passes.LoginSession("ada", 1000.5, 1000))

    assert signouts.merged({}, signouts.parse(signouts.render(ended)), 1000.5 + passes.WATCHING_S) == ended
    assert signouts.merged(ended, {}, 1002 + passes.WATCHING_S) == {}


@pytest.mark.parametrize("text", ["", "[]", '{"ada 1": null}', '{"ada 1": Infinity}', "[" * 100_000])
def test_garbage_is_no_list_of_sign_outs(text):
    with pytest.raises(BadRequest):
        signouts.parse(text)


async def test_a_long_poll_gives_nothing_to_a_caller_who_was_demoted_meanwhile(tmp_path):
    async def demote():
        site.guard.accounts = accounts.with_account(site.guard.accounts, "control", AccessRole.MONITOR, None)
        return {"text": "news"}

    site = Site(tmp_path, [ApiRoute("/v1/news", "Operation", demote)])
    answer = await site.ask("GET", "/v1/news", header(site.guard.start_session("control")[1]))

    with raises_kind(RIGHTS_CHANGED):
        read_answer(answer.status, answer.body, "farmd")


async def test_the_console_claims_no_sign_out_that_farmd_has_not_made(tmp_path, monkeypatch):
    site = Site(tmp_path)
    await site.sign_in("admin")
    cookies = dict(site.cookies)
    with monkeypatch.context() as restart:
        restart.setattr(site, "ask", AsyncMock(side_effect=DaemonUnreachable("farmd", "it does not run", "Wait")))
        assert (await site.browse("POST", "/logout"))[0] == 503
    await site.browse("POST", "/logout", headers={"sec-fetch-site": "cross-site"})
    await site.page("/")

    for _ in range(2):
        assert await site.browse("POST", "/logout") == (303, "/login")
        assert COOKIE not in site.cookies
        site.cookies = dict(cookies)
    assert await site.browse("GET", "/") == (303, "/login")


@pytest.mark.parametrize("is_removed", [False, True])
async def test_an_open_page_gets_no_update_that_was_made_after_its_reader_lost_the_role(
    tmp_path, monkeypatch, is_removed
):
    site = Site(tmp_path)
    await site.sign_in("control")
    ask = site.ask

    async def change_after_the_poll(method, target, headers, body=b""):
        answer = await ask(method, target, headers, body)
        if target.startswith("/v1/events"):
            known = site.guard.accounts
            demoted = accounts.with_account(known, "control", AccessRole.MONITOR, None)
            site.guard.accounts = accounts.without_account(known, "control") if is_removed else demoted
        return answer

    monkeypatch.setattr(site, "ask", change_after_the_poll)

    assert await site.page("/live?at=/events&role=control") == "event: again\ndata:\n\n"
    assert await site.page("/live?at=/events&role=control") == "event: ended\ndata:\n\n"
