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


@pytest.mark.parametrize(
    ("about", "packages"),
    [
        ({"ID": "debian"}, "resource-agents"),
        ({"ID": "ubuntu", "ID_LIKE": "debian"}, "resource-agents-base resource-agents-extra"),
        ({"ID": "rocky", "ID_LIKE": "rhel centos fedora"}, "resource-agents resource-agents-cloud"),
    ],
)
def test_a_distribution_that_splits_its_agents_is_asked_for_each_part(about, packages, monkeypatch) -> None:
    monkeypatch.setattr(platform, "freedesktop_os_release", lambda: about)
    assert install_advice("resource-agents for clouds").endswith(f" install {packages}`")
