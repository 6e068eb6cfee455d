# SPDX-License-Identifier: Apache-2.0
"""The two files through which farmd and a guest's unit work together on a node."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from farmd.base.files.state_file import StateFile
from farmd.config import libvirt_guests

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class GuestSettings:
    """What the cluster's configuration says about a guest. farmd writes it at each of its starts."""

    domain: str
    folder: str
    node: str
    group: int
    """The index of the module's group, which changes as other modules come and go."""
    pin_dir: str


@dataclass(frozen=True, slots=True)
class GuestState:
    """How a guest is. Its unit writes it, and systemd deletes it when that has stopped."""

    rest: str = ""
    """Why the guest serves nobody, though no restart is due; "" if it runs on the network."""
    progress: str = ""
    """How far its start or its stop is."""
    devices: str = ""
    """A checksum of its definitions. At a change, farmd examines them again."""
    standing: str = ""
    """A `GuestStanding`; "" while it starts, and from a unit of release 7227c079."""


def settings_file(name: str) -> Path:
    """Return the file that holds the `GuestSettings` of the module `name`."""
    return libvirt_guests.run_folder(name).with_suffix(".json")


def state_file(name: str) -> Path:
    """Return the file that holds the `GuestState` of the module `name`."""
    return libvirt_guests.run_folder(name) / "state.json"


def load_settings(name: str) -> GuestSettings | None:
    """Return farmd's settings for the module `name`; None until it has written them in this boot."""
    return read_value(GuestSettings, settings_file(name))


def load_state(name: str) -> GuestState:
    """Return the state of the guest of the module `name`; an empty one if its unit does not run."""
    return read_value(GuestState, state_file(name)) or GuestState()


def write_value(value: object, path: Path) -> None:
    """Replace the file `path` by one with the dataclass `value`, which only root can read."""
    path.parent.mkdir(parents=True, exist_ok=True)
    StateFile.optional(type(value), path).save(value)


def read_value(kind: type[T], path: Path) -> T | None:
    """Return the value of `kind` in the file `path`; None if that is missing or damaged."""
    return StateFile.optional(kind, path).load()
