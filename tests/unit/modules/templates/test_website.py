# SPDX-License-Identifier: Apache-2.0
"""What `module add nginx` proves of each site. nginx is real, and so is the survey of its configuration."""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from contextlib import ExitStack, contextmanager
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace

import pytest

from farmd.config.module.reader import parse_module
from farmd.host import web_server
from farmd.modules.checks.http import HttpCheck
from farmd.modules.checks.probe import CheckFailed
from farmd.modules.checks.tcp import TlsCheck, connect, hang_up
from farmd.modules.templates import website

VIP = "127.0.0.100"
NGINX = """
daemon off; user root; pid pid; error_log /dev/null; events {}
http { access_log main.log; ssl_certificate site.pem; ssl_certificate_key site.pem; SITES }
"""
CERTIFICATE = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop.test -keyout -"
APPLICATION = "location / { proxy_pass http://127.0.0.1:APP; }"
SHOP = "listen HTTPS ssl; server_name shop.test;"


def workers_of(pid):
    return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))


class Server:
    """An nginx before an application. HTTP and HTTPS in its sites stand for places at the VIP."""

    def __init__(self, folder, stack):
        self.folder = folder
        self._stack = stack
        with socket.create_server((VIP, 0)) as first, socket.create_server((VIP, 0)) as second:
            self.http, self.https = first.getsockname()[1], second.getsockname()[1]

    async def propose(self, sites, shared=()):
        self.application = await asyncio.start_server(self._page, "127.0.0.1", 0)
        self._stack.callback(self.application.close)
        words = {"HTTPS": f"{VIP}:{self.https}", "HTTP": f"{VIP}:{self.http}", "TLS": self.https, "PLAIN": self.http}
        for word, value in (words | {"APP": self.application.sockets[0].getsockname()[1]}).items():
            sites = sites.replace(word, str(value))
        nginx = self._start(sites)
        async with asyncio.timeout(30):
            while not workers_of(nginx.pid):  # Until then, it may be rewriting its command line.
                assert nginx.poll() is None
                await asyncio.sleep(0.02)
        outline = web_server.outline_of("nginx", nginx.pid)
        survey = web_server.WebSurvey(outline, {}, web_server.unsafe_roots(outline.sites))
        rules = "".join(f"[[rule]]\nport = {port}\n" for port in (self.http, self.https))
        planned = parse_module(f'[[vip]]\naddress = "192.0.2.1"\n{rules}', Path("nginx/module.toml"))
        planned = SimpleNamespace(vips=[ip_address(VIP)], rules=planned.rules)
        paths = [SimpleNamespace(path=path) for path in shared]
        config = SimpleNamespace(
            me=SimpleNamespace(addresses=[]), vips=planned.vips, local_address_for=str, shared=paths
        )
        proposal = website.SiteProposal()
        await website._prove_sites(proposal, survey, planned, config)
        proposal.access_logs = [path.removeprefix(f"{self.folder}/") for path in proposal.access_logs]
        return proposal

    @contextmanager
    def frozen(self):
        (worker,) = workers_of(int((self.folder / "pid").read_text()))
        os.kill(worker, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(worker, signal.SIGCONT)

    def _start(self, sites):
        (self.folder / "site.pem").write_bytes(subprocess.check_output(CERTIFICATE.split(), stderr=subprocess.DEVNULL))
        (self.folder / "nginx.conf").write_text(NGINX.replace("SITES", sites))
        nginx = self._stack.enter_context(subprocess.Popen(["/usr/sbin/nginx", "-p", self.folder, "-c", "nginx.conf"]))
        self._stack.callback(nginx.terminate)
        return nginx

    @staticmethod
    async def _page(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
        writer.close()


@pytest.fixture
def server(tmp_path):
    with ExitStack() as stack:
        yield Server(tmp_path, stack)


@pytest.mark.parametrize(
    ("sites", "host", "scheme"),
    [
        (f"server {{ listen HTTP; server_name shop.test; {APPLICATION} }}", "shop.test", "http"),
        (f"server {{ listen HTTP; server_name *.shop.test; {APPLICATION} }}", "www.shop.test", "http"),
        (
            "server { listen HTTP; server_name shop.test www.shop.test;"
            f"if ($host = shop.test) {{ return 301 http://www.shop.test:PLAIN/; }} {APPLICATION} }}",
            "www.shop.test",
            "http",
        ),
        (
            "server { listen HTTP; server_name _; return 301 https://shop.test:TLS/; }"
            f"server {{ {SHOP} return 301 https://www.shop.test:TLS/; }}"
            f"server {{ listen HTTPS ssl; server_name www.shop.test; {APPLICATION} }}",
            "www.shop.test",
            "https",
        ),
        (
            "server { listen HTTPS ssl; server_name _;"
            f"if ($host != shop.test) {{ return 301 https://shop.test:TLS/; }} {APPLICATION} }}",
            "shop.test",
            "https",
        ),
    ],
    ids=["plain", "wildcard", "to www", "to HTTPS and www", "catch-all"],
)
async def test_the_one_check_of_a_site_fails_when_its_application_dies(server, sites, host, scheme):
    proposal = await server.propose(sites)

    (table,) = proposal.checks
    assert (table["host"], table["http"].partition(":")[0], proposal.notes) == (host, scheme, [])
    check = HttpCheck(table["http"], host=host)
    await check.poll()
    server.application.close()
    with pytest.raises(CheckFailed, match="502"):
        await check.poll()


@pytest.mark.parametrize(
    ("site", "note"),
    [
        (f"listen 127.0.0.11:PLAIN; server_name shop.test; {APPLICATION}", "it listens on 127.0.0.11"),
        (f"listen HTTP proxy_protocol; server_name shop.test; {APPLICATION}", "PROXY protocol"),
        (f"listen HTTP; server_name ~^shop; {APPLICATION}", "its name is a pattern"),
        (f"{SHOP} return 302 https://login.test/; {APPLICATION}", "redirects to login.test"),
        (f"{SHOP} return 200; {APPLICATION.replace('location /', 'location /api/')}", "the application at /api/"),
        (f"{SHOP} return 503;", "answered 503"),
        (f"{SHOP} return 200; access_log off;", "HTTPS errors of shop.test: it has no access log"),
        (f"{SHOP} location / {{ return 200; access_log off; }}", "a request left no line in"),
    ],
)
async def test_what_is_left_unchecked_is_named(server, site, note):
    (found,) = (await server.propose(f"server {{ {site} }}")).notes

    assert note in found


async def test_a_catch_all_that_refuses_needs_no_note(server):
    proposal = await server.propose("server { listen HTTP; listen HTTPS ssl; return 444; }")

    assert (proposal.checks, proposal.notes) == ([], [])


@pytest.mark.parametrize("setting", ["", "ssl_reject_handshake on;"])
async def test_a_handshake_notices_a_frozen_server_whose_kernel_still_accepts(server, setting):
    await server.propose(f"server {{ listen HTTP; listen HTTPS ssl; {setting} return 444; }}")
    assert "speaks TLS" in await TlsCheck(VIP, server.https).poll()
    with pytest.raises(CheckFailed):
        await TlsCheck(VIP, server.http).poll()

    with server.frozen():
        hang_up((await connect(VIP, server.https))[1])
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(TlsCheck(VIP, server.https).poll(), 0.5)


@pytest.mark.parametrize(
    ("directives", "logs", "note"),
    [
        ("", ["main.log"], ""),
        ("access_log shop.log;", ["shop.log", "main.log"], ""),
        ("access_log $host.log; root .;", ["shop.test.log", "main.log"], ""),
        ("access_log odd.log odd; access_log shop.log; access_log copy.log;", ["shop.log", "main.log"], ""),
        ("access_log shop.log combined if=$status;", ["shop.log", "main.log"], ""),
        ("access_log shop.log combined buffer=32k;", ["shop.log", "main.log"], "is buffered"),
        ("access_log shop.log combined gzip;", ["main.log"], "it is compressed"),
        ("access_log shop.log odd;", ["main.log"], "no client's IP address and status"),
        ("access_log shop.log combined if=$arg_error;", ["main.log"], "only some requests"),
        ("access_log $status.log;", ["main.log"], "has a variable"),
        ("access_log /dev/null;", ["main.log"], "not a file"),
    ],
)
async def test_a_log_is_followed_if_it_is_of_use_and_named_if_not(server, directives, logs, note):
    sites = f"log_format odd '$status of $uri'; server {{ {SHOP} {directives} {APPLICATION} }}"
    proposal = await server.propose(sites, shared=[server.folder])

    assert proposal.access_logs == logs
    assert note in proposal.notes[0] if note else proposal.notes == []


@pytest.fixture
def srv():
    folder = Path(tempfile.mkdtemp(prefix="farmd-test-", dir="/srv"))
    for name in ("blog/media", "shop/public", "releases/1", "logged"):
        (folder / name).mkdir(parents=True)
    (folder / "current").symlink_to("releases/1")
    yield folder
    shutil.rmtree(folder)


@pytest.mark.root
async def test_a_root_is_shared_if_that_is_safe_and_named_if_not(server, srv):
    sites = {
        "inside": "root /var/www/shop; return 200;",
        "blog": f"root {srv}/blog; return 200; location /media/ {{ alias {srv}/blog/media/; }}",
        "shop": f"root {srv}/shop/public; {APPLICATION}",
        "linked": f"root {srv}/current; return 200;",
        "logged": f"root {srv}/logged; access_log {srv}/logged/access.log; return 200;",
        "packaged": "root /usr/share/nginx/html; return 200;",
        "uploads": f"return 200; location /files/ {{ alias {srv}/releases/; }}",
    }
    text = "".join(f"server {{ listen HTTP; server_name {name}.test; {site} }}" for name, site in sites.items())
    proposal = await server.propose(text)

    assert proposal.roots == [f"{srv}/blog"]
    causes = ["application's code", "behind a link", "own logs", "packages", "may write there"]
    assert [cause in note for cause, note in zip(causes, proposal.notes, strict=True)] == [True] * len(causes)
