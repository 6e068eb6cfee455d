# SPDX-License-Identifier: Apache-2.0
"""Set-up leaves no service behind, and the quick tests have only the programs that it installs for them.

These are no quick tests: they need a machine that has more, and must not run behind the cover that they test.
"""

import os
import shutil
import subprocess
import sys

import pytest

from tests.servers.documents import ROOT
from tests.servers.installing import must

pytestmark = pytest.mark.root

# A package as debhelper makes it, but for its timer and instance: those it starts whatever the policy says.
MAKE_PACKAGE = r"""
mkdir -p /var/tmp/sample/DEBIAN /var/tmp/sample/lib/systemd/system /var/tmp/sample/etc/init.d
cd /var/tmp/sample
printf 'Package: sample\nVersion: 1\nArchitecture: all\nMaintainer: a <a@example.org>\nDescription: b\n' >DEBIAN/control
unit() { printf "$2\n[Install]\nWantedBy=multi-user.target\n" >lib/systemd/system/$1; }
unit sample.service '[Service]\nExecStart=sh -c "touch /run/has-started; exec sleep infinity"'
unit sample-worker@.service '[Service]\nExecStart=sleep infinity'
unit sample.socket '[Socket]\nListenStream=/run/sample.sock'
unit sample.timer '[Timer]\nOnActiveSec=1d'
printf '#!/bin/sh\n### BEGIN INIT INFO\n# Provides: sample-old\n# Default-Start: 2 3 4 5\n### END INIT INFO\n' \
    >etc/init.d/sample-old
cat >DEBIAN/postinst <<'END'
#!/bin/sh -e
deb-systemd-helper enable sample.service sample.socket sample.timer
update-rc.d sample-old defaults
systemctl daemon-reload
deb-systemd-invoke start sample.socket sample.service || true
systemctl enable --now sample.timer sample-worker@1
[ ! -e /run/fail ]
END
chmod +x DEBIAN/postinst etc/init.d/sample-old
dpkg-deb --build . ../sample.deb
rm -f /etc/apt/sources.list /etc/apt/sources.list.d/* /run/has-started
"""
STATE = """
systemctl daemon-reload
systemctl list-unit-files --no-legend --state=enabled
systemctl list-units --plain --no-legend --state=active 'sample*' 'nginx*'
systemctl show -P InvocationID nginx
ls /etc/rc[2-5].d/S*
cat /usr/sbin/policy-rc.d || true
"""


def as_quick_test(script, **environment):
    command = [sys.executable, "-m", "tests.declared", "test", "sh", "-c", script]
    return subprocess.run(command, cwd=ROOT, env=os.environ | environment, check=False).returncode


def test_a_quick_test_has_the_declared_programs_and_those_of_a_bare_debian():
    assert as_quick_test("curl -V && /usr/sbin/nginx -v && ip -V && cc --version && awk 'BEGIN {}' && cmp -v") == 0


@pytest.mark.parametrize(
    "script",
    ["wrk -v", "/usr/bin/wrk -v", "/bin/wrk -v", "env -i PATH=/usr/bin wrk -v", "/usr/lib/postgresql/*/bin/psql -V"],
)
def test_a_quick_test_lacks_an_undeclared_program_that_the_machine_has(script):
    assert as_quick_test(script) == 127
    assert subprocess.run(["sh", "-c", script], check=False).returncode != 127


def test_a_quick_test_lacks_a_program_from_the_developers_own_path(tmp_path):
    shutil.copy("/usr/bin/true", tmp_path / "mine")

    assert as_quick_test("mine", PATH=f"{tmp_path}:{os.environ['PATH']}") == 127


def test_make_test_runs_every_pytest_that_way():
    recipe = subprocess.check_output(["make", "--dry-run", "test"], cwd=ROOT, text=True)

    is_covered = ["-m tests.declared test " in line for line in recipe.splitlines() if "/pytest " in line]
    assert set(is_covered) == {True}


@pytest.fixture(scope="module")
def lab(module_servers):
    lab = module_servers(1)
    shutil.copy(ROOT / ".ci/install", lab.server("node1").path("/var/tmp"))
    must(lab, "node1", "systemctl enable --now nginx")
    must(lab, "node1", MAKE_PACKAGE)
    return lab


@pytest.mark.lab
@pytest.mark.parametrize(
    ("preparation", "succeeds", "starts"),
    [
        pytest.param("", True, False, id="no policy"),
        pytest.param("touch /run/fail", False, False, id="the installation fails"),
        pytest.param("echo '#!/bin/sh' | install /dev/stdin /usr/sbin/policy-rc.d", True, True, id="a lax policy"),
    ],
)
def test_an_installation_leaves_what_is_enabled_and_running_as_it_was(lab, preparation, succeeds, starts):
    server = lab.server("node1")
    must(lab, "node1", "dpkg --purge sample; rm -rf /run/fail /run/has-started /usr/sbin/policy-rc.d")
    must(lab, "node1", f"rm -f /etc/rc?.d/*sample-old; find /var/lib/systemd -name 'sample*' -delete; {preparation}")
    before = must(lab, "node1", STATE)

    installation = server.run(["/var/tmp/install", "apt", "/var/tmp/sample.deb"])

    assert (installation.returncode == 0) is succeeds, installation
    assert must(lab, "node1", STATE) == before
    assert server.path("/lib/systemd/system/sample.timer").exists()
    assert server.path("/run/has-started").exists() is starts
