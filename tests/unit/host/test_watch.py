# SPDX-License-Identifier: Apache-2.0
"""What farmd sees of its own host, beside what `ip` says."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address

import pytest

from farmd.base.errors import KernelError
from farmd.host import processes
from farmd.host.net import routes
from farmd.host.vips import watch
from tests.support.host.watch import (
    descriptors,
)
from tests.support.readable import readable


def test_the_picture_is_that_of_ip() -> None:
    shown = json.loads(subprocess.run(["ip", "-j", "addr"], capture_output=True, check=True).stdout)
    (lo,) = (link for link in shown if link["ifname"] == "lo")
    here, nowhere = ip_address("127.0.0.1"), ip_address("192.0.2.1")
    picture = watch.poll(["lo", "gone0"], [here, nowhere])
    assert picture.links == (("lo", lo["ifindex"], bytes(6)), ("gone0", 0, bytes(6)))
    assert picture.missing == {nowhere}
    assert not picture.astray
    assert not picture.serves
    assert watch.poll(["lo"], [here]).serves
    others = [ip_address(one["local"]) for link in shown if link is not lo for one in link["addr_info"]]
    assert watch.poll(["lo"], others).astray == set(others)


def test_who_has_another_members_address_is_told_its_name() -> None:
    here, nowhere = ip_address("127.0.0.1"), ip_address("192.0.2.1")
    picture = watch.poll(["lo"], [], [nowhere], {here: "node3"})
    assert picture.isolation == "this node has no address 192.0.2.1, but has an address of node3"
    assert 'name = "node3"' in picture.remedy


@pytest.mark.root
def test_a_change_is_told_at_once() -> None:
    news = watch.subscribe()
    try:
        for verb in ("add", "del"):
            watch.drain_changes(news)
            subprocess.run(["ip", "addr", verb, "192.0.2.77/32", "dev", "lo"], check=True)
            assert readable([news], 5) == [news]
    finally:
        news.close()


@pytest.mark.parametrize("free", range(3))
@pytest.mark.parametrize(
    "look",
    [lambda: watch.poll(["lo"], []), lambda: routes.way(ip_address("127.0.0.1")), lambda: processes.find(os.getpid())],
    ids=["interface", "route", "process"],
)
def test_a_look_without_descriptors_fails_or_finds_the_truth(look: Callable[[], object], free: int) -> None:
    truth = look()
    with descriptors(free), suppress(OSError, KernelError):
        assert look() == truth
