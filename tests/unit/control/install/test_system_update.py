# SPDX-License-Identifier: Apache-2.0
"""`farmctl patch --update` with the real apt and dnf, on a system whose packages and settings exist only in a box."""

import shlex
import subprocess
import sys

import pytest

from farmd.control.install.system_update import REPORT_SCRIPT, UPDATE_SCRIPT, UpdateReport, parse_report
from tests.box import boxed
from tests.support.repositories import APT_FUNCTIONS, DNF_FUNCTIONS

pytestmark = pytest.mark.root

BOX = """
set -e
mkdir scratch; mount -t tmpfs none scratch; mkdir scratch/upper scratch/work
mount -t overlay -o lowerdir=/etc,upperdir=scratch/upper,workdir=scratch/work none /etc
for folder in /boot /run /var/lib /var/cache /var/log; do mount -t tmpfs none $folder; done
as_patch() { $PYTHON -m farmd.host.recorded_command $PWD/$1 $PWD/status >$2; [ $(cat status) = 0 ]; }
"""
FRESH = {
    "apt": """
        rm -rf /etc/apt /etc/dpkg/dpkg.cfg.d; touch /etc/debian_version
        mkdir -p /etc/apt/apt.conf.d /etc/apt/preferences.d /var/lib/apt/lists/partial /var/log/apt
        mkdir -p /var/cache/apt/archives/partial /var/lib/dpkg/updates /var/lib/dpkg/info; touch /var/lib/dpkg/status
        echo 'APT::Sandbox::User "root";' >/etc/apt/apt.conf
    """
    + APT_FUNCTIONS,
    "dnf": """
        rm -rf /etc/debian_version /etc/yum.repos.d /etc/yum/repos.d; mkdir -p /etc/dnf/vars /etc/rpm
        printf '[main]\\nenabled=0\\n' >/etc/dnf/plugins/local.conf  # Debian's copies each package.
        echo 9 >/etc/dnf/vars/releasever; echo '%_dbpath /var/lib/rpm' >/etc/rpm/macros
    """
    + DNF_FUNCTIONS,
}


def run_in_box(folder, manager, script):
    (folder / "update.sh").write_text(UPDATE_SCRIPT)
    (folder / "report.sh").write_text(REPORT_SCRIPT)
    whole = f"cd {folder}; export HOME=$PWD; PYTHON={shlex.quote(sys.executable)}\n{BOX}{FRESH[manager]}\n{script}"
    ended = subprocess.run(boxed(["sh", "-c", whole]), capture_output=True, text=True, timeout=200, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr + "".join(map(str, map(read, folder.glob("*.log"))))


def read(path):
    return path.read_text().splitlines()


def report(path):
    """The report without what this machine's own /etc adds."""
    whole = parse_report(read(path))
    return UpdateReport([file for file in whole.unmerged_files if "/sample" in file], whole.needs_reboot)


@pytest.mark.parametrize(("manager", "suffix"), [("apt", "dpkg-dist"), ("dnf", "rpmnew")])
def test_it_installs_a_new_kernel_keeps_edits_and_leaves_farmd_alone(tmp_path, manager, suffix):
    script = """
        publish web 1 '/etc/sample web.conf'; publish cache 1 /etc/sample-cache.conf; publish farmd 1 /etc/sample-farmd
        publish image 1 /etc/sample-image
        install_packages web cache farmd image
        as_patch update.sh idle.log; as_patch report.sh before

        echo mine >'/etc/sample web.conf'
        publish web 2 '/etc/sample web.conf'; publish cache 2 /etc/sample-cache.conf; publish farmd 2 /etc/sample-farmd
        publish image-2 2 /boot/vmlinuz-2; publish image 2 /etc/sample-image image-2
        as_patch update.sh update.log; as_patch report.sh after
        cat '/etc/sample web.conf' /etc/sample-cache.conf /etc/sample-farmd /boot/vmlinuz-2 >contents
    """

    run_in_box(tmp_path, manager, script)

    assert read(tmp_path / "contents") == ["mine", "2", "1", "2"]
    assert report(tmp_path / "before") == UpdateReport([], needs_reboot=False)
    assert report(tmp_path / "after") == UpdateReport([f"/etc/sample web.conf.{suffix}"], needs_reboot=True)


def test_any_command_keeps_an_edited_file_and_an_update_completes_an_interrupted_dpkg(tmp_path):
    script = """
        publish web 1 /etc/sample.conf; install_packages web; echo mine >/etc/sample.conf
        publish web 2 /etc/sample.conf; echo 'apt-get update && apt-get -y upgrade' >own.sh; as_patch own.sh own.log
        dpkg-query -Wf '${Version} ${db:Status-Status}\\n' web >states

        publish web 3 /etc/sample.conf; dpkg --unpack repository/web_3.deb; touch /var/lib/dpkg/updates/0001
        as_patch update.sh update.log
        dpkg-query -Wf '${Version} ${db:Status-Status}\\n' web >>states; cat /etc/sample.conf >>states
    """

    run_in_box(tmp_path, "apt", script)

    assert read(tmp_path / "states") == ["2 installed", "3 installed", "mine"]
