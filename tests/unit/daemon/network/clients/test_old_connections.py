# SPDX-License-Identifier: Apache-2.0
"""When a node that has lost its lease ends the connections that it had."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.cluster.filter.sessions import PROBE_PORTS
from farmd.daemon.network.clients.connections import OldConnections
from farmd.host.net.sockets import Connection, SocketState
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.network.rules import ClientConnection
from tests.unit import farms


@pytest.mark.parametrize(
    ("views_later", "is_member", "ends"),
    [(0, True, False), (1, True, False), (2, True, True), (1, False, True), (0, False, True)],
)
def test_they_end_if_there_was_a_view_without_this_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, views_later: int, is_member: bool, ends: bool
) -> None:
    """A node that clients cannot reach adopts the view without it first, and loses its lease in that view."""
    monkeypatch.setattr("farmd.host.net.sockets.connections", lambda _: [])
    monkeypatch.setattr("farmd.host.net.conntrack.passed_on", lambda _: [])
    monkeypatch.setattr(OldConnections, "_reset", end := Mock())
    config, view = farms.config(tmp_path), farms.view()
    view = view if is_member else replace(view, members=view.members - {config.me.id})
    old = OldConnections(config)
    old.on_lease_lost(view.epoch - views_later)
    old.poll(farms.report(view, deadline_ns=0))
    assert end.called == ends


@pytest.mark.parametrize(("regained_later", "ends"), [(0, False), (1, False), (2, True)])
def test_views_that_come_after_the_lease_is_back_end_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, regained_later: int, ends: bool
) -> None:
    """Two orders may follow an outage at once, and the number of a view is skipped when two voters propose."""
    monkeypatch.setattr("farmd.host.net.sockets.connections", lambda _: [])
    monkeypatch.setattr("farmd.host.net.conntrack.passed_on", lambda _: [])
    monkeypatch.setattr(OldConnections, "_reset", end := Mock())
    view = farms.view()
    old = OldConnections(farms.config(tmp_path))
    old.on_lease_lost(view.epoch - 2)
    old.poll(farms.report(replace(view, ballot=view.ballot._replace(counter=view.epoch - 2)), deadline_ns=0))
    old.on_lease_regained(view.epoch - 2 + regained_later)
    old.poll(farms.report(view))
    assert end.called == ends


@pytest.mark.parametrize("drops", [False, True])
def test_those_that_no_rule_names_end_if_the_filter_accepts_them(monkeypatch: pytest.MonkeyPatch, drops: bool) -> None:
    client, ended = ip_address("203.0.113.7"), list[object]()
    socket = Connection(farms.VIP4, 2222, client, 40000, SocketState.ESTABLISHED, bytes(8))
    tracked = ClientConnection(client, 40001, farms.VIP4, 2223)
    monkeypatch.setattr("farmd.host.net.interfaces.for_clients", lambda _: ())
    monkeypatch.setattr("farmd.host.net.link_state.is_behind", lambda _: lambda _: True)
    monkeypatch.setattr("farmd.host.net.sockets.end", ended.extend)
    monkeypatch.setattr("farmd.host.net.conntrack.forget", ended.append)
    OldConnections(replace(farms.config(), drop_without_rule=drops))._reset([socket], [tracked])
    assert ended == ([] if drops else [socket, tracked])


@pytest.mark.parametrize("change", ["none", "undrained", "holds", "no lease", "serves anyway"])
def test_what_a_drain_has_left_ends_though_this_farmd_never_saw_it_held(
    monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    ended = []
    monkeypatch.setattr(OldConnections, "_reset", lambda _, found, __: ended.extend(found))
    me = frozenset(farms.NODES[:1])
    drained = farms.report(farms.view(drained=me))
    reports = {
        "none": drained,
        "undrained": farms.report(farms.view()),
        "holds": replace(drained, bitmaps=(Bitmaps(held=1), Bitmaps())),
        "no lease": replace(drained, deadline_ns=0),
        "serves anyway": farms.report(farms.view(me, me)),
    }
    found = [Connection(farms.VIP4, 80, ip_address("203.0.113.7"), 40000, SocketState.ESTABLISHED)]
    probe = Connection(farms.VIP4, 80, ip_address("203.0.113.2"), PROBE_PORTS[0], SocketState.SYN_RECEIVED)
    OldConnections(farms.config()).end_overdue([*found, probe], reports[change], farms.KEY)
    assert ended == (found if change == "none" else [])
