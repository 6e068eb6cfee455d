# SPDX-License-Identifier: Apache-2.0
"""The launcher's commands and variables, and the health check that follows the running release."""

import subprocess

import pytest

from farmd.config.app.reader import parse_app
from farmd.modules.apps.launch import argv_of, environment_of, write_health_file
from farmd.modules.checks.application import NamedPageCheck
from farmd.modules.checks.probe import CheckFailed, ModuleProbe

APP = parse_app('''
name = "shop"
hosts = ["shop.example.com", "example.com"]
health = "/up?deep=1"
prepare = """
false
echo went on
"""
environment = { A = "file", B = 2, PATH = "/opt/bin" }
web.command = "cd / && A=1 sh -c 'echo $$'"
''')


class Recorded(ModuleProbe):
    def __init__(self, host, page):
        self.url = host + page

    async def poll(self):
        return self.url


def test_the_last_program_of_a_line_is_the_main_process_and_so_gets_the_signal():
    with subprocess.Popen(argv_of(APP, "web"), stdout=subprocess.PIPE) as process:
        assert int(process.stdout.read()) == process.pid


def test_prepare_ends_at_its_first_failure():
    process = subprocess.run(argv_of(APP, "prepare"), capture_output=True)
    assert (process.returncode, process.stdout) == (1, b"")


def test_a_worker_that_the_release_lacks_idles_and_a_timer_succeeds():
    assert argv_of(APP, "worker-mail") == ["sleep", "infinity"]
    assert subprocess.run(argv_of(APP, "timer-cleanup")).returncode == 0


def test_a_secret_wins_over_the_file_and_the_port_over_both():
    environment = environment_of(APP, 20000, {"A": "secret", "PORT": "1", "PATH": "/bin"})
    assert [environment[name] for name in ("A", "B", "PORT", "PATH")] == ["secret", "2", "20000", "/opt/bin"]


async def test_the_check_asks_for_the_page_of_the_release_that_runs(tmp_path):
    check = NamedPageCheck(tmp_path / "health", Recorded)
    with pytest.raises(CheckFailed, match="names no page"):
        await check.poll()

    write_health_file(APP, tmp_path / "health")
    assert await check.poll() == "shop.example.com/up?deep=1"

    (tmp_path / "health").write_text("store.example.com/ready\n")
    assert await check.poll() == "store.example.com/ready"


async def test_the_check_follows_no_link_and_sends_no_second_line(tmp_path):
    (tmp_path / "other").write_text("a.example/\n")
    (tmp_path / "link").symlink_to("other")
    (tmp_path / "lines").write_text("a.example/ HTTP/1.1\r\nX: y\n")
    for name in ("link", "lines"):
        with pytest.raises(CheckFailed):
            await NamedPageCheck(tmp_path / name, Recorded).poll()
