# SPDX-License-Identifier: Apache-2.0
"""Hands a mail for root to this server's mail system, by the `sendmail` that each of Debian's provides."""

from __future__ import annotations

import os
from pathlib import Path

from farmd.base import programs
from farmd.host import systemd
from farmd.host.launch import Launcher, SystemdUnits

SENDMAIL = "/usr/sbin/sendmail"
_PATIENCE_S = 30.0


def is_possible(launcher: Launcher) -> bool:
    """Return whether this server has a mail system that farmd may use.

    Only the installed service does. The node of a lab or a test would send from the machine that it runs on.
    """
    return isinstance(launcher, SystemdUnits) and os.access(SENDMAIL, os.X_OK)


def send(message: bytes) -> None:
    """Send the mail `message` to root. Blocks, and raises OSError."""
    # In farmd's sandbox exim could not change its user, nor postdrop its group. The unit gets no time limit: with one,
    # systemd would end the delivery that exim begins in the background.
    argv = systemd.unconfined([SENDMAIL, "-i", "root"], "farmd sends a mail to root", Path("/"), ())
    programs.run(argv, _PATIENCE_S, stdin=message).checked()
