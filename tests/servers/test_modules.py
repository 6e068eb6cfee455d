# SPDX-License-Identifier: Apache-2.0
"""Applications that systemd runs, under an installed farmd: added, killed, and there again after a reboot."""

from __future__ import annotations

import time
import zipfile
from pathlib import Path

import pytest

from farmd.config.farm.keyring import KeyRing
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers.bytecode import install
from tests.servers.conftest import MakeServers

pytestmark = pytest.mark.lab

FARM_TOML = """\
[farm]
name = "web"
[[member]]
name = "node1"
number = 0
addresses = ["10.77.0.11"]
"""
USERCONFIG = """\
<!DOCTYPE safe>
<safe>
  <macro name="UNIT" value="httpd"/>
  <service mode="light">
    <user><var name="UNIT" value="%UNIT%"/></user>
    <errd><proc name="%UNIT%" service="yes" action="restart"/></errd>
  </service>
</safe>
"""
START = """\
#!/bin/bash
unit=$("$SAFEBIN/xpathGet" "//user/var[@name='UNIT']/@value" "$SAFEUSERCONF/safeconf.xml")
"$SAFE/safekit" printi "starts $unit, from $1 to $2"
systemctl start "$unit" || "$SAFE/safekit" stop -i start_both
"""


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path) -> Lab:
    lab = module_servers(1, clients=1)
    server = lab.server("node1")
    install(lab, "node1", package)
    server.run(["sh", "-c", "umask 077; cat > /etc/farmd/farm.key"], text=KeyRing.new().render())
    server.run(["sh", "-c", "cat > /etc/farmd/farm.toml"], text=FARM_TOML)
    assert server.run(["systemctl", "restart", "farmd"]).returncode == 0
    Farm(lab).wait_serving(["node1"], seconds=120)
    return lab


def said(lab: Lab, *command: str) -> str:
    done = lab.server("node1").run(["farmctl", *command])
    assert done.returncode == 0, done.stderr
    return done.stdout


def wait_log(lab: Lab, module: str, text: str, seconds: float = 60) -> str:
    deadline = time.monotonic() + seconds
    while text not in (log := said(lab, "events", module)):
        assert time.monotonic() < deadline, log
        time.sleep(0.5)
    return log


def answer(lab: Lab) -> str:
    return lab.exec("client1", ["curl", "-s", "--max-time", "5", f"http://{VIP}/"]).stdout


def test_nginx_is_found_served_and_restarted_when_it_is_killed(lab: Lab) -> None:
    plan = said(lab, "module", "add", "nginx", "--vip", str(VIP), "--yes")
    assert 'services = ["nginx"]' in plan
    Farm(lab).wait_serving(["node1"], seconds=120)
    wait_log(lab, "nginx", "takes its share")
    Farm(lab).wait("nginx serves", lambda: answer(lab) == "node1\n")

    lab.server("node1").run(["sh", "-c", "kill -9 $(systemctl show --value --property=MainPID nginx)"])

    wait_log(lab, "nginx", "nginx was killed by SIGKILL")
    wait_log(lab, "nginx", "restarts the application")
    Farm(lab).wait("nginx serves again", lambda: answer(lab) == "node1\n")


def test_farmd_may_read_the_access_log_that_the_template_names(lab: Lab) -> None:
    server = lab.server("node1")
    log = "/var/log/nginx/access.log"
    server.run(["sh", "-c", f"echo >>{log}; chown www-data:adm {log}; chmod 640 {log}"])
    open_files = ["sh", "-c", "readlink /proc/$(systemctl show --value --property=MainPID farmd)/fd/*"]

    Farm(lab).wait("farmd has the log open", lambda: bool(answer(lab)) and log in server.run(open_files).stdout)


def test_a_mistyped_service_is_refused_and_nginx_serves_on(lab: Lab) -> None:
    server = lab.server("node1")
    file = server.path("/etc/farmd/modules/nginx/module.toml")
    text = file.read_text()
    file.write_text(text.replace('["nginx"]', '["ngnix"]'))
    try:
        assert "farmd stops the service nginx" in server.run(["farmctl", "apply", "--dry-run"]).stderr
        for command in (["apply", "--dry-run"], ["apply"], ["node", "reload"]):
            done = server.run(["farmctl", *command])
            assert done.returncode
            assert 'knows no service "ngnix"' in done.stderr
    finally:
        file.write_text(text)
    assert answer(lab) == "node1\n"


def test_a_safekit_package_runs_unchanged_but_for_its_macro(lab: Lab, tmp_path: Path) -> None:
    package = tmp_path / "job.safe"
    with zipfile.ZipFile(package, "w") as archive:
        archive.writestr("conf/userconfig.xml", USERCONFIG)
        archive.writestr("bin/start_both", START)
    server = lab.server("node1")
    server.path("/srv/job.safe").write_bytes(package.read_bytes())

    said(lab, "module", "add", "/srv/job.safe", "--set", "UNIT=nginx")

    log = wait_log(lab, "job", "job is ALONE (Ready)")
    assert "starts nginx, from WAIT to ALONE" in log


def test_a_check_that_is_a_script_may_do_what_root_may(lab: Lab) -> None:
    """farmd itself may not become another user, nor see /home and /tmp; the usual check of a database does all that."""
    script = "runuser -u www-data -- test -w /tmp/job && cat /home/password"
    make = f"""
        mkdir -p /srv/looked/bin && touch /tmp/job && chown www-data /tmp/job && echo secret > /home/password
        printf '[[check]]\\nscript = "look"\\n' > /srv/looked/module.toml
        printf '#!/bin/sh\\n{script}\\n' > /srv/looked/bin/look && chmod +x /srv/looked/bin/look"""
    assert lab.server("node1").run(["sh", "-ec", make]).returncode == 0

    said(lab, "module", "add", "/srv/looked")

    Farm(lab).wait("the check is good", lambda: "secret" in said(lab, "status", "looked"))


def test_a_unit_has_its_own_settings_again_when_its_module_no_longer_gives_it_any(lab: Lab) -> None:
    server = lab.server("node1")
    server.path("/srv/nice").mkdir()

    def add(*units: str) -> None:
        text = "".join(f'[settings.{unit}]\nNice = "5"\n' for unit in units)
        server.path("/srv/nice/module.toml").write_text(f'services = ["one", "two"]\n{text}')
        said(lab, "module", "add", "/srv/nice", "--yes")

    def nice() -> list[str]:
        return server.run(["systemctl", "show", "--value", "--property=Nice", "one", "two"]).stdout.split()

    for unit in ("one", "two"):
        own = "[Service]\nExecStart=/bin/sleep infinity\nNice=1\n"  # The default is that of whoever runs the tests.
        server.path(f"/etc/systemd/system/{unit}.service").write_text(own)
    add("one", "two")
    Farm(lab).wait("both have the module's settings", lambda: nice() == ["5", "5"])
    add("two")
    Farm(lab).wait("one has its own settings", lambda: nice() == ["1", "5"])
    said(lab, "module", "remove", "nice", "--yes")
    Farm(lab).wait("both have their own settings", lambda: nice() == ["1", "1"])


def test_modules_are_there_again_after_a_reboot(lab: Lab) -> None:
    lab.server("node1").reboot()
    Farm(lab).wait_serving(["node1"], seconds=120)

    Farm(lab).wait("nginx serves again", lambda: answer(lab) == "node1\n", seconds=60)
    Farm(lab).wait("it is ready", lambda: lab.api("node1").module("nginx").data["readiness"] == "Ready")
