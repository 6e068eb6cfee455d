# SPDX-License-Identifier: Apache-2.0
"""Which services a switch restarts, and how a release's own commands run."""

from pathlib import Path

import pytest

from farmd.base.privacy import private
from farmd.config.shared_paths import ReleaseCommands, SharedPath
from farmd.files.shared_paths.applications.loading import pending_load
from farmd.files.shared_paths.applications.release_commands import run_as_user
from farmd.host import systemd

SERVICES = {
    "node": {"WorkingDirectory": "/var/www/shop"},
    "venv": {"ExecStart": "{ path=/var/www/shop/venv/bin/gunicorn ; argv[]=gunicorn wsgi ; }"},
    "chdir": {"ExecStart": "{ path=/usr/bin/gunicorn ; argv[]=gunicorn --chdir=/var/www/shop wsgi ; }"},
    "crashed": {"WorkingDirectory": "-/var/www/shop", "ActiveState": "failed", "UnitFileState": "enabled"},
    "shop2": {"WorkingDirectory": "/var/www/shop2"},
    "elsewhere": {"WorkingDirectory": "/srv/var/www/shop", "ExecStart": "{ path=/bin/du ; argv[]=du /var / ; }"},
    "stopped": {"WorkingDirectory": "/var/www/shop", "ActiveState": "inactive", "UnitFileState": "enabled"},
    "standby": {"WorkingDirectory": "/var/www/shop", "ActiveState": "failed", "UnitFileState": "disabled"},
    "nightly": {"WorkingDirectory": "/var/www/shop", "Type": "oneshot"},
    "compose": {"WorkingDirectory": "/var/www/shop2", "Type": "oneshot", "ExecStop": "{ argv[]=docker compose down }"},
    "run-u7": {"ExecStart": "{ argv[]=farmctl deploy build --to /var/www/shop ; }", "Transient": "yes"},
    "caddy": {"ExecStart": "{ argv[]=caddy file-server --root /var/www/shop ; }"},
    "mosquitto": {"ExecStart": "{ argv[]=mosquitto -c /etc/mosquitto/mosquitto.conf ; }"},
}


@pytest.mark.parametrize(
    ("path", "changed", "site", "restarted"),
    [
        ("/var/www", "shop/lib/cart.js", "shop", "node venv chdir crashed"),
        ("/var/www", "shop/lib/cart.js", None, "node venv chdir crashed"),
        ("/var/www/shop", "lib/cart.js", None, "node venv chdir crashed"),
        ("/var/www", "shop2/app.py", None, "shop2 compose"),
        ("/var/www", "blog/index.html", None, ""),
        ("/etc/mosquitto", "mosquitto.conf", None, ""),
    ],
)
def test_only_services_with_their_code_in_the_changed_folder_are_restarted(monkeypatch, path, changed, site, restarted):
    async def services(names):
        usual = dict.fromkeys(names, "") | {"ActiveState": "active", "MainPID": "0"}
        return [usual | {"Id": f"{unit}.service"} | own for unit, own in SERVICES.items()]

    monkeypatch.setattr(systemd, "present", lambda: True)
    monkeypatch.setattr(systemd, "services", services)

    pending = pending_load(SharedPath(path), Path(path), [changed], site)

    assert [service.unit for service in pending.services] == restarted.split()


def ran(command, user="nobody", timeout_s=60):
    lines = []
    return run_as_user(command, ReleaseCommands("/usr", user, timeout_s=timeout_s), lines.append), lines


@pytest.mark.root
def test_a_command_runs_in_its_folder_as_its_user_and_shows_plain_lines():
    failure, lines = ran(r"id -un; id -G; pwd; printf '\033[2Jno such table' >&2; false; echo more")

    assert lines[:3] == ["nobody", "65534", "/usr"]
    assert (len(lines), "\x1b" in lines[3]) == (4, False)
    assert failure == f"exit status 1: {private(lines[3].strip())}"


@pytest.mark.root
def test_a_command_has_limits():
    assert ran("sleep 100", timeout_s=0.2) == ("it did not end within 0.2 s", [])
    assert ran("true", user="nobody-here")[0] == "there is no user nobody-here"
    failure, lines = ran("seq 5000; exit 3")
    assert (failure, len(lines), lines[-1]) == (f"exit status 3: {private('5000')}", 1001, "and 4,000 more lines")
