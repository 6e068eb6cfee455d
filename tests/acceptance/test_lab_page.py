# SPDX-License-Identifier: Apache-2.0
"""The commands of docs/start/lab.md do what the page says."""

from __future__ import annotations

import os
import re
import secrets
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from urllib import request
from urllib.parse import urlencode, urlsplit

import pytest

from tests.servers.documents import ROOT, blocks

pytestmark = pytest.mark.lab

PAGE, DETAILS = ROOT / "docs/start/lab.md", ROOT / "docs/reference/labs.md"
NODES = {"node1", "node2", "node3"}
DEMO, BUILD, LOOK, WATCH, PULL, REMOVE = blocks(PAGE, "sh")  # A new block needs its test.
(SERVERS,) = blocks(DETAILS, "sh")


class Reader:
    """Types the page's commands. The lab gets a name of its own, since `lab` may be a person's."""

    def __init__(self) -> None:
        self.lab = f"p{secrets.token_hex(3)}"

    def run(self, commands: str, typed: str = "") -> str:
        script = re.sub(r"farmctl lab [a-z-]+", rf"\g<0> --name {self.lab}", commands)
        environment = os.environ | {"PATH": f"{ROOT / '.venv/bin'}:{os.environ['PATH']}"}
        done = subprocess.run(
            ["bash", "-ec", script], cwd=ROOT, env=environment, input=typed, capture_output=True, text=True
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout


@pytest.fixture
def reader() -> Iterator[Reader]:
    reader = Reader()
    yield reader
    reader.run(REMOVE)


def in_text(words: str) -> str:
    """The command with these words that stands in a sentence of the page, or of its details."""
    (command,) = re.findall(rf"`(farmctl lab {words}[^`]*)`", PAGE.read_text() + DETAILS.read_text())
    return command


def sign_in(url: str, name: str, password: str) -> str:
    """The page that a browser shows after the login form."""
    tls = ssl.create_default_context()
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    browser = request.build_opener(
        request.ProxyHandler({}), request.HTTPSHandler(context=tls), request.HTTPCookieProcessor()
    )
    with browser.open(url, timeout=30) as form:
        assert b'type="password"' in form.read()
    filled = urlencode({"name": name, "password": password}).encode()
    with browser.open(request.Request(form.url, filled, {"Origin": url.rstrip("/")}), timeout=30) as page:
        return page.read().decode()


@pytest.mark.real_time
def test_the_demo_keeps_its_promises() -> None:
    assert not Path("/run/farmd-lab/demo").exists(), "the demo would remove the lab `demo`, which is somebody else's"
    assert "every promise held" in Reader().run(DEMO)


def test_a_reader_builds_a_lab_signs_in_pulls_a_cable_and_removes_it(reader: Reader) -> None:
    said = reader.run(BUILD)
    seen = reader.run(LOOK)
    assert all(f"node{number}" in seen for number in (1, 2, 3)), seen
    assert re.fullmatch(r"node[123]", seen.splitlines()[-1]), seen

    urls = re.findall(r"https://\S+", said)
    (login,) = re.findall(r"Sign in as (\S+) with the password (\S+)", said)
    assert len(urls) == 3
    for url in urls:
        assert "node3" in sign_in(url, *login)
        port = urlsplit(url).port
        assert reader.run(f"ss -Hltn sport = {port}").split()[3::5] == [f"127.0.0.1:{port}"]
    assert reader.run(BUILD.splitlines()[-1]) in said

    assert "node2" in reader.run("farmctl lab exec node2 grep -A1 -F '[node]' /etc/farmd/farm.toml")
    assert "client1" in reader.run("if farmctl lab exec client1 farmctl status 2>&1; then exit 1; fi")

    reader.run(WATCH)
    top = WATCH.splitlines()[-1]
    deadline_s = time.monotonic() + 40
    while set(re.findall(r"(node\d) +serving +\d+% +[1-9]\d*%", screen := reader.run(top))) != NODES:
        assert time.monotonic() < deadline_s, f"not all nodes get requests:\n{screen}"

    assert re.search(r"node2 .* node1 and node3 took its clients over", " ".join(reader.run(PULL).split()))
    reader.run("farmctl lab heal")
    faults = re.findall(r"\| `(farmctl lab [^`]+)` \| `(.+?)` \|", PAGE.read_text())
    assert len(faults) == 4
    for fault, repair in faults:
        reader.run("farmctl lab exec node2 farmctl status --wait 90")
        reader.run(f"{fault}; sleep 2; {repair}")
    reader.run("farmctl lab exec node2 farmctl status --wait 90")

    reader.run(REMOVE)
    assert reader.lab not in reader.run("ip netns; ls -A /run/farmd-lab /etc/farmd /var/lib/farmd /run/farmd || true")
    for url in urls:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", urlsplit(url).port))


def test_a_reader_gets_a_shell_on_a_whole_server_and_cuts_its_power(reader: Reader) -> None:
    *build, shell = SERVERS.splitlines()
    reader.run("\n".join(build))
    assert reader.run(shell, typed="hostname; systemctl is-active farmd nginx").split() == ["node1", "active", "active"]

    # The server plays a machine with a farmd and a systemd of its own, and has a lab inside.
    reader.run(shell, typed="farmctl lab up --nodes 1 --clients 1")
    for command in ("farmctl events", "systemctl is-active farmd", "ls /var/lib/farmd/events.jsonl"):
        reader.run(shell, typed=f"{command} && ! farmctl lab exec client1 {command}")
    reader.run(shell, typed="farmctl lab down && farmctl events")

    reader.run(in_text("power"))
    assert "it is off" in reader.run(f"! {shell} 2>&1")
