# SPDX-License-Identifier: Apache-2.0
"""farmd lets a real nginx take the client's address from the nodes alone, proves that, and undoes it."""

import os
import signal
import subprocess
import time
from http.client import HTTPConnection
from pathlib import Path

import pytest

from farmd.config.shared_paths import PROXY_SETTINGS_FILE
from farmd.modules.proxy import web_server
from farmd.modules.proxy.web_server import SettingsRecord, TrustFault, TrustWish
from tests.unit.modules.proxy.rig import NETWORK

pytestmark = pytest.mark.root

NODE1, NODE2, NODE3, STRANGER = (f"{NETWORK}.{number}" for number in (1, 2, 3, 9))
PORT = 20000 + os.getpid() % 10000
CLIENT = "203.0.113.7"
MAIN = """
daemon off; pid FOLDER/pid; error_log FOLDER/errors; events {}
http { access_log FOLDER/main.log; include conf.d/*.conf; }
"""
SITE = """
server { listen ADDRESS; server_name shop.test; SETTINGS
    location / { return 200; }
    location /client { return 200 $remote_addr; }
}
"""


class Nginx:
    """An nginx without systemd, so the test stands in for its unit."""

    def __init__(self, folder):
        self.folder = folder
        self.settings_file = folder / "conf.d" / PROXY_SETTINGS_FILE
        self.process = None
        self.reloads = 0

    def write(self, site_settings="", common="", main=MAIN):
        (self.folder / "conf.d").mkdir(exist_ok=True)
        site = common + SITE.replace("SETTINGS", site_settings).replace("ADDRESS", f"{NODE1}:{PORT}")
        (self.folder / "conf.d/shop.conf").write_text(site.replace("FOLDER", str(self.folder)))
        (self.folder / "nginx.conf").write_text(main.replace("FOLDER", str(self.folder)))

    def start(self, *settings, **more):
        self.write(*settings, **more)
        self.process = subprocess.Popen(["nginx", "-c", self.folder / "nginx.conf"], start_new_session=True)
        self._wait_for_other_workers(set())

    def reload(self, _unit=""):
        test = subprocess.run(["nginx", "-tqc", self.folder / "nginx.conf"], capture_output=True, text=True)
        if test.returncode:
            return test.stderr
        self.reloads += 1
        workers = self._workers()
        self.process.send_signal(signal.SIGHUP)
        self._wait_for_other_workers(workers)
        return ""

    def _workers(self):
        return set(subprocess.run(["pgrep", "-P", str(self.process.pid)], capture_output=True).stdout.split())

    def _wait_for_other_workers(self, former):
        deadline_s = time.monotonic() + 60
        while not (workers := self._workers()) or workers & former:
            assert time.monotonic() < deadline_s
            assert self.process.poll() is None
            time.sleep(0.02)

    def set_up(self, *nodes):
        """Return the report. Without `nodes`, the proxy is gone."""
        wish = TrustWish(NODE1, nodes, {str(PORT): "https"} if nodes else {})
        return next(iter(web_server.set_up_all(wish, SettingsRecord(self.folder / "record.json"))), None)

    def client_seen(self, source):
        """Return whom nginx takes for the client of a request from `source` that names `CLIENT`."""
        connection = HTTPConnection(NODE1, PORT, 30, source_address=(source, 0))
        connection.request("GET", "/client", headers={"X-Real-IP": CLIENT, "X-Forwarded-For": CLIENT})
        seen = connection.getresponse().read().decode()
        connection.close()
        return seen


@pytest.fixture
def nginx(tmp_path, monkeypatch):
    server = Nginx(tmp_path)
    monkeypatch.setattr(web_server, "unit_of", lambda _: "nginx.service")
    monkeypatch.setattr(web_server, "reload_unit", server.reload)
    yield server
    os.killpg(server.process.pid, signal.SIGKILL)
    server.process.wait()


def test_only_the_present_nodes_may_name_a_client_and_only_while_there_is_a_proxy(nginx):
    nginx.start()
    assert nginx.set_up(NODE1, NODE2).fault is None
    assert [nginx.client_seen(source) for source in (NODE2, NODE3, STRANGER)] == [CLIENT, NODE3, STRANGER]
    assert (nginx.set_up(NODE1, NODE2).fault, nginx.reloads) == (None, 1)
    assert nginx.set_up(NODE1, NODE3).fault is None
    assert [nginx.client_seen(source) for source in (NODE2, NODE3)] == [NODE2, CLIENT]
    nginx.set_up()
    assert nginx.client_seen(NODE3) == NODE3
    assert not nginx.settings_file.exists()
    assert not (nginx.folder / "record.json").exists()


@pytest.mark.parametrize(
    "settings",
    [
        {"common": "set_real_ip_from 198.51.100.0/24; real_ip_header X-Forwarded-For; real_ip_recursive on;"},
        {"site_settings": "access_log FOLDER/shop.log combined buffer=64k flush=5m;"},
    ],
)
def test_a_sites_own_settings_stay_beside_farmds(nginx, settings):
    nginx.start(**settings)
    assert nginx.set_up(NODE1, NODE2).fault is None
    assert nginx.client_seen(NODE2) == CLIENT


def test_a_site_that_overrides_the_file_fails_the_proof_though_its_log_repeats_the_header(nginx):
    log_format = "log_format both '$remote_addr $http_x_forwarded_for';"
    nginx.start("set_real_ip_from 198.51.100.1; access_log FOLDER/shop.log both;", log_format)
    report = nginx.set_up(NODE1)
    assert (report.fault, report.detail) == (TrustFault.NOT_LOGGED, f"{nginx.folder}/shop.log")


def test_without_a_log_nothing_is_proven(nginx):
    nginx.start("access_log off;")
    assert nginx.set_up(NODE1).fault is TrustFault.NO_LOG
    assert nginx.client_seen(NODE1) == CLIENT


def test_the_nodes_are_not_trusted_for_a_header_that_the_proxy_passes_on(nginx):
    nginx.start()
    nginx.set_up(NODE1)
    nginx.write("real_ip_header CF-Connecting-IP;")
    report = nginx.set_up(NODE1)
    assert (report.fault, report.detail) == (TrustFault.FORGEABLE, "CF-Connecting-IP")
    assert not nginx.settings_file.exists()


def test_a_file_that_was_not_loaded_is_restored_so_that_the_next_run_tries_again(nginx):
    nginx.start()
    nginx.set_up(NODE1)
    nginx.write("half edited;")
    assert nginx.set_up(NODE1, NODE2).fault is TrustFault.NOT_LOADED
    nginx.write()
    assert nginx.set_up(NODE1, NODE2).fault is None
    assert nginx.client_seen(NODE2) == CLIENT


def test_a_site_that_would_redirect_in_a_circle_is_left_as_it_was(nginx):
    nginx.start(f"if ($remote_addr != {NODE1}) {{ return 301 https://$host$request_uri; }}")
    report = nginx.set_up(NODE1)
    assert (report.fault, report.detail) == (TrustFault.LOOPS, "shop.test")
    assert nginx.client_seen(NODE1) == NODE1


@pytest.mark.parametrize(
    ("own_lines", "fault"), [("", TrustFault.NOT_SET_UP), (f"set_real_ip_from {NODE1};", None)], ids=["bare", "by hand"]
)
def test_a_server_without_a_folder_for_the_file_has_to_be_set_up_by_hand(nginx, own_lines, fault):
    nginx.start(own_lines, main=MAIN.replace("*.conf", "shop.conf"))
    assert nginx.set_up(NODE1).fault is fault
    assert list(Path(nginx.folder).rglob(PROXY_SETTINGS_FILE)) == []


@pytest.mark.parametrize(
    ("location", "is_told_http"),
    [
        ("proxy_pass http://127.0.0.1:1; proxy_set_header X-Forwarded-Proto $scheme;", True),
        ("proxy_pass http://127.0.0.1:1; proxy_set_header Host $host;", False),
        ("fastcgi_pass 127.0.0.1:1; fastcgi_param HTTPS $https if_not_empty;", True),
        ("fastcgi_pass 127.0.0.1:1; fastcgi_param HTTPS $https if_not_empty; fastcgi_param HTTPS on;", False),
    ],
)
def test_a_site_that_hides_https_from_its_application_is_named(nginx, location, is_told_http):
    nginx.start(f"location /app {{ {location} }}")
    assert nginx.set_up(NODE1).sites_told_http == ["shop.test"] * is_told_http
