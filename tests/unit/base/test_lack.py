# SPDX-License-Identifier: Apache-2.0
"""A passing lack of descriptors or memory is never taken for "nothing is there"."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import Mock

import pytest

from farmd.base import libc
from farmd.base.errors import KernelError
from farmd.base.findings.catalogue.system import CGROUP_NOT_LISTED
from farmd.host import cgroups, processes
from farmd.host.cgroups import ControlGroup
from farmd.host.frames import gateway
from farmd.host.net import ethtool, interfaces, link_ioctl
from farmd.host.vips import changes
from farmd.model.network.interfaces import InterfaceFacts
from farmd.modules import memory
from tests.raising import raises_kind
from tests.support.host.watch import descriptors

LACK = OSError(errno.ENOMEM, "Cannot allocate memory")


@pytest.mark.parametrize(
    "look",
    [
        lambda _: interfaces.top_of("lo"),
        lambda _: ethtool.driver_of("lo"),
        lambda _: link_ioctl.number_of("lo"),
        changes.load,
        cgroups.processes_in,
        memory.load,
    ],
    ids=["bridge", "driver", "interface", "changes of the host", "processes", "module"],
)
def test_a_look_without_descriptors_fails(look: Callable[[Path], object], tmp_path: Path) -> None:
    look(tmp_path)
    with descriptors(0), pytest.raises((OSError, KernelError), match=r"(?i)too many open files"):
        look(tmp_path)


@pytest.mark.parametrize(("code", "step"), [(errno.ENOSPC, "Make room"), (errno.EACCES, "its permissions")])
def test_a_full_disk_is_not_blamed_on_permissions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, step: str
) -> None:
    monkeypatch.setattr(changes, "replace_file", Mock(side_effect=OSError(code, os.strerror(code))))
    with pytest.raises(KernelError, match=step):
        changes.save(changes.HostChanges(), tmp_path)


def test_a_gateway_that_cannot_be_asked_is_not_called_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask() -> None:
        monkeypatch.setattr(gateway, "PacketSocket", Mock(side_effect=LACK))
        await gateway.reachable(ip_address("192.0.2.1"), InterfaceFacts("eth0", 2, bytes(6), "", "", 1500), 0.1)

    with pytest.raises(OSError, match="memory"):
        asyncio.run(ask())


def test_a_kill_outlasts_a_passing_lack_and_fails_in_a_long_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cgroups, "mount", lambda: tmp_path)
    group = ControlGroup("web")
    group.make()
    monkeypatch.setattr(Path, "read_text", Mock(side_effect=[LACK, LACK, "7\n8\n", LACK, "8\n", ""]))
    assert asyncio.run(group.kill()) == 2
    monkeypatch.setattr(cgroups, "_END_S", 0.05)
    monkeypatch.setattr(Path, "read_text", Mock(side_effect=LACK))
    with raises_kind(CGROUP_NOT_LISTED, path=group.path, cause=LACK.strerror):
        asyncio.run(group.kill())


def test_the_end_of_a_process_is_noticed_after_a_passing_lack(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "_AGAIN_S", 0.05)
    with subprocess.Popen(["true"]) as process:
        answers = [LACK, libc.pidfd_open(process.pid), ProcessLookupError]
        monkeypatch.setattr(libc, "pidfd_open", Mock(side_effect=answers))
        asyncio.run(asyncio.wait_for(processes.end_of(process.pid), 10))


def test_nobody_asks_for_an_interface_in_a_way_that_hides_a_lack() -> None:
    sources = Path(cgroups.__file__).parents[1].rglob("*.py")
    assert [path.name for path in sources if "if_nametoindex(" in path.read_text()] == []
