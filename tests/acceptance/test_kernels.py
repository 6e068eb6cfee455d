# SPDX-License-Identifier: Apache-2.0
"""The package under each Debian's own kernel and libbpf, in QEMU, with the capabilities of farmd.service."""

import re
from pathlib import Path

import pytest

from farmd.lab import serverdisk
from tests.kernels.run import find_kernel, run_in_guest

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]

INSTALL = """
cp "$1" "$root/farmd.deb"
cp "$2" "$root/in_guest.py"
chroot "$root" dpkg --install /farmd.deb
"""
RUN = """
set -e
mount -t ext4 /dev/vda /mnt
for folder in dev proc sys run; do mount --rbind /$folder /mnt/$folder; done
chroot /mnt /usr/lib/farmd/bin/python3 /in_guest.py
"""


@pytest.mark.parametrize(("debian", "linux"), [(12, "6.1."), (13, "6.12.")])
def test_filter_and_fence_act_under_a_stock_kernel(package, tmp_path, debian, linux):
    disk = tmp_path / "disk.img"
    serverdisk.copy(serverdisk.disk((), print, debian), disk)
    serverdisk.change(disk, INSTALL, [str(package), str(Path(__file__).with_name("in_guest.py"))])

    result = run_in_guest(find_kernel(debian), RUN, disk=disk, limit_s=1200)
    disk.unlink()

    print(result.console)
    assert result.kernel.startswith(linux)
    assert dict(re.findall(r"client, (.*): (\w+)", result.console)) == {
        "with a lease": "page",
        "in the meter": "answered",
        "after the lease": "nothing",
        "before the fence": "page",
        "behind the fence": "nothing",
    }
