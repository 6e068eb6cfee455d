# SPDX-License-Identifier: Apache-2.0
"""Runs, cleans up after and removes a stack on a node, with all of root's rights.

python -m farmd.modules.compose run NAME       the unit's main process
python -m farmd.modules.compose clean NAME     after it: removes the containers
python -m farmd.modules.compose forget NAME    after the module's removal: removes release and images, but no data
"""

from __future__ import annotations

import shutil
import sys
from contextlib import suppress

from farmd.base.errors import reason_and_file
from farmd.config import stacks
from farmd.host import cgroups
from farmd.modules.compose import drill, node_files
from farmd.modules.compose.engine import ContainerEngine
from farmd.modules.compose.images import prune_images
from farmd.modules.compose.runner import StackRunner, remove_containers


def run(name: str) -> None:
    """Run the live release of the stack `name`. Raises OSError."""
    stack, settings = node_files.load_stack(name), node_files.load_settings(name)
    if stack is None or settings is None:
        raise OSError(f"this node has no release of {name}")
    StackRunner(name, stack, settings).run()


def clean(name: str) -> None:
    """End the containers of the stack `name`, also if the engine hangs, and remove them. Raises OSError."""
    cgroups.end_all_in(cgroups.mount() / stacks.control_group(name))
    if settings := node_files.load_settings(name):
        remove_containers(ContainerEngine(settings.compose.engine), name)


def forget(name: str) -> None:
    """Remove the containers, the pinned images and the release of the former stack `name`. Raises OSError."""
    for engine in map(ContainerEngine, stacks.ENGINES):
        if engine.is_installed:
            with suppress(OSError):  # It may be the engine that the stack has not used.
                remove_containers(engine, name)
                drill.remove_containers(engine, name)  # They would keep the images.
                prune_images(engine, name, ())
    stacks.settings_file(name).unlink(missing_ok=True)
    shutil.rmtree(stacks.release_folder(name))
    with suppress(OSError):
        stacks.top_folder(name).rmdir()


if __name__ == "__main__":
    try:
        {"run": run, "clean": clean, "forget": forget}[sys.argv[1]](sys.argv[2])
    except OSError as error:
        sys.exit(f"error: {reason_and_file(error)}")
