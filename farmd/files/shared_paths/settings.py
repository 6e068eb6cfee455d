# SPDX-License-Identifier: Apache-2.0
"""What farmd gives the sync agent at its start, in a file. With other settings, another agent starts."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from functools import cached_property

from farmd.config.shared_paths import SYNC_PORT, SharedPath


@dataclass(frozen=True)
class SyncSettings:
    """The sync agent's settings, as plain values."""

    me: str
    addresses: Mapping[str, str]
    """The first address of each member, this one included."""
    witnesses: tuple[str, ...]
    shared: tuple[SharedPath, ...]
    base: str
    """Where relative paths start."""
    folder: str
    """For the versions. Each cluster has its own, so that a server brings none into the next cluster that it joins."""
    kept: str
    """For changes that a version has overwritten."""
    keys: str
    socket: str
    port: int = SYNC_PORT
    slack: int = 1
    seed: str = ""
    """The secret of the checksums, so that nobody can write two files with the same one. It goes with `folder`."""
    api_socket: str = ""
    stamp: str = ""
    """Differs after an upgrade, and with other keys."""

    def holds(self, node: str, shared: SharedPath) -> bool:
        """Return whether the member `node` holds the files of the `shared` path. Others only remember its version."""
        return node not in self.witnesses and (not shared.nodes or node in shared.nodes)

    def text(self) -> str:
        """Return the settings as the JSON text of the agent's settings file."""
        return json.dumps(asdict(self), indent=1)

    @cached_property
    def digest(self) -> str:
        """A digest of the settings, by which farmd sees each second whether a running agent has them."""
        return hashlib.sha256(self.text().encode()).hexdigest()
