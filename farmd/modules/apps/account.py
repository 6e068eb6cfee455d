# SPDX-License-Identifier: Apache-2.0
"""Makes and removes an application's user and folders on this node, and finds what is in their way.

To make or remove them needs all rights of root, and raises OSError. `python -m farmd.modules.apps.account NAME` removes
them.
"""

from __future__ import annotations

import errno
import os
import pwd
import shutil
import sys
from contextlib import suppress
from pathlib import Path

from farmd.base import programs
from farmd.base.clock import utc_text
from farmd.base.errors import reason_and_file
from farmd.host import systemd
from farmd.host.net.listeners import listeners
from farmd.model.network.rules import Protocol
from farmd.modules.apps import layout

_PROGRAM_S = 60.0


def make_account(name: str) -> None:
    """Make the user and the folders of the application `name`, as far as they are missing."""
    if not systemd.present():
        raise OSError(errno.ENOTSUP, "an application needs a server with systemd")
    user = layout.user(name)
    layout.ROOT.mkdir(0o755, parents=True, exist_ok=True)
    layout.top_folder(name).mkdir(0o700, exist_ok=True)
    if (account := _find_user(user)) is None:
        home = ["--no-create-home", "--home-dir", str(layout.home(name))]
        _run("useradd", "--system", "--user-group", *home, "--shell", "/usr/sbin/nologin", user)
        account = pwd.getpwnam(user)
    elif is_user_taken(name):
        raise OSError(errno.EEXIST, f"there is a user {user} already, which farmd has not made")
    os.chown(layout.top_folder(name), 0, account.pw_gid)
    layout.top_folder(name).chmod(0o750)
    for folder in (layout.folder(name), layout.home(name)):
        folder.mkdir(0o755, exist_ok=True)
        os.chown(folder, account.pw_uid, account.pw_gid)


def remove_account(name: str) -> None:
    """Remove the user and the folders of the application `name`, whose processes have ended.

    If they hold any file, they move to `layout.REMOVED`: the application, or a person before it, may have written it.
    Only root can enter there: the next user may get the same number.
    """
    if os.path.ismount(layout.data_folder(name)):
        raise OSError(errno.EBUSY, "its mirror has not ended yet")
    shutil.rmtree(layout.health_file(name).parent, ignore_errors=True)
    shutil.rmtree(layout.top_folder(name) / layout.BUILDS, ignore_errors=True)
    if any(files for _, _, files in os.walk(layout.top_folder(name))):
        set_aside(layout.top_folder(name), name)
    elif layout.top_folder(name).exists():
        shutil.rmtree(layout.top_folder(name))
    _run("userdel", layout.user(name))  # Last: by the user farmd knows that something is left.


def set_aside(folder: Path, name: str) -> Path:
    """Move a `folder` of the application `name` to `layout.REMOVED`, and return its new path."""
    layout.REMOVED.mkdir(0o700, exist_ok=True)
    return folder.rename(layout.REMOVED / f"{name}-{utc_text().replace(':', '')}")


def is_user_taken(name: str) -> bool:
    """Return whether this node has the user of the application `name`, but not from farmd."""
    account = _find_user(layout.user(name))
    return account is not None and account.pw_dir != str(layout.home(name))


def listening_ports() -> set[int]:
    """Return the TCP ports at which programs listen on this node. Raises KernelError."""
    return {listener.port for listener in listeners(Protocol.TCP)}


def _find_user(user: str) -> pwd.struct_passwd | None:
    with suppress(KeyError):
        return pwd.getpwnam(user)
    return None


def _run(*argv: str) -> None:
    """Run a program that changes users, and raise OSError with its own words if it fails."""
    if failure := programs.run(argv, _PROGRAM_S).failure:
        raise OSError(errno.EIO, f"{argv[0]}: {failure}")


if __name__ == "__main__":
    try:
        remove_account(sys.argv[1])
    except OSError as error:
        sys.exit(reason_and_file(error))
