# SPDX-License-Identifier: Apache-2.0
"""`farmctl cluster backup` and `restore`: the cluster's settings and keys, for the day when all nodes are lost."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from farmd.base.errors import reason
from farmd.base.findings.catalogue.founding import BACKUP_OF_OTHER_SERVER
from farmd.base.findings.catalogue.usage import KEYS_NEED_ROOT, NOT_A_BACKUP
from farmd.base.phrases import listed
from farmd.base.places import DEFAULT_CONFIG
from farmd.interfaces.cli.cluster.init import start_units
from farmd.interfaces.cli.files import write_new
from farmd.interfaces.cli.session import Session, verb

if TYPE_CHECKING:
    from farmd.config.farm.values import FarmConfig


def _files_outside_revisions(config: FarmConfig) -> dict[str, Path]:
    """Return the paths, by name, of what a backup holds besides a revision: accounts, secrets, OpenID, console TLS."""
    state_files = ("accounts.json", "sign-outs.json", "openid-owners.json", "secrets.json")
    config_files = ("openid.toml", "console.pem", "console.key")
    return {name: config.state_dir / name for name in state_files} | {
        name: config.path.with_name(name) for name in config_files
    }


@verb()
def backup(
    session: Session, file: Annotated[Path, typer.Argument(metavar="FILE", readable=False, help="The file to make")]
) -> None:
    """Write settings, modules, keys, accounts and secrets into FILE.

    FILE must not exist yet. Whoever has FILE can act as any node of the cluster. It has no data of applications.
    """
    from farmd.base.clock import utc_text
    from farmd.config.farm import reader
    from farmd.control.revisions import folder
    from farmd.control.revisions.revision import Revision

    if os.geteuid() != 0:
        raise KEYS_NEED_ROOT.error()
    config = reader.load(DEFAULT_CONFIG)
    saved = Revision(1, utc_text(), config.me.name, "restored from a backup", folder.read(config))
    others = {}
    for name, path in _files_outside_revisions(config).items():
        with suppress(FileNotFoundError):
            others[name] = path.read_text()
    write_new(file, json.dumps(saved.encode() | {"others": others}, indent=1).encode())
    text = f"{file} has the configuration, modules, keys, accounts and secrets of cluster {config.farm}. "
    text += "Store the file outside of the cluster."
    session.emit("Backup", {"path": str(file)}, text)


@verb()
def restore(
    session: Session,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", readable=False, help="The file that `farmctl cluster backup` wrote")
    ],
) -> None:
    """Bring this node back, from a backup.

    Use this command when no node of the cluster is left. Run it on each new node. The new node must have the
    address of an old node, and takes the place of that old node. If a node of the cluster is left, run `farmctl
    node replace` there instead.
    """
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
