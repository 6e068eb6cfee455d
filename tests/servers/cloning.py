# SPDX-License-Identifier: Apache-2.0
"""Servers that boot from the disks of a cluster that was formed before. That is far quicker than forming it again."""

import fcntl
import hashlib
import inspect
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from farmd.lab import serverdisk
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab, make_folder
from farmd.lab.plan import GATEWAY
from farmd.lab.servers import wait_free


class Servers(Lab):
    """A lab of whole servers with their disks in memory, where no other test's writes delay them."""

    _disks = None

    def up_as_clone(self, form, package):
        """Boot the cluster that `form(lab, package)` leaves. Only the first lab of this shape calls `form`."""
        recipe = f"{replace(self.plan, name='any')} {form.__name__} {Path(inspect.getfile(form)).read_text()}"
        kept = _folder(package) / _digest(recipe.encode())
        with kept.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if kept.exists():
                self._disks = kept
            else:
                self.up()
                form(self, package)
                self._keep(kept)
        self.up()
        Farm(self).wait_serving([host.name for host in self.plan.members], seconds=180)

    def _keep(self, kept):
        part = kept.with_suffix(".part")
        part.mkdir(exist_ok=True)
        # node2 first, so that it takes over nothing from node1.
        first, second, *others = (self.server(host.name) for host in self.plan.members)
        for server in (second, first):
            server.power_off()
        for server in others:  # Without a quorum their shutdown would wait.
            server.run(["sync", "--file-system", "/"])
            server.power_cut()
        for server in (first, second, *others):
            wait_free(server.home / "disk.img")
            serverdisk.copy(server.home / "disk.img", part / server.name)
        part.rename(kept)

    def _make_servers(self, hosts, progress):
        disks = self._disks
        cloned = [host for host in hosts if disks and (disks / host.name).exists()]
        super()._make_servers([host for host in hosts if host not in cloned], progress)
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._clone, cloned))

    def _clone(self, host):
        home = self.plan.home(host)
        (home / "root").mkdir(parents=True)
        serverdisk.copy(self._disks / host.name, home / "disk.img")
        subprocess.run(["ip", "-n", host.namespace, "route", "replace", "default", "via", str(GATEWAY)], check=True)

    def _build(self, progress):
        make_folder(self.plan.directory)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "lab", self.plan.directory], check=True)
        super()._build(progress)

    def _remove(self):
        super()._remove()
        if self.plan.directory.is_mount():
            subprocess.run(["umount", "--lazy", self.plan.directory], check=True)
            super()._remove()


def _folder(package):
    """Return the folder for this build's disks, and remove those of earlier builds."""
    folder = package.parent / ".clones" / _digest(package.read_bytes())
    folder.mkdir(parents=True, exist_ok=True)
    for earlier in set(folder.parent.iterdir()) - {folder}:
        shutil.rmtree(earlier, ignore_errors=True)
    return folder


def _digest(data):
    return hashlib.sha256(data).hexdigest()[:12]
