# SPDX-License-Identifier: Apache-2.0
"""Runs and examines a guest on a node, with all of root's rights.

python -m farmd.modules.libvirt run NAME        the unit's main process
python -m farmd.modules.libvirt clean NAME      after it: destroys the guest
python -m farmd.modules.libvirt examine NEEDS   prints the `GuestObstaclesData` for the `GuestNeeds`; both in JSON
python -m farmd.modules.libvirt locate SCOPE    prints the `Escapes` of the guest in the `GuestScope`; both in JSON
"""

from __future__ import annotations

import json
import sys
import time

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.net.codec import from_json, to_json
from farmd.model.libvirt_needs import GuestNeeds, GuestObstaclesData
from farmd.modules.libvirt import node_files, virsh

_SETTINGS_POLLS, _POLL_S = 100, 0.1


def run(name: str) -> None:
    """Run the guest of the module `name`, as soon as farmd has written its settings."""
    from farmd.modules.libvirt.runner import GuestRunner

    for _ in range(_SETTINGS_POLLS):
        if settings := node_files.load_settings(name):
            GuestRunner(name, settings).run()
            return
        time.sleep(_POLL_S)
    raise OSError(f"this node has no module {name} with a guest")


def clean(name: str) -> None:
    """Destroy the guest of the module `name`, and delete what a `virsh managedsave` has left on this node alone."""
    if settings := node_files.load_settings(name):
        virsh.Domain(settings.domain).destroy()
        virsh.attempt("managedsave-remove", "--domain", settings.domain)


def examine(needs: str) -> None:
    """Print why this node could not run the guest with the `needs`."""
    from farmd.modules.libvirt.needs import node_obstacles

    json.dump(GuestObstaclesData(obstacles=node_obstacles(from_json(GuestNeeds, json.loads(needs)))), sys.stdout)


def locate(scope: str) -> None:
    """Print what the guest in `scope` writes outside its mirror."""
    from farmd.modules.libvirt.places import GuestScope, escapes

    json.dump(to_json(escapes(from_json(GuestScope, json.loads(scope)))), sys.stdout)


if __name__ == "__main__":
    try:
        {"run": run, "clean": clean, "examine": examine, "locate": locate}[sys.argv[1]](sys.argv[2])
    except (OSError, FarmError) as error:
        sys.exit(f"error: {reason_and_file(error)}")
