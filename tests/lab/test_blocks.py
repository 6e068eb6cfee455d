# SPDX-License-Identifier: Apache-2.0
"""Blocks that nobody watches, judged by what clients get: published lists, a real fail2ban, and an upgrade."""

import os
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from farmd.client import Client
from farmd.config.farm.values import API_PORT
from farmd.lab import netns
from farmd.lab.plan import PORT_BY_ADDRESS, VIP
from farmd.model.refusals import MAX_BLOCKED
from tests.lab.builds import ROOT
from tests.support.lab.sync import NODES, farmctl, must

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.long]

LAN_CLIENT = "10.77.0.201"
BOT, NEIGHBOUR, VISITOR = STRANGERS = ("203.0.113.7", "203.0.113.8", "198.51.100.9")
ACTION = (ROOT / "farmd/control/install/conf/fail2ban.conf").read_text()
COPIED_ACTION = """
[Definition]
actionflush = true
actionban = [ "<restored>" = 1 ] || %(actionprolong)s
actionprolong = if [ "<bantime>" -gt 0 ]; then farmctl block --for "<bantime>" "<ip>"; else farmctl block "<ip>"; fi
actionunban = farmctl block --remove "<ip>"
"""
"""The action of release 43bfc5d9, of which people have copies."""


def add_strangers(farm):
    """Give client1 addresses from beyond the nodes' network."""
    for address in STRANGERS:
        assert not farm.lab.exec("client1", ["ip", "address", "add", address, "dev", "lo"]).returncode
        for node in NODES:
            assert not farm.lab.exec(node, ["ip", "route", "add", address, "via", LAN_CLIENT]).returncode
    assert served(farm) == {LAN_CLIENT, *STRANGERS}
    for node in NODES:
        farm.wait(
            "its farm-web listens", lambda node=node: f":{API_PORT} " in farm.lab.exec(node, ["ss", "-ltn"]).stdout
        )
    return farm


def connect(farm, client):
    """Return a socket of a client, and whether the VIP has accepted its connection."""
    connection = netns.in_namespace(farm.lab.plan.host("client1").namespace, socket.socket)
    connection.settimeout(3)
    connection.bind((client, 0))
    return connection, connection.connect_ex((str(VIP), PORT_BY_ADDRESS)) == 0


def served(farm, clients=(LAN_CLIENT, *STRANGERS)):
    """Return the clients whose connections are accepted."""
    accepted = set()
    for client in clients:
        connection, is_accepted = connect(farm, client)
        connection.close()
        if is_accepted:
            accepted.add(client)
    return accepted


@pytest.fixture(scope="module")
def shared_farm(module_farm):
    return add_strangers(module_farm(clients=1, balance=False, console=True))


@pytest.fixture
def farm(shared_farm):
    yield shared_farm
    api = shared_farm.lab.api("node1")
    api.unblock([network for block in api.blocks().data["blocks"] for network in block["networks"]])


@pytest.fixture
def load(tmp_path):
    """Run `farmctl block --file` with this text."""

    def load(farm, node, text, *words):
        (tmp_path / "download").write_text(text)
        return farmctl(farm, node, "block", "--file", str(tmp_path / "download"), *words)

    return load


@contextmanager
def fail2ban(farm, node, folder, action, **bantimes):
    """Run a fail2ban for a node, with one jail for each keyword. Yields its client."""
    (folder / "action.d").mkdir(parents=True)
    (folder / "action.d/farmd.conf").write_text(action)
    (folder / "log").touch()
    (folder / "fail2ban.conf").write_text(
        f"[Definition]\nloglevel = INFO\nlogtarget = {folder}/own.log\nsyslogsocket = auto\nsocket = {folder}/socket\n"
        f"pidfile = {folder}/pid\ndbfile = :memory:\ndbpurgeage = 1d\nallowipv6 = yes\n"
    )
    jails = [f"[{name}]\nbantime = {bantime}\n" for name, bantime in bantimes.items()]
    (folder / "jail.conf").write_text(
        "[DEFAULT]\nenabled = true\nfilter =\nfailregex = bad <ADDR>\ndatepattern = {NONE}\nbackend = polling\n"
        f"maxretry = 1\nfindtime = 600\nlogpath = {folder}/log\naction = farmd\n" + "".join(jails)
    )
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "FARMCTL_SOCKET": str(farm.lab.api(node).path)}

    def client(*words):
        command = ["fail2ban-client", "-c", folder, *words]
        return subprocess.run(command, env=environment, check=True, capture_output=True, text=True, timeout=120).stdout

    client("start")
    try:
        yield client
    finally:
        client("stop")


def holders(farm, node):
    return sorted(
        (block["source"], block["name"], network)
        for block in farm.lab.api(node).blocks().data["blocks"]
        for network in block["networks"]
    )


def test_a_list_with_bogons_or_a_cut_off_line_locks_out_nobody_else(farm, load):
    bogons = load(farm, "node1", f"0.0.0.0/8\n10.0.0.0/8\n192.168.0.0/16\n{BOT}\n224.0.0.0/3\n", "--for", "2d")
    assert (bogons.returncode, "10.0.0.0/8 is a private range" in " ".join(bogons.stdout.split())) == (0, True)

    cut_off = load(farm, "node1", f"{BOT}\n198.51.100.0/2", "--for", "2d")
    assert (bool(cut_off.returncode), "198.51.100.0/2" in cut_off.stderr) == (True, True)
    assert served(farm) == {LAN_CLIENT, NEIGHBOUR, VISITOR}


def test_a_named_list_follows_its_downloads_and_a_person_lets_one_client_in(farm, load):
    assert not load(farm, "node1", f"{VISITOR}\n192.0.2.1\n", "--name", "drop").returncode
    assert not load(farm, "node2", '{"prefixes": [{"ipv4Prefix": "203.0.113.0/24"}]}', "--name", "drop").returncode
    for broken in ("", "203.0.113.0/25", '{"cidr":"192.0.2.0/24","sblid":"SBL1"}\n', '{"prefixes": [{"ipv4Pre'):
        assert load(farm, "node3", broken, "--name", "drop").returncode
    assert served(farm) == {LAN_CLIENT, VISITOR}

    for words in (("block", "--list", BOT), ("debug", "explain", BOT)):
        why = must(farm, "node3", *words)
        assert ("203.0.113.0/24" in why, "by the list drop" in why) == (True, True)
    must(farm, "node3", "block", "--allow", BOT)
    assert not load(farm, "node1", f"203.0.113.0/24\n{BOT}\n", "--name", "drop").returncode
    assert served(farm) == {LAN_CLIENT, VISITOR, BOT}

    connection, is_accepted = connect(farm, BOT)
    with connection:
        assert is_accepted
        must(farm, "node2", "block", "--allow", "--remove", BOT)
        farm.wait(
            "its connection is ended",
            lambda: (
                not any(
                    farm.lab.exec(node, ["ss", "-Htn", "state", "established", "dst", BOT]).stdout for node in NODES
                )
            ),
        )
    assert served(farm, [BOT]) == set()
    must(farm, "node2", "block", "--remove", "--name", "drop")
    assert served(farm, STRANGERS) == set(STRANGERS)


def test_a_client_stays_refused_until_its_last_ban_ends(farm, tmp_path):
    with (
        fail2ban(farm, "node1", tmp_path / "1", ACTION, web=15, repeater="1w") as first,
        fail2ban(farm, "node2", tmp_path / "2", ACTION, repeater=-1) as second,
    ):
        for client, jail in ((first, "repeater"), (second, "repeater"), (first, "web")):
            client("set", jail, "banip", BOT)
        farm.wait("the short ban has ended", lambda: "[web] Unban" in (tmp_path / "1/own.log").read_text(), seconds=90)
        first("stop", "web")  # It waits for the unban's command.
        assert (holders(farm, "node3"), served(farm, [BOT])) == ([("jail", "repeater", BOT)] * 2, set())

        first("unban", BOT)
        assert served(farm, [BOT]) == set()
        second("unban", BOT)
        assert served(farm, [BOT]) == {BOT}


def test_a_copy_of_the_earlier_action_bans_and_unbans(farm, tmp_path):
    with fail2ban(farm, "node1", tmp_path, COPIED_ACTION, web="1h") as client:
        client("set", "web", "banip", BOT)
        assert served(farm, [BOT]) == set()
        client("unban", BOT)
        assert served(farm, [BOT]) == {BOT}


def test_the_longest_list_is_replaced_by_one_with_other_addresses(farm):
    api = Client(farm.lab.api("node1").path, timeout_s=120)
    for octet, listed, other in ((20, BOT, NEIGHBOUR), (30, NEIGHBOUR, BOT)):
        entries = [f"{octet}.{number >> 16}.{number >> 8 & 255}.{number & 255}" for number in range(MAX_BLOCKED - 1)]
        api.block([], file_entries=[*entries, listed], name="long")
        farm.wait("all have it", lambda other=other: served(farm, (BOT, NEIGHBOUR)) == {other}, seconds=120)
    api.unblock([], name="long")
