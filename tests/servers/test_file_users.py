# SPDX-License-Identifier: Apache-2.0
"""Samba's users keep their own files after a move, or farmd refuses."""

import json

import pytest

from farmd.lab.plan import VIP
from tests.servers.database import NODES, add_module, form_farm, must, wait_state

pytestmark = pytest.mark.lab

HOMES = "[people]\npath = /srv/people\nread only = no\ncreate mask = 0600\n"


def add_user(lab, node, name, number):
    must(lab, node, "sh", "-ec", f"groupadd -g {number} {name}; useradd -u {number} -g {number} {name}")
    assert lab.server(node).run(["smbpasswd", "-s", "-a", name], text="secret\nsecret\n").returncode == 0


def smb(lab, user, command):
    argv = ["smbclient", "-s", "/dev/null", "-U", f"{user}%secret", f"//{VIP}/people", "-c", command]
    return lab.exec("client1", argv).returncode == 0


def farmctl(lab, words):
    done = lab.server("node1").run(["farmctl", "--json", *words.split()])
    return done.returncode, done.stdout + done.stderr


def test_users_with_other_numbers_are_refused_at_the_start_and_before_a_move(make_servers, package):
    lab = make_servers(len(NODES), clients=1, packages=("samba",))
    form_farm(lab, package)
    for node, names in (("node1", ("alice", "bob")), ("node2", ("bob", "alice"))):
        script = "mkdir -m 1777 /srv/people; cat >> /etc/samba/smb.conf; systemctl restart smbd"
        assert lab.server(node).run(["sh", "-ec", script], text=HOMES).returncode == 0
        for number, name in enumerate(names, 2001):
            add_user(lab, node, name, number)

    status, output = farmctl(lab, f"module add samba --vip {VIP} --with node2 --directory /srv/people --yes")
    assert status
    assert "file-users-differ" in output

    must(lab, "node2", "sh", "-ec", "for name in alice bob; do smbpasswd -x $name; userdel $name; done")
    for number, name in enumerate(("alice", "bob"), 2001):
        add_user(lab, "node2", name, number)
    add_module(lab, "samba", "files", "--directory /srv/people")
    assert smb(lab, "alice", "put /etc/hostname diary")

    add_user(lab, "node1", "carol", 2003)
    add_user(lab, "node2", "carol", 2004)
    assert "standby-lacks-files" in farmctl(lab, "switchover files")[1]
    problems = json.loads(lab.server("node1").run(["farmctl", "--json", "status"]).stdout)["data"]["problems"]
    assert "standby-users-differ" in [problem["code"] for problem in problems]

    must(lab, "node2", "sh", "-ec", "groupmod -g 2003 carol; usermod -u 2003 carol")
    must(lab, "node1", "farmctl", "switchover", "files")
    wait_state(lab, "node2", "PRIM (Ready)", name="files")
    assert smb(lab, "alice", "get diary -")
    assert not smb(lab, "bob", "get diary -")
