# SPDX-License-Identifier: Apache-2.0
"""Packages as SafeKit's users bring them: an Apache on every server, and on one of two a PostgreSQL, a MariaDB, a
Firebird and a virtual machine.

They were written for this test, and use what published packages use: scripts for systemd's units and libvirt's
machines, macros, custom checkers, and SafeKit's small commands.
"""

from __future__ import annotations

import time
import zipfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.newcomers import Fate, Newcomers
from farmd.lab.plan import VIP
from tests.servers import database
from tests.servers.applications import APACHE, listening, sh, signal_server, wait_serving
from tests.servers.conftest import MakeServers
from tests.servers.database import NODES, PAIR, form_farm, get_power, lose_power, wait_listed
from tests.support.servers.cluster import ctl
from tests.support.servers.ready_mirrors import GUEST_PORT, PACKAGES, boot_sector

pytestmark = pytest.mark.lab

_ROWS = "CREATE TABLE t (n INT); INSERT INTO t VALUES (42)"
_FILES = Path(__file__).with_name("safekit")
_FIREBIRD = "/var/lib/firebird/3.0/data/d.fdb"
_MACHINES = "/srv/machines"
_MACHINE = f"""
<domain type='qemu'>
  <name>guest</name>
  <uuid>7f6f1c3e-5d0a-4c55-9f57-6d1f4b8f2a10</uuid>
  <memory unit='MiB'>16</memory>
  <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    <disk type='file'>
      <driver name='qemu' type='raw' cache='writethrough'/>
      <source file='{_MACHINES}/guest.img'/>
      <target dev='hda' bus='ide'/>
    </disk>
    <serial type='tcp'><source mode='bind' host='0.0.0.0' service='{GUEST_PORT}'/><protocol type='raw'/></serial>
  </devices>
</domain>
"""
_PREPARE = f"""
set -e
{database.LISTEN}
sed -i 's/^Listen 80$/Listen {APACHE}/' /etc/apache2/ports.conf
printf 'a page\\r\\nFarm-Connection: %s/\\r\\n' "$(hostname)" > /var/www/html/index.html
printf '[mysqld]\\nbind-address = *\\nskip-name-resolve\\n' > /etc/mysql/mariadb.conf.d/99-lab.cnf
sed -i 's/^RemoteBindAddress.*/RemoteBindAddress =/' /etc/firebird/3.0/firebird.conf
# A server of the lab may not limit what a machine takes.
cat >> /etc/libvirt/qemu.conf <<end
user = "root"
group = "root"
security_driver = "none"
namespaces = []
cgroup_controllers = []
end
mkdir -p {_MACHINES}
systemctl restart postgresql@15-main mariadb firebird3.0 libvirtd
"""
_FILL = f"""
psql -h 10.77.0.11 -U postgres -c '{_ROWS}'
mariadb -e "CREATE DATABASE d; USE d; {_ROWS}; CREATE USER lab; GRANT ALL ON d.* TO lab"
. /etc/firebird/3.0/SYSDBA.password
isql-fb -q -bail -user $ISC_USER -password $ISC_PASSWORD <<end
CREATE DATABASE 'localhost:{_FIREBIRD}';
{_ROWS.replace(";", "; COMMIT;")};
CREATE USER lab PASSWORD 'lab';
GRANT ALL ON t TO lab;
end
"""


@dataclass(frozen=True)
class Database:
    """A package for one. Published ones name the services and folders of another distribution."""

    name: str
    vip: str
    theirs: tuple[str, str, str]
    """In the package: service, directory, and what stays on its server."""
    service: str
    directory: str
    question: str
    """What a client types."""


DATABASES = (
    Database(
        "postgresql",
        "10.77.0.101",
        ("postgresql", "/var/lib/pgsql/data", "postmaster.pid"),
        "postgresql@15-main",
        "/var/lib/postgresql/15/main",
        "psql -h 10.77.0.101 -U postgres -Atc 'SELECT n FROM t'",
    ),
    Database(
        "mysql",
        "10.77.0.102",
        ("mysqld", "/var/lib/mysql", "mysqld.pid"),
        "mariadb",
        "/var/lib/mysql",
        "mariadb -h 10.77.0.102 -u lab -Ne 'SELECT n FROM d.t'",
    ),
    Database(
        "firebird",
        "10.77.0.103",
        ("firebird", "/opt/firebird/examples", "fb_guard"),
        "firebird3.0",
        "/var/lib/firebird/3.0",
        f"echo 'SET HEADING OFF; SELECT n FROM t;' | isql-fb -q -user lab -password lab 10.77.0.103:{_FIREBIRD}",
    ),
)


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Lab:
    lab = module_servers(len(NODES), clients=1, packages=PACKAGES)
    form_farm(lab, package)
    for node in NODES:
        sh(lab, node, _PREPARE)
    sh(lab, "node1", _FILL)
    lab.server("node1").path(f"{_MACHINES}/guest.img").write_bytes(boot_sector(tmp_path_factory.mktemp("guest")))
    lab.server("node1").path(f"{_MACHINES}/guest.xml").write_text(_MACHINE)
    for one in DATABASES:
        text = (_FILES / "database.xml").read_text()
        for word, value in zip(("@SERVICES@", "@DIRECTORY@", "@OWN@"), one.theirs, strict=True):
            text = text.replace(word, value)
        macros = (f"VIRTUAL_IP={one.vip}", f"SERVICES={one.service}", f"DIRECTORY={one.directory}")
        protect(lab, bring(lab, one.name, text, "prim", "start", "stop"), *macros)
    machine = bring(lab, "kvm", (_FILES / "kvm.xml").read_text(), "prim", "start_machine", "stop_machine")
    protect(lab, machine, f"VM_PATH={_MACHINES}", "VM_NAME=guest")
    return lab


def bring(lab: Lab, name: str, userconfig: str, role: str, start: str, stop: str) -> str:
    """A package on node 1; its path there. `role` is the end of its scripts' names."""
    path = f"/var/tmp/{name}.safe"
    with zipfile.ZipFile(lab.server("node1").path(path), "w") as package:
        package.writestr("conf/userconfig.xml", userconfig)
        package.write(_FILES / start, f"bin/start_{role}")
        package.write(_FILES / stop, f"bin/stop_{role}")
        package.write(_FILES / stop, "bin/prestart")
        for script in ("module_scripts_utils", "postconfig", "watch_page", "watch_machine"):
            package.write(_FILES / script, f"bin/{script}")
    return path


def add(lab: Lab, package: str, *macros: str) -> None:
    """As a person does."""
    ctl(lab, "node1", "module", "add", package, *(word for macro in macros for word in ("--set", macro)))


def protect(lab: Lab, package: str, *macros: str) -> None:
    """Add a package for a mirror; node 1 has the data."""
    add(lab, package, *macros, f"NODES={','.join(PAIR)}")
    name = Path(package).stem
    for node in PAIR:
        wait_listed(lab, node, name, "WAIT")
    # Refused while the mirror is being started.
    order = ["farmctl", "node", "promote", name, "--accept", "first", "--yes"]
    Farm(lab).wait(f"{name} begins", lambda: lab.server("node1").run(order).returncode == 0, seconds=60)
    wait_listed(lab, "node1", name, "PRIM  ")
    wait_listed(lab, "node2", name, "SECOND  Ready")


def test_a_farm_package_serves_restarts_and_gives_its_clients_away(lab: Lab) -> None:
    text = (_FILES / "apache_farm.xml").read_text()
    package = bring(lab, "apache_farm", text, "both", "start", "stop")
    add(lab, package, f"VIRTUAL_IP={VIP}", f"APACHE_PORT={APACHE}", "SERVICES=apache2")
    wait_serving(lab, "apache_farm", *PAIR)
    assert "starts apache2" in ctl(lab, "node1", "events", "apache_farm")

    with Newcomers(lab.plan, 0.01, APACHE, ipv6=False) as clients:
        Farm(lab).wait("a client is answered", lambda: any(one.node for one in clients.since(0)))
        here = clients.since(0)[-1].node
        old = listening(lab, here, APACHE)
        signal_server(lab, here, APACHE, "KILL")
        Farm(lab).wait("it was started again", lambda: bool(listening(lab, here, APACHE) - old), seconds=60)
        wait_serving(lab, "apache_farm", *PAIR)

        ordered = time.time_ns()
        ctl(lab, here, "module", "stop", "apache_farm")
        wait_serving(lab, "apache_farm", *(set(PAIR) - {here}))
        stopped = time.time_ns()
        Farm(lab).wait("more clients come", lambda: len(clients.since(stopped)) >= 50)
        assert {one.fate for one in clients.since(ordered)} == {Fate.ANSWERED}
    assert not listening(lab, here, APACHE)


@pytest.mark.parametrize("one", DATABASES, ids=lambda one: one.name)
def test_a_database_is_started_again_and_handed_over(lab: Lab, one: Database) -> None:
    wait_answer(lab, one)
    sh(lab, "node1", f"systemctl kill --signal=KILL {one.service}")
    wait_restarted(lab, one.name)
    wait_answer(lab, one)

    ctl(lab, "node1", "switchover", one.name)
    wait_listed(lab, "node2", one.name, "PRIM  ")
    wait_answer(lab, one)
    wait_listed(lab, "node1", one.name, "SECOND  Ready")

    ctl(lab, "node2", "module", "stop", one.name)
    wait_listed(lab, "node1", one.name, "PRIM  ")
    wait_answer(lab, one)
    ctl(lab, "node2", "module", "start", one.name)
    wait_listed(lab, "node2", one.name, "SECOND  Ready")


def test_a_machine_is_started_again_and_handed_over(lab: Lab) -> None:
    before = counted(lab, "node1")
    sh(lab, "node1", "virsh destroy guest")
    Farm(lab).wait("it goes on", lambda: counted(lab, "node1") > before, seconds=120)
    wait_restarted(lab, "kvm")

    before = counted(lab, "node1")
    ctl(lab, "node1", "switchover", "kvm")
    Farm(lab).wait("it goes on", lambda: counted(lab, "node2") > before, seconds=120)
    assert counted(lab, "node1") == 0
    wait_listed(lab, "node1", "kvm", "SECOND  Ready")
    ctl(lab, "node2", "switchover", "kvm")
    wait_listed(lab, "node2", "kvm", "SECOND  Ready")


def test_the_other_server_has_all_of_them_when_the_first_loses_its_power(lab: Lab) -> None:
    before = counted(lab, "node1")
    lose_power(lab, "node1")
    for one in DATABASES:
        wait_answer(lab, one)
    Farm(lab).wait("the machine goes on", lambda: counted(lab, "node2") > before, seconds=120)

    get_power(lab, "node1")
    for name in (*(one.name for one in DATABASES), "kvm"):
        wait_listed(lab, "node1", name, "SECOND  Ready")
        wait_listed(lab, "node2", name, "PRIM  ")


def test_a_server_that_was_cut_off_ends_its_databases_and_follows_again(lab: Lab) -> None:
    """A MariaDB that has lost its files may never end when a script asks it to."""
    lab.link_down("node2", 0)
    for one in DATABASES:
        wait_answer(lab, one)
    lab.link_up("node2", 0)
    for one in DATABASES:
        wait_listed(lab, "node2", one.name, "SECOND  Ready")


def wait_restarted(lab: Lab, name: str) -> None:
    Farm(lab).wait("it restarts", lambda: "restart" in ctl(lab, "node1", "events", name), seconds=120)
    database.wait_state(lab, "node1", "PRIM (Ready)", name=name)


def wait_answer(lab: Lab, one: Database) -> None:
    """Until a client is told what was written at first."""

    def is_right() -> bool:
        return lab.exec("client1", ["sh", "-c", one.question]).stdout.strip() == "42"

    Farm(lab).wait(f"{one.name} answers", is_right, seconds=120)


def counted(lab: Lab, node: str) -> int:
    """What the machine has counted to if it runs there; else 0."""
    address = lab.plan.host(node).addresses[0].ip
    listen = f"head -c 40 < /dev/tcp/{address}/{GUEST_PORT}"
    said = lab.exec("client1", ["timeout", "5", "bash", "-c", listen]).stdout.splitlines()
    return int(said[1].split()[0], 16) if len(said) > 2 else 0
