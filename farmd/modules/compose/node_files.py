# SPDX-License-Identifier: Apache-2.0
"""The three files through which farmd, the sync agent and a stack's unit work together on a node."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from farmd.base.net.codec import from_json, to_json
from farmd.config import stacks
from farmd.modules.compose.stack import Stack

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class StackSettings:
    """What the cluster's configuration says about a stack. farmd writes it once the private ports are guarded."""

    compose: stacks.ComposeSettings
    vips: list[str] = field(default_factory=list)
    hosts: dict[str, str] = field(default_factory=dict)
    """By service, the VIP of the other module that runs it."""
    site_port: int = 0
    """The port to which the proxies send requests; 0 without a `[site]`."""
    uploads: list[str] = field(default_factory=list)
    """The module's `uploads`."""
    disposable: list[str] = field(default_factory=list)
    """Its `disposable` and `replicated`."""


@dataclass(frozen=True, slots=True)
class StackState:
    """How the containers are. The stack's unit writes it, and systemd deletes it when that has stopped."""

    release_ns: int = 0
    """The `made_ns` of the release that runs."""
    failure: str = ""
    awaited: str = ""
    """Why clients must still wait, if that may pass by itself."""
    excused: str = ""
    """A failure that does not count, because a database may be recovering. A deployment does not wait for that."""
    is_recovering: bool = False
    """A container with mirrored data has not passed its health check yet, and the time for that is over."""
    answers: bool = False
    """All containers that have ports listen."""
    is_settled: bool = False
    """Each container has stayed up for a moment, and has passed its health check."""


def load_stack(name: str) -> Stack | None:
    """Return the live release of the stack `name`; None if this node has none. Raises OSError."""
    return _read(Stack, stacks.release_folder(name) / stacks.STACK_FILE)


def parse_stack(text: str) -> Stack:
    """Return the release in the `text` of a `stack.json`."""
    return from_json(Stack, json.loads(text))


def load_settings(name: str) -> StackSettings | None:
    """Return farmd's settings for the stack `name`; None until it has written them in this boot. Raises OSError."""
    return _read(StackSettings, stacks.settings_file(name))


def state_file(name: str) -> Path:
    """Return the file that holds the `StackState` of the stack `name`."""
    return stacks.run_folder(name) / "state.json"


def load_state(name: str) -> StackState | None:
    """Return the state of the stack `name`; None if its unit does not run. Raises OSError."""
    return _read(StackState, state_file(name))


def save(value: Stack | StackSettings | StackState, path: Path) -> None:
    """Replace the file `path` by one with `value`, which only root can read. Raises OSError."""
    draft = path.with_suffix(".new")
    draft.touch(0o600)
    draft.write_text(json.dumps(to_json(value), indent=1))
    draft.replace(path)


def _read(kind: type[T], path: Path) -> T | None:
    """Return the value of `kind` in the file `path`; None if there is no such file. Raises OSError."""
    try:
        return from_json(kind, json.loads(path.read_text()))
    except FileNotFoundError:
        return None
    except (ValueError, TypeError, KeyError) as error:
        raise OSError(f"{path} is damaged") from error
