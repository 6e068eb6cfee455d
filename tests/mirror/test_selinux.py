# SPDX-License-Identifier: Apache-2.0
"""The mount asks for the SELinux label of its directory. A kernel without SELinux refuses that, and gets none."""

import os
from pathlib import Path

import pytest

from farmd.base.files import selinux
from farmd.base.files.mount_table import MountTable
from farmd.interfaces.doctor.ask_host import unlabelled_mirrors
from farmd.mirror.datapath.filesystem import MirrorFileSystem, MountSettings

pytestmark = pytest.mark.root


def test_a_directory_with_a_label_is_mounted_with_it_if_selinux_runs_and_else_without(tmp_path: Path) -> None:
    backing, mount, label = tmp_path / "backing", tmp_path / "mount", "system_u:object_r:var_lib_t:s0"
    backing.mkdir()
    mount.mkdir()
    (backing / "file").write_text("here")
    os.setxattr(backing, "security.selinux", label.encode() + b"\0")
    assert selinux.label_of(backing) == label
    fs = MirrorFileSystem(MountSettings(backing, mount))
    try:
        assert (mount / "file").read_text() == "here"
        assert (str(mount) in unlabelled_mirrors(MountTable())) == (not selinux.mode())
    finally:
        fs.unmount(force=True)
        fs.close()
