# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.control.operations.backup`: the programs of the built-in backup.

daily                       the timer's job
save MODULE DIRECTORY...    a mirror's backup command
restore SUBJECT [SNAPSHOT]  a restore command, which writes below its working directory
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.owners import owners_of
from farmd.base.places import DEFAULT_CONFIG
from farmd.config.farm import reader
from farmd.control.operations.backup import history
from farmd.control.operations.backup.contents import save_contents
from farmd.control.operations.backup.repository import Repository, tag
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import run
from farmd.host.tasks import tell


def main(verb: str, arguments: Sequence[str]) -> None:
    """Do what `verb` says. Raises FarmError and OSError."""
    config = reader.load(DEFAULT_CONFIG)
    cluster, repository = Clients(config.api_socket), Repository.stored(config.state_dir, tell)
    if verb == "daily":
        run(save_contents(cluster, config, repository), lambda progress: tell(progress.line))
        repository.forget_old()
        return
    subject, *rest = arguments
    if verb == "save":
        users, groups = owners_of(rest, ())
        tags = [*(tag("user", name) for name in users), *(tag("group", name) for name in groups)]
        repository.save(subject, rest, [*tags, *history.release_tags(cluster, [node.name for node in config.nodes])])
    else:
        snapshots = repository.snapshots(subject)
        chosen = history.chosen_snapshot(snapshots, "".join(rest), repository=repository.name, subject=subject)
        repository.restore(chosen.ident, Path.cwd())


if __name__ == "__main__":
    try:
        main(sys.argv[1], sys.argv[2:])
    except FarmError as error:
        sys.exit(f"error: {error.subject}: {error.cause}")
    except OSError as error:
        sys.exit(f"error: {reason_and_file(error)}")
