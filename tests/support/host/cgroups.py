# SPDX-License-Identifier: Apache-2.0
"""Removes the control groups that a test has made."""

from contextlib import suppress

from farmd.host.cgroups import ControlGroup


def remove_group(group: ControlGroup) -> None:
    """Remove the group and those below it, if they are empty."""
    for folder in (*group.path.glob("*/"), group.path):
        with suppress(OSError):
            folder.rmdir()
