# SPDX-License-Identifier: Apache-2.0
"""`farmctl cluster backup` and `restore`: the whole cluster in a repository, or its settings in a file."""

from __future__ import annotations

import getpass
import json
import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from farmd.base.errors import reason
from farmd.base.findings.catalogue.cluster_backups import BACKUP_USAGE, NO_REPOSITORY_PASSWORD, PASSWORDS_DIFFER
from farmd.base.findings.catalogue.founding import BACKUP_OF_OTHER_SERVER
from farmd.base.findings.catalogue.usage import KEYS_NEED_ROOT, NOT_A_BACKUP
from farmd.base.phrases import listed
from farmd.base.places import DEFAULT_CONFIG
from farmd.interfaces.cli.cluster.init import start_units
from farmd.interfaces.cli.files import write_new
from farmd.interfaces.cli.options import YesOption
from farmd.interfaces.cli.session import Session, verb

if TYPE_CHECKING:
    from farmd.config.farm.values import FarmConfig
    from farmd.control.operations.backup.repository import Repository

EnvFileOption = Annotated[
    Path | None,
    typer.Option("--env-file", metavar="FILE", readable=False, help="NAME=VALUE for restic, such as the keys for S3"),
]


def _files_outside_revisions(config: FarmConfig) -> dict[str, Path]:
    """Return the paths, by name, of what a backup holds besides a revision: accounts, secrets, OpenID, console TLS."""
    state_files = ("accounts.json", "sign-outs.json", "openid-owners.json", "secrets.json")
    config_files = ("openid.toml", "console.pem", "console.key")
    return {name: config.state_dir / name for name in state_files} | {
        name: config.path.with_name(name) for name in config_files
    }


@verb()
def backup(
    session: Session,
    file: Annotated[
        Path | None, typer.Argument(metavar="[FILE]", readable=False, help="Only write settings and keys into this")
    ] = None,
    to: Annotated[
        str, typer.Option("--to", metavar="REPOSITORY", help="As restic names it: sftp:HOST:/PATH", show_default=False)
    ] = "",
    env_file: EnvFileOption = None,
) -> None:
    """Back up all databases, uploads, releases, secrets and settings.

    With --to, the cluster backs up to that restic repository now and every day, also what you add later. Its password
    comes from a prompt or from stdin. Without arguments, this makes one more backup now. To end the backups, run
    `farmctl module remove backup`.

    FILE gets the settings, modules, keys, accounts and secrets, but no data of applications. It must not exist yet.
    Whoever has FILE can act as any node of the cluster.
    """
    from farmd.control.operations.backup.setup import back_up_cluster, set_up_backup

    _refuse_mixed_forms(file, "--to", to, env_file)
    if os.geteuid() != 0:
        raise KEYS_NEED_ROOT.error()
    if file is not None:
        _write_backup_file(session, file)
    elif to:
        session.follow(set_up_backup(session, DEFAULT_CONFIG, _repository(to, env_file, asks_twice=True)))
    else:
        session.follow(back_up_cluster(session, DEFAULT_CONFIG))


def _refuse_mixed_forms(file: Path | None, option: str, location: str, env_file: Path | None) -> None:
    """Raise BadRequest unless the arguments are for either a file or a repository, which follows `option`."""
    if file is not None and location:
        raise BACKUP_USAGE.error(option=option, cause="it names a repository, in place of FILE", step="Give only one")
    if env_file is not None and not location:
        raise BACKUP_USAGE.error(option="--env-file", cause="it is for a repository", step=f"Add {option} REPOSITORY")
    if file is not None and re.match(r"(sftp|s3|rest|b2|azure|gs|swift|rclone):", str(file)):
        raise BACKUP_USAGE.error(option="FILE", cause="it looks like a repository", step=f"Write {option} before it")


def _repository(location: str, env_file: Path | None, *, asks_twice: bool) -> Repository:
    """Return the repository at `location`. Its password comes from `env_file`, or else from a prompt or stdin."""
    from farmd.config.module.cluster_backup import SECRETS_OWNER
    from farmd.control.access.application_secrets import check_changes
    from farmd.control.operations.backup.repository import LOCATION, PASSWORD, Repository, shown_location
    from farmd.interfaces.cli.module.secret import read_env_file

    variables = read_env_file(env_file, "restic") if env_file else {}
    variables[LOCATION] = location if ":" in location else os.path.abspath(location)
    if not variables.get(PASSWORD):
        variables[PASSWORD] = _read_password(shown_location(location), asks_twice=asks_twice)
    check_changes({}, SECRETS_OWNER, variables)
    return Repository(variables)


def _read_password(repository: str, *, asks_twice: bool) -> str:
    password = ""
    with suppress(EOFError, UnicodeDecodeError):
        if sys.stdin is not None and sys.stdin.isatty():
            password = getpass.getpass(f"Password of {repository}: ")
            # A typing error in a new password would show only on the day of the restore.
            if password and asks_twice and getpass.getpass("Again: ") != password:
                raise PASSWORDS_DIFFER.error(repository=repository)
        elif sys.stdin is not None:
            password = sys.stdin.read().strip()  # As restic reads a password file.
    if not password or "\n" in password:
        raise NO_REPOSITORY_PASSWORD.error(repository=repository)
    return password


def _write_backup_file(session: Session, file: Path) -> None:
    from farmd.base.clock import utc_text
    from farmd.config.farm import reader
    from farmd.config.module.cluster_backup import SECRETS_OWNER
    from farmd.control.access import application_secrets
    from farmd.control.operations.backup.repository import CLUSTER_ID
    from farmd.control.revisions import folder
    from farmd.control.revisions.revision import Revision
    from farmd.model.plans import ChangePlan, PlanStep

    config = reader.load(DEFAULT_CONFIG)
    step = PlanStep("write", "Write the settings, modules, keys, accounts and secrets into it")
    session.agree(lambda: ChangePlan(f"Make {file}", (step,)))
    saved = Revision(1, utc_text(), config.me.name, "restored from a backup", folder.read(config))
    others = {}
    for name, path in _files_outside_revisions(config).items():
        with suppress(FileNotFoundError):
            others[name] = path.read_text()
    if application_secrets.FILE in others:
        # The servers that this file brings back have no data yet, so they must not write to the cluster's repository.
        secrets = application_secrets.parse(others[application_secrets.FILE])
        secrets.pop(f"{SECRETS_OWNER}/{CLUSTER_ID}", None)
        others[application_secrets.FILE] = application_secrets.render(secrets)
    write_new(file, json.dumps(saved.encode() | {"others": others}, indent=1).encode())
    text = f"{file} has the configuration, modules, keys, accounts and secrets of cluster {config.farm}. "
    text += "Store the file outside of the cluster."
    session.emit("Backup", {"path": str(file)}, text)


@verb()
def restore(
    session: Session,
    file: Annotated[
        Path | None,
        typer.Argument(metavar="[FILE]", readable=False, help="The file that `farmctl cluster backup FILE` wrote"),
    ] = None,
    source: Annotated[
        str, typer.Option("--from", metavar="REPOSITORY", help="The lost cluster's repository", show_default=False)
    ] = "",
    env_file: EnvFileOption = None,
    no_backups: Annotated[
        bool, typer.Option("--no-backups", help="Never write to the repository: for a test of the backup")
    ] = False,
    yes: YesOption = False,
) -> None:
    """Bring a lost cluster back, from its backup.

    Form a new cluster of servers with the old host names, and run this once with --from. It brings back packages,
    settings, secrets, accounts, databases, uploads and releases. The repository's password comes from a prompt or from
    stdin. After an interruption, run it again.

    With FILE, run it on each new node in place of `init` and `join`. The new node must have the address of an old
    node, and takes its place. If a node of the cluster is left, run `farmctl node replace` there instead.
    """
    _refuse_mixed_forms(file, "--from", source, env_file)
    if file is not None and not no_backups:
        _restore_node(session, file)
        return
    if not source:
        raise BACKUP_USAGE.error(option="--from", cause="it is missing", step="Name the lost cluster's repository")
    if os.geteuid() != 0:
        raise KEYS_NEED_ROOT.error()
    from farmd.control.operations.restore.cluster import restore_cluster
    from farmd.interfaces.cli.module.install import terminal_operator

    repository, operator = _repository(source, env_file, asks_twice=False), terminal_operator(session, yes)
    session.follow(restore_cluster(session, operator, DEFAULT_CONFIG, repository, resumes_backups=not no_backups))


def _restore_node(session: Session, file: Path) -> None:
    from farmd.base.files.durable import replace_file
    from farmd.base.files.user_tree import open_file
    from farmd.config.farm import reader
    from farmd.control.joining import founding
    from farmd.control.joining.plans import restoring_plan
    from farmd.control.revisions.archive import RevisionArchive
    from farmd.control.revisions.files import FARM_TOML
    from farmd.control.revisions.revision import Revision

    founding.check_new(founding.FOLDER)
    try:
        with open_file(file) as stream:
            data = json.load(stream)
        saved, others = Revision.decode(data), data.get("others", {})
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise NOT_A_BACKUP.error(path=file, cause=reason(error)) from error
    members = reader.parse(saved.files.farm_toml, file, host_name=saved.made_by).members
    name_by_address = {member.addresses[0]: member.name for member in members}
    own_address = next((address for address in founding.own_addresses() if address in name_by_address), None)
    if own_address is None:
        old_nodes = listed([f"{name} at {address}" for address, name in name_by_address.items()])
        raise BACKUP_OF_OTHER_SERVER.error(addresses=old_nodes)
    name = name_by_address[own_address]
    session.agree(lambda: restoring_plan(name, saved.made_at))
    founding.write(founding.FOLDER, saved.files, name, str(own_address))
    config = reader.load(founding.FOLDER / FARM_TOML)
    RevisionArchive(config.state_dir).add(saved)
    for file_name, path in _files_outside_revisions(config).items():
        if file_name in others:
            mode = 0o640 if file_name.startswith("console") else 0o600  # farm-web reads the certificate and its key.
            replace_file(path, others[file_name].encode(), mode=mode, group=path.parent.stat().st_gid)
    start_units()
    session.done(
        f"{name} is back in the cluster, which serves as soon as all its nodes have started: see `farmctl status`",
        node=name,
    )
