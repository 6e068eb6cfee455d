# SPDX-License-Identifier: Apache-2.0
"""Advice to install a package fits the distribution."""

import platform

import pytest

from farmd.base.packages import install_advice


@pytest.mark.parametrize(
    ("about", "advice"),
    [
        ({"ID": "debian"}, "Run `apt-get install linux-headers-arm64`"),
        ({"ID": "ubuntu", "ID_LIKE": "debian"}, "Run `apt-get install linux-headers-6.8.0-1`"),
        ({"ID": "rocky", "ID_LIKE": "rhel centos fedora"}, "Run `dnf install kernel-devel-6.8.0-1`"),
        ({"ID": "arch"}, "Install your distribution's package of kernel headers"),
    ],
)
def test_the_command_and_the_name_are_those_of_the_distribution(about, advice, monkeypatch) -> None:
    monkeypatch.setattr(platform, "freedesktop_os_release", lambda: about)
    monkeypatch.setattr(platform, "release", lambda: "6.8.0-1")
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    assert install_advice("kernel headers") == advice
