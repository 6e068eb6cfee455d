# SPDX-License-Identifier: Apache-2.0
"""The agent for Hetzner's floating IPs, against a stand-in on loopback."""

from __future__ import annotations

import socket
from types import SimpleNamespace

import pytest

from farmd.modules.ocf import hetzner
from tests.unit.modules.hetzner_api import READ_ONLY, TOKEN, HetznerApi

IP = "192.0.2.100"


@pytest.fixture
def api():
    with HetznerApi("127.0.0.1", IP, "2001:db8:1::/64") as api:
        yield api


@pytest.fixture
def pauses(monkeypatch):
    """The agent's clock moves only by its pauses."""
    made = []
    monkeypatch.setattr(hetzner, "time", SimpleNamespace(sleep=made.append, monotonic=lambda: sum(made)))
    return made


@pytest.fixture
def agent(api, pauses, tmp_path, capsys):
    (tmp_path / "token").write_text(f"{TOKEN}\n")

    def run(action, **more):
        given = {"ip": IP, "endpoint": api.endpoint, "token_file": str(tmp_path / "token")}
        given |= {"CRM_meta_on_node": "node1", "CRM_meta_interval": "10000", "CRM_meta_timeout": "60000"} | more
        status = hetzner.main(action, {f"OCF_RESKEY_{name}": given[name] for name in given} | {"HA_RSCTMP": tmp_path})
        run.said = capsys.readouterr().err
        assert TOKEN not in run.said
        return status

    return run


def test_a_start_assigns_once_and_a_monitor_costs_one_request(agent, api) -> None:
    assert [agent(action) for action in ("monitor", "start", "start")] == [7, 0, 0]
    assert api.holder() == "node1"
    assert [method for method, _ in api.requests].count("POST") == 1
    api.requests.clear()
    assert agent("monitor") == 0
    assert api.requests == [("GET", "/v1/floating_ips/1")]
    api.assign("node2")
    assert agent("monitor") == 7


def test_a_stop_takes_the_address_from_nobody(agent, api) -> None:
    assert agent("stop") == 0
    assert api.requests == []


def test_an_address_of_an_ipv6_network_and_a_server_of_another_name_are_found(agent, api) -> None:
    assert agent("start", ip="2001:db8:1::7", servers="node2=node1 node1=node3") == 0
    assert (api.holder(1), api.holder(2)) == ("", "node3")


def test_a_start_outlasts_refusals_and_waits_for_one_request_not_for_the_whole_limit(agent, api, pauses) -> None:
    api.refusals.extend([409, 423, 429, 503])
    api.limit = 1200
    assert agent("start") == 0
    assert api.holder() == "node1"
    assert pauses[:4] == [0.25, 0.5, 3, 4]


@pytest.mark.parametrize("status", [423, 429, 503])
def test_an_api_that_goes_on_refusing_is_asked_seldom_and_named_before_the_timeout(agent, api, pauses, status) -> None:
    api.down = status
    assert agent("start") == 1
    assert str(status) in agent.said
    assert len(api.requests) < sum(pauses) / 2 < 30
    api.requests.clear()
    assert agent("monitor") == 1, "it does not know, so it does not say that the address is elsewhere"
    assert len(api.requests) == 2


def test_an_endpoint_where_nothing_listens_is_an_error(agent) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert agent("monitor", endpoint=f"http://127.0.0.1:{closed.getsockname()[1]}/v1") == 1


def test_a_failed_action_and_a_blocked_address_are_errors(agent, api) -> None:
    api.action_error = "the server is being migrated"
    assert agent("start") == 1
    assert api.action_error in agent.said
    api.assign("node1")
    api.ips[0]["blocked"] = True
    assert agent("monitor") == 1


@pytest.mark.parametrize(
    ("content", "status"),
    [
        (f"\ufeff{TOKEN} \r\n".encode(), 7),
        (f"{TOKEN}\r\n".encode("utf-16"), 7),
        (READ_ONLY.encode(), 4),
        (b"revoked", 4),
        (b"", 2),
        (f"HCLOUD_TOKEN={TOKEN}".encode(), 2),
        (f"{TOKEN}\nX-Other: header".encode(), 2),
    ],
)
def test_a_probe_finds_a_token_that_could_not_assign(agent, api, tmp_path, content, status) -> None:
    (tmp_path / "token").write_bytes(content)
    assert agent("monitor", CRM_meta_interval="0") == status
    assert api.holder() == ""


@pytest.mark.parametrize(
    ("given", "status"),
    [
        ({"ip": "192.0.2.9"}, 6),
        ({"ip": "web"}, 6),
        ({"endpoint": "ftp://127.0.0.1/"}, 6),
        ({"servers": "web-1"}, 6),
        ({"CRM_meta_on_node": "stranger"}, 2),
        ({"token_file": "/nonexistent"}, 2),
    ],
)
def test_a_wrong_parameter_has_its_status_and_a_reason(agent, given, status) -> None:
    assert agent("start", **given) == status
    assert agent.said.startswith("ocf-exit-reason:")


def test_an_address_that_has_got_another_id_is_found_again(agent, api) -> None:
    assert agent("start", ip="2001:db8:1::1") == 0
    api.ips = [api.ips[1] | {"id": 1}]
    assert agent("monitor", ip="2001:db8:1::1") == 0
