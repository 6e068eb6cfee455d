# SPDX-License-Identifier: Apache-2.0
"""`[compose]` as a value, and the names of all that farmd makes for a *stack*: the services of a Compose file.

Each `name` is that of the stack's module.

/srv/farm-compose/NAME/           only root may enter
/srv/farm-compose/NAME/release/   the shared path: `stack.json`, and the user's folder as `project`
/srv/farm-compose/NAME/data/      the mirror's directory
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path

ENGINES = ("docker", "podman")
ROOT = Path("/srv/farm-compose")
STACK_FILE = "stack.json"
PROJECT_FOLDER = "project"
UNIT_PREFIX = "farm-compose@"
BRIDGE_PREFIX = "farmc"


@dataclass(frozen=True, slots=True)
class ComposeSettings:
    """`[compose]`: the module runs the `services` of the Compose `project`, or all of them."""

    project: str
    engine: str = ENGINES[0]
    services: tuple[str, ...] = ()
    private_ports: tuple[int, ...] = ()
    files: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    profiles: tuple[str, ...] = ()


def top_folder(name: str) -> Path:
    """Return the folder that holds all files of the stack, and keeps other users out."""
    return ROOT / name


def release_folder(name: str) -> Path:
    """Return the folder of the stack's live release, which is its shared path."""
    return top_folder(name) / "release"


def data_folder(name: str) -> Path:
    """Return the mirrored folder with the stack's volumes and writable bind mounts."""
    return top_folder(name) / "data"


def stack_at(path: str) -> str:
    """Return the name of the stack whose `release_folder` is `path`, or ""."""
    name = Path(path).parent.name
    return name if release_folder(name) == Path(path) else ""


def names_here() -> set[str]:
    """Return the names of the stacks of which this node has a release's folder."""
    return {folder.parent.name for folder in ROOT.glob(f"*/{release_folder('').name}")}


def run_folder(name: str) -> Path:
    """Return the folder with the files that the stack's unit writes: what it gives Compose, and its state."""
    return Path("/run/farm-compose", name)


def settings_file(name: str) -> Path:
    """Return the file in which farmd tells the stack's unit what the configuration says about it."""
    return run_folder(name).with_suffix(".json")


def unit(name: str) -> str:
    """Return the stack's systemd unit, without `.service`."""
    return UNIT_PREFIX + name


def project(name: str) -> str:
    """Return the Compose project of the stack's containers if they cannot have the user's: see `Stack.project`."""
    return "farm-" + name.lower()


def control_group(name: str) -> str:
    """Return the control group of the stack's containers, which is the same with both of an engine's cgroup drivers.

    A dash would put the slice below another.
    """
    return f"farm_compose_{name.replace('-', '.')}.slice"


def bridge(name: str, network: str | None = None) -> str:
    """Return the interface of the stack's `network`; without one, the beginning that all its interfaces have."""
    return BRIDGE_PREFIX + _digest(name)[:6] + ("" if network is None else _digest(network)[:4])


def image_repository(name: str) -> str:
    """Return the repository whose tags keep the stack's images on each node. Each tag is an image's ID."""
    return f"localhost/{project(name)}"


def kept_repository(name: str) -> str:
    """Return the repository of the images that keep what removed containers of the stack had in their layers."""
    return f"{image_repository(name)}/kept"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
