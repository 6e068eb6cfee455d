# SPDX-License-Identifier: Apache-2.0
"""One command backs up a Django site with PostgreSQL, Redis and uploads, and one brings it back on bare servers.

The tests share one cluster in their order, and then its successor. node3 is the backup host.
"""

import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all
from tests.servers.database import NODES
from tests.servers.documents import recipe
from tests.servers.terminal import type_in
from tests.support.apps.ledger import Ledger, join
from tests.support.servers.bare import bare_servers
from tests.support.servers.restic import REPOSITORY, let_log_in

pytestmark = [pytest.mark.lab, pytest.mark.long]

PASSWORD = "c0rrect h0rse $HOME 'x'"
BACK_UP = recipe("how-to/backup-restore.md", "cluster backup --to").strip() + " --yes"
RESTORE = recipe("runbooks/all-nodes-lost.md", "cluster restore --from").strip() + " --yes"
MEDIA = "/srv/farm/shop/uploads/media"
UPLOADS = 'uploads = ["media"]\n'


def attempt(shop, command, node="node1", password=PASSWORD):
    """Return the exit status of `command`, which reads the password, and all that it has said, on one line."""
    shop.lab.server(node).path("/run/typed").write_text(f"{password}\n")
    done = shop.lab.server(node).run(["bash", "-c", f"{command} </run/typed 2>&1"], timeout=900)
    print(f"{node}$ {command}\n{done.stdout}")
    assert PASSWORD not in done.stdout
    return done.returncode, " ".join(done.stdout.split())


def succeeds(shop, command, node="node1"):
    status, output = attempt(shop, command, node)
    assert status == 0, output
    return output


def restic(shop, words):
    shop.lab.server("node3").path("/run/password").write_text(PASSWORD)
    return sh(shop.lab, "node3", f"restic --no-cache -r {REPOSITORY} -p /run/password {words}")


def snapshots(shop, subject=""):
    return [
        each["id"] for each in json.loads(restic(shop, "snapshots --no-lock --json")) if subject in each["hostname"]
    ]


def snapshot_files(shop):
    return sh(shop.lab, "node3", f"ls {REPOSITORY}/snapshots")


def write(shop, number):
    wait = Farm(shop.lab).wait
    wait("the write is acknowledged", lambda: shop.get(f"/write/{number}") is not None, seconds=120)


def deploy(shop, databases, note):
    shop.write_file(f"{UPLOADS}databases = {databases}")
    succeeds(shop, f"farmctl deploy {shop.folder} --yes --message '{note}'")


def form_cluster(lab, package):
    """Make the bare servers of `lab` a cluster whose nodes can log in to the backup host."""
    install_on_all(lab, package)
    sh(lab, "node3", "apt-get -q update; apt-get -qy install --no-install-recommends openssh-server")
    for node in NODES[:2]:
        sh(lab, node, "apt-get -q update; apt-get -qy install --no-install-recommends openssh-client")
    let_log_in(lab, NODES)
    type_in(lab, "node1", f"farmctl init --vip {VIP}")
    for node in NODES[1:]:
        join(lab, node)
    return Ledger(lab, "shop")


@contextmanager
def foreign_lock(shop):
    """Hold a lock on the repository, as a backup that runs does."""
    sh(shop.lab, "node3", "rm -f /run/slow; mkfifo /run/slow")
    with ThreadPoolExecutor() as threads:
        holder = threads.submit(restic, shop, "backup --stdin --host other </run/slow")
        sh(shop.lab, "node3", "systemd-run --unit slow sh -c 'exec sleep 900 >/run/slow'")
        locks = shop.lab.server("node3").path(f"{REPOSITORY}/locks")
        Farm(shop.lab).wait("it has its lock", lambda: any(locks.iterdir()), seconds=60)
        try:
            yield
        finally:
            sh(shop.lab, "node3", "echo end >/run/slow; systemctl stop slow")
        holder.result()


@pytest.fixture(scope="module")
def old(module_servers, package):
    lab = bare_servers(module_servers, len(NODES))
    shop = form_cluster(lab, package)
    deploy(shop, ["postgresql"], "first release")
    sh(lab, "node1", f"runuser -u app-shop -- sh -c 'echo picture >{MEDIA}/first.txt'")
    sh(lab, "node1", "mkdir /srv/pages; echo hello >/srv/pages/index.html")
    sh(lab, "node1", """printf '[[shared]]\\npath = "/srv/pages"\\n' >>/etc/farmd/farm.toml; farmctl apply --yes""")
    Farm(lab).wait("it is published", lambda: attempt(shop, "farmctl sync /srv/pages")[0] == 0, seconds=120)
    sh(lab, "node1", "farmctl user token robot --role monitor --yes")
    write(shop, 1)
    return shop


def test_a_repository_that_not_all_nodes_reach_is_refused(old):
    status, output = attempt(old, "farmctl cluster backup --to /srv/only-here --yes")

    assert (status, "cannot open the repository" in output) == (1, True)
    assert "have no backup" in attempt(old, "farmctl status")[1]
    assert "no repository of its own" in attempt(old, "farmctl cluster backup")[1]


def test_one_command_backs_everything_up(old):
    assert "Create the repository" in succeeds(old, f"{BACK_UP} --dry-run")
    assert not old.lab.server("node3").path(REPOSITORY).exists()

    succeeds(old, BACK_UP)

    assert "/PG_VERSION" in restic(old, "ls latest --host postgresql")
    assert "/first.txt" in restic(old, f"ls latest --host cluster:{MEDIA}")
    assert "/index.html" in restic(old, "ls latest --host cluster:/srv/pages")
    release = restic(old, "ls latest --host cluster:/srv/farm/shop/release")
    assert ("/settings.py" in release, "/media" in release) == (True, False)  # Each node makes that link.
    assert "have no backup" not in succeeds(old, "farmctl status --wait 120")
    for node in NODES:
        search = "grep -rlsF h0rse /etc/farmd /var/lib/farmd /run/farmd || true; journalctl | grep h0rse || true"
        assert sh(old.lab, node, search).split() == ["/var/lib/farmd/secrets.json"]


def test_a_later_mirror_is_backed_up_without_a_word(old):
    deploy(old, ["postgresql", "redis"], "with Redis")

    Farm(old.lab).wait("it has a backup", lambda: snapshots(old, "redis"), seconds=240)


@pytest.fixture(scope="module")
def remains(old, tmp_path_factory):
    """Destroy the three servers. Return the repository."""
    write(old, 3)
    succeeds(old, "farmctl cluster backup", "node3")
    folder = tmp_path_factory.mktemp("remains") / "repository"
    shutil.copytree(old.lab.server("node3").path(REPOSITORY), folder)
    old.lab.down()
    return folder


@pytest.fixture(scope="module")
def new(remains, module_servers, package):
    """Bare servers that have only joined. Each gives its next users other ids than the others, and than the old."""
    lab = bare_servers(module_servers, len(NODES))
    for number, node in enumerate(NODES, 1):
        sh(lab, node, f"for n in $(seq {number}); do useradd --system early$n; adduser --system --group other$n; done")
    shop = form_cluster(lab, package)
    shutil.copytree(remains, lab.server("node3").path(REPOSITORY))
    return shop


def test_neither_a_wrong_password_nor_a_backup_of_the_empty_cluster_changes_anything(new):
    before = sh(new.lab, "node1", "farmctl history"), snapshot_files(new)

    assert "the password is wrong" in attempt(new, RESTORE, password="wrong")[1]
    assert "backups of another cluster" in attempt(new, BACK_UP)[1]
    assert "Restore postgresql from the backup" in succeeds(new, f"{RESTORE} --dry-run")

    assert (sh(new.lab, "node1", "farmctl history"), snapshot_files(new)) == before


def test_the_repository_and_its_password_bring_the_site_back_also_after_an_interruption(new):
    before = snapshot_files(new)
    attempt(new, f"{{ {RESTORE} 2>&1 | sed -u '/can log in to postgresql/q'; }}", "node2")
    assert snapshot_files(new) == before

    succeeds(new, RESTORE, "node3")

    succeeds(new, "farmctl status --wait 180")
    assert (new.numbers(), new.numbers("/keys")) == ({1, 3}, {3})
    for node in NODES:
        files = f"stat -c %U {MEDIA}/first.txt; cat {MEDIA}/first.txt /srv/pages/index.html"
        assert sh(new.lab, node, files).split() == ["app-shop", "picture", "hello"]
    assert "robot" in succeeds(new, "farmctl user list")


def test_failovers_and_backups_go_on(new):
    before = snapshots(new, "cluster:settings")
    succeeds(new, "farmctl switchover postgresql --yes")
    write(new, 4)
    succeeds(new, "farmctl cluster backup")
    assert len(snapshots(new, "cluster:settings")) == len(before) + 1
    assert "needs one without modules" in attempt(new, RESTORE)[1]


def test_the_plan_of_a_restore_has_the_age_and_the_release_and_the_data_come_back(new):
    chosen = snapshots(new, "postgresql")[-1][:8]
    write(new, 5)
    succeeds(new, "farmctl module backup postgresql")
    assert "no backup '0badc0de' of postgresql" in attempt(new, "farmctl module restore postgresql 0badc0de --yes")[1]

    output = succeeds(new, f"farmctl module restore postgresql {chosen} --yes", "node3")

    assert re.search(rf"{chosen} of \S+, which is .* old. The cluster then ran shop version \d+ \(with Redis", output)
    assert new.numbers() == {1, 3, 4}


def test_the_daily_job_waits_for_a_lock_and_its_failure_is_told(new):
    def journal():
        return sh(new.lab, "node2", "journalctl -u farm-backup -o cat")

    with foreign_lock(new):
        sh(new.lab, "node2", "systemctl start --no-block farm-backup")
        Farm(new.lab).wait("it waits", lambda: "waiting for another job's lock" in journal(), seconds=180)
    succeeds(new, "systemctl start farm-backup", "node2")
    assert "Applying Policy" in journal()
    assert snapshots(new, "other")

    reschedule = "sed -i 's|^schedule.*|schedule = \"{}\"|' /etc/farmd/modules/backup/module.toml; farmctl apply --yes"
    sh(new.lab, "node3", f"mv {REPOSITORY} /srv/away")
    succeeds(new, reschedule.format("*:*:0/20"))
    Farm(new.lab).wait(
        "it is told", lambda: "timer-failed" in sh(new.lab, "node1", "farmctl --json status || true"), seconds=180
    )
    succeeds(new, reschedule.format("03:00"))
    sh(new.lab, "node3", f"mv /srv/away {REPOSITORY}")


def test_the_backups_end_with_their_module(new):
    succeeds(new, "farmctl module remove backup --yes")

    assert "have no backup" in attempt(new, "farmctl status")[1]
