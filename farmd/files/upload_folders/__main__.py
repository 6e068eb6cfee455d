# SPDX-License-Identifier: Apache-2.0
"""The programs for an upload folder. Each begins as root, and SETTINGS is the file with its `AgentSettings`.

The arguments of `python -m farmd.files.upload_folders`:

    run < SETTINGS             the unit's main process
    kept SETTINGS REQUEST      prints `KeptFilesData`; the file REQUEST has the arguments in JSON
    undelete SETTINGS REQUEST  prints `UndeletedData`
    confirm SETTINGS REQUEST   lets a held deletion of so many `files` go on
    refill SETTINGS REQUEST    ends a hold by getting the files from the other nodes
    forget SETTINGS            when the folder is no upload folder any more
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from farmd.base.errors import reason_and_file
from farmd.base.net.codec import from_json
from farmd.files.upload_folders import folder, kept
from farmd.files.upload_folders.agent import UploadAgent
from farmd.files.upload_folders.hold import DeletionHold
from farmd.files.upload_folders.records import AgentSettings
from farmd.files.upload_folders.syncthing import Syncthing


def main(command: str, settings_file: str = "", request_file: str = "") -> str | None:
    """Run `command`, and return why it has ended unless it has succeeded. Raises OSError."""
    text = Path(settings_file).read_text() if settings_file else sys.stdin.read()
    settings = from_json(AgentSettings, json.loads(text))
    if command == "run":
        return UploadAgent(settings).run()
    if command == "forget":
        folder.forget(settings)
        return None
    request = json.loads(Path(request_file).read_text())
    record = folder.load_record(settings)
    if record is None or not (owned := folder.OwnedFolder(settings, record)).is_same():
        return f"{settings.path} is not in use on this node"
    owned.become_owner()
    if command == "kept":
        json.dump(kept.list_kept(owned.path, **request), sys.stdout)
    elif command == "confirm":
        DeletionHold(owned.syncthing_home).confirm(request["files"])
    elif command == "refill":
        owned.order_refill()
    else:
        last_mode = Syncthing(settings, owned.syncthing_home).last_mode
        json.dump(kept.bring_back(owned.path, request["versions"], last_mode), sys.stdout)
    return None


if __name__ == "__main__":
    try:
        sys.exit(main(*sys.argv[1:]))
    except OSError as error:
        sys.exit(f"error: {reason_and_file(error)}")
