# SPDX-License-Identifier: Apache-2.0
"""`farmctl debug check-config` and `keygen`: check a farm.toml, make a farm.key. Neither needs a daemon."""

from __future__ import annotations

import os
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from farmd.base.errors import ConfigError, reason
from farmd.base.findings.catalogue.tools import FILE_EXISTS, NEW_FILE_UNWRITABLE
from farmd.base.findings.catalogue.usage import FILE_NEEDS_ROOT
from farmd.base.phrases import counted
from farmd.interfaces.cli.output import envelope, say_json
from farmd.interfaces.cli.session import Session, verb

if TYPE_CHECKING:
    from farmd.config.farm.values import FarmConfig

_IF_IT_RUNS = (
    "A running cluster refuses this key. To add a node, run `farmctl invite`; if the cluster was set up by hand, "
    "copy its farm.key. To change the cluster's key, run `farmctl cluster rekey`."
)


@verb()
def check_config(
    session: Session,
    file: Annotated[Path, typer.Argument(metavar="FILE", readable=False, help="A farm.toml")],
) -> None:
    """Check a farm.toml and show everything wrong with it.

    Each problem with its line and column, on stderr; exit 9 if there is any. Needs no farmd.
    """
    from farmd.config.farm import reader

    try:
        config = reader.load(file)
    except ConfigError as error:
        if session.json:
            say_json(envelope("ConfigReport", {"valid": False, "problems": list(map(asdict, error.problems))}))
        raise
    session.emit("ConfigReport", {"valid": True, "problems": []}, f"{file}: valid. {_config_summary(config)}")


@verb()
def keygen(
    session: Session, file: Annotated[Path, typer.Argument(metavar="FILE", readable=False, help="The key file to make")]
) -> None:
    """Make a new cluster key in FILE; never overwrites.

    Copy the file to every node of the cluster: whoever has it can speak as any of them. This is only for a
    cluster that was set up without `farmctl init`: `farmctl cluster rekey` gives a cluster new keys.
    """
    from farmd.config.farm.keyring import KeyRing

    write_new(file, KeyRing.new().render().encode())
    text = f"{file}: new key. Copy it to every node of a new cluster, mode 0600.\n{_IF_IT_RUNS}"
    session.emit("KeyFile", {"path": str(file)}, text)


def write_new(path: Path, data: bytes) -> None:
    """Create `path` with mode 0600 and write `data`. If the write fails, remove the file. Raises FarmError."""
    from farmd.base.files.user_tree import create_file

    try:
        create_file(path, data)
    except FileExistsError as error:
        raise FILE_EXISTS.error(path=path) from error
    except OSError as error:
        if isinstance(error, PermissionError) and os.geteuid() != 0:
            raise FILE_NEEDS_ROOT.error(path=path) from error
        raise NEW_FILE_UNWRITABLE.error(path=path, cause=reason(error)) from error


def _config_summary(config: FarmConfig) -> str:
    """Summarize `config`: the numbers of nodes, VIPs and rules, and the timing if it is not the default."""
    from farmd.config.farm.values import TIMINGS

    counts = ((config.members, "node"), (config.vips, "VIP"), (config.rules, "rule"))
    words = [counted(len(things), name) for things, name in counts]
    summary, timing = f"Cluster {config.farm}: {', '.join(words)}; this node is {config.me.name}.", config.timing
    if timing == TIMINGS["default"]:
        return summary
    return (
        f"{summary} With a heartbeat of {timing.heartbeat_ms} ms and a lease of {timing.lease_ms} ms, "
        f"a node that pauses for more than {timing.longest_pause_ns // 1_000_000} ms may be failed over."
    )
