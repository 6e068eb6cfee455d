# SPDX-License-Identifier: Apache-2.0
"""What runs packet tests under another kernel (`make kernels`)."""

from __future__ import annotations

import lzma
from pathlib import Path

import pytest

from tests.kernels.image import archive, closure, depends, module_name
from tests.kernels.run import MODULES, find_kernel, run_in_guest


@pytest.mark.root
def test_how_a_command_ends_is_told() -> None:
    result = run_in_guest(find_kernel(), "echo said; exit 7", limit_s=200)

    assert (result.status, "said" in result.console) == (7, True)


@pytest.mark.root
def test_a_guest_survives_that_linux_patches_its_own_code() -> None:
    """Each switch of the scheduler's statistics rewrites code that the other processor runs."""
    command = """
        while :; do /bin/true; done &
        for _ in $(seq 200); do for on in 1 0; do echo $on >/proc/sys/kernel/sched_schedstats || exit 1; done; done
        kill $!
    """
    result = run_in_guest(find_kernel(13), command, limit_s=200)

    assert result.status == 0, result.console


def test_modules_come_after_those_they_need() -> None:
    kernel = find_kernel()
    order = [module_name(path) for path in closure(kernel.modules, MODULES)]

    assert set(order) >= {"9p", "9pnet", "overlay", "veth"}
    for path in closure(kernel.modules, MODULES):
        assert all(order.index(need) < order.index(module_name(path)) for need in depends(path))
    with pytest.raises(FileNotFoundError, match="has no module unheard_of"):
        closure(kernel.modules, ["unheard_of"])


def test_compressed_modules_are_found_and_unpacked(tmp_path: Path) -> None:
    (tmp_path / "modules.builtin").write_text("kernel/built-in.ko\n")
    (tmp_path / "upper.ko.xz").write_bytes(lzma.compress(b"\0depends=lower-one,built_in\0"))
    (tmp_path / "lower-one.ko.xz").write_bytes(lzma.compress(b"the lower one's code"))

    order = closure(tmp_path, ["upper"])

    assert [module_name(path) for path in order] == ["lower_one", "upper"]
    assert b"\xfd7zXZ" not in archive(tmp_path / "modules.builtin", order, "true")


def test_the_archive_is_aligned(tmp_path: Path) -> None:
    """The kernel reads headers and contents at multiples of four."""
    init, module = tmp_path / "init", tmp_path / "some.ko"
    init.write_bytes(b"12345")
    module.write_bytes(b"1")
    made = archive(init, [module], "true")

    at, names = 0, []
    while at < len(made):
        assert made[at : at + 6] == b"070701"
        size, name_size = int(made[at + 54 : at + 62], 16), int(made[at + 94 : at + 102], 16)
        names.append(made[at + 110 : at + 109 + name_size].decode())
        at += -(-(110 + name_size) // 4) * 4
        at += -(-size // 4) * 4
    assert names == ["dev", "dev/console", "modules", "modules/000-some.ko", "command", "init", "TRAILER!!!"]
