# SPDX-License-Identifier: Apache-2.0
"""The reference site is what a reader of the README gets."""

import re
from pathlib import Path

import pytest

from farmd.lab.plan import VIP
from tests.support import website as site

README = (Path(__file__).parents[3] / "README.md").read_text()


@pytest.mark.parametrize("command", [site.INIT, site.INVITE, site.ADD_MODULE, site.SYNC])
def test_each_command_is_the_readmes_but_for_the_address(command):
    shown = {found.strip() for found in re.findall(r"farmctl [^`#\n]*", README.replace("192.0.2.100", str(VIP)))}

    assert command in shown
