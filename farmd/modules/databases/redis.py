# SPDX-License-Identifier: Apache-2.0
"""Redis. Each application has a server of its own, because all users of one would share its channels and its first
database.

The server's settings lie beside its data, so they follow it to a standby and into a backup. Its default user is
farmd's. The application's users lack the commands that would read or write other files.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
import shutil
from pathlib import Path

from farmd.base import programs
from farmd.base.files.durable import replace_file, sync_folder
from farmd.base.findings.catalogue.provisions import DATABASE_REFUSES
from farmd.base.privacy import private
from farmd.modules.databases.job import REDIS_FOLDERS, DatabaseAction, DatabaseJob

_ASK_S = 30.0
_SETTINGS = """\
# The Redis of the application {application}. Edit it on the primary, and restart the module.
port {port}
bind * -::*
dir {folder}
requirepass {password}
aclfile {folder}/users.acl
appendonly yes
appendfsync always
save ""
"""


def carry_out(job: DatabaseJob) -> None:
    """Do what `job` says. Raises FarmError and OSError."""
    folder = Path(REDIS_FOLDERS, job.application)
    if job.action is DatabaseAction.BEGIN and job.login:
        _make_folder(folder, job.application, job.login.port)
    elif job.action is DatabaseAction.PROVIDE and job.login:
        _set_users(folder, {job.login.user: f"reset on #{_digest(job.login.password)} ~* &* +@all -@admin"})
    elif job.action is DatabaseAction.LOCK:
        _set_users(folder, dict.fromkeys(job.users, "off resetpass"))


def _make_folder(folder: Path, application: str, port: int) -> None:
    """Make the `folder` of a new server. One that is left of a removed module keeps its data, and gets `port`."""
    if folder.exists():
        argv = ["runuser", "-u", "redis", "--", "sed", "-i", f"s/^port .*/port {port}/", str(folder / "redis.conf")]
        programs.run(argv, _ASK_S).checked()
        return
    password, draft = secrets.token_hex(24), folder.with_name(f".{application}")
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir(0o750, parents=True)
    settings = _SETTINGS.format(application=application, port=port, folder=folder, password=password)
    replace_file(draft / "redis.conf", settings.encode())
    replace_file(draft / "users.acl", f"user default on #{_digest(password)} ~* &* +@all\n".encode())
    for path in (*draft.iterdir(), draft):
        shutil.chown(path, "redis", "redis")
    draft.rename(folder)
    sync_folder(folder.parent)


def _set_users(folder: Path, rules: dict[str, str]) -> None:
    settings = dict(re.findall(r"^(port|requirepass) +\"?(\w+)", (folder / "redis.conf").read_text(), re.MULTILINE))
    commands = [*(f"ACL SETUSER {user} {rule}" for user, rule in rules.items()), "ACL SAVE", ""]
    environment = {**os.environ, "REDISCLI_AUTH": settings.get("requirepass", "")}
    argv = ["redis-cli", "-p", settings.get("port", "")]
    end = programs.run(argv, _ASK_S, stdin="\n".join(commands).encode(), environment=environment)
    if set(end.output.split()) != {"OK"}:  # The client exits with 0 after an error reply.
        raise DATABASE_REFUSES.error(product="Redis", cause=private(f"{end.output} {end.errors}".strip()[:300]))


def _digest(password: str) -> str:
    return hashlib.sha256(password.encode()).hexdigest()
