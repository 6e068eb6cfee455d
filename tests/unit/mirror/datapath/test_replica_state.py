# SPDX-License-Identifier: Apache-2.0
"""farmd reads a mirror's record and flags without openat2(2), which RestrictSUIDSGID in farmd.service forbids."""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from collections.abc import Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.base import libc
from farmd.base.files.handles import scoped
from farmd.base.findings.catalogue.directories import REMOVAL_LEAVES_MIXTURE
from farmd.config.mirror.reader import FILE
from farmd.files.copying.beneath import open_below, open_regular
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.replica_state import UNTRUSTED, check_removal, has_generation
from farmd.mirror.protocol.record import SLOT_BYTES, MirrorRecord, encode_slot
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.generation import Generation
from tests.raising import raises_variant

_HALF_SYNCED = encode_slot(MirrorRecord(bytes(16), NodeId(1), Generation(1, 1)), 0)
_BLANK = encode_slot(MirrorRecord(bytes(16), NodeId(1)), 0)
_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _SECCOMP_MODE_FILTER, _MS_BIND = 22, 38, 2, 0x1000
_FILTER = (
    (0x20, 0, 0, 0),  # Load the call's number.
    (0x15, 0, 1, 437),  # If it is openat2,
    (0x06, 0, 0, 0x50000 | errno.ENOSYS),  # answer as systemd's filter does.
    (0x06, 0, 0, 0x7FFF0000),  # Allow all others.
)


def _forbid_openat2() -> None:
    code = libc.buffer(b"".join(struct.pack("HBBI", *each) for each in _FILTER))
    libc.call("prctl", _PR_SET_NO_NEW_PRIVS, 1, None, None, None)
    libc.call("prctl", _PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, struct.pack("HP", len(_FILTER), ctypes.addressof(code)))


@pytest.fixture
def sandbox() -> Iterator[Executor]:
    """A thread without openat2. The filter ends with that thread."""
    with ThreadPoolExecutor(1, initializer=_forbid_openat2) as thread:
        with scoped(os.open("/", os.O_RDONLY)) as root, pytest.raises(OSError, match=os.strerror(errno.ENOSYS)):
            thread.submit(open_below, root, b"etc", os.O_PATH).result()
        yield thread


def test_a_removal_sees_the_record_and_the_flags(sandbox: Executor, tmp_path: Path) -> None:
    def warnings(*, force: bool) -> str:
        return sandbox.submit(check_removal, Mock(), tmp_path, force=force).result()

    (tmp_path / "record").write_bytes(_HALF_SYNCED)
    flag = FlagFile(tmp_path / UNTRUSTED)
    flag.path.parent.mkdir()
    flag.reserve()

    with raises_variant(REMOVAL_LEAVES_MIXTURE):
        warnings(force=False)
    assert warnings(force=True).count("Warning") == 1
    flag.set()
    assert "files may be damaged" in warnings(force=True)


def test_an_earlier_mirror_counts_unless_its_record_is_blank(sandbox: Executor, tmp_path: Path) -> None:
    (tmp_path / FILE).touch()
    for record, counts in ((bytes(2 * SLOT_BYTES), False), (_BLANK, False), (_HALF_SYNCED, True), (b"damaged", True)):
        (tmp_path / "record").write_bytes(record)
        assert sandbox.submit(has_generation, tmp_path).result() == counts


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_RDWR | os.O_CREAT])
def test_no_link_fifo_or_path_is_opened(sandbox: Executor, tmp_path: Path, flags: int) -> None:
    (inside := tmp_path / "inside").mkdir()
    (secret := tmp_path / "secret").touch()
    for link, target in (("link", secret), ("dangling", tmp_path / "new"), ("up", tmp_path)):
        (inside / link).symlink_to(target)
    os.mkfifo(inside / "fifo")

    with scoped(os.open(inside, os.O_PATH)) as folder:
        for name in (b"link", b"dangling", b"fifo", b"up/secret", b"../secret", b"../new", bytes(secret)):
            with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
                sandbox.submit(open_regular, folder, name, flags).result()
    assert not (tmp_path / "new").exists()


@pytest.mark.root
def test_a_file_that_is_mounted_at_the_name_is_not_opened(sandbox: Executor, tmp_path: Path) -> None:
    (file := tmp_path / "file").touch()
    libc.call("mount", bytes(file), bytes(file), None, _MS_BIND, None)
    try:
        with scoped(os.open(tmp_path, os.O_PATH)) as folder, pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
            sandbox.submit(open_regular, folder, b"file", os.O_RDONLY).result()
    finally:
        libc.call("umount", bytes(file))
