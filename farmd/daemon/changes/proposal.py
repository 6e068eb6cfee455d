# SPDX-License-Identifier: Apache-2.0
"""A proposed change of the cluster's files, in the one form that the rules check for all ways of changing them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.daemon.policy.prediction import Prediction
from farmd.model.cluster.nodes import NodeId


class Via(Enum):
    """The way in which files change."""

    APPLY = auto()
    """A person has written the files, and applies them to all servers."""
    COMMAND = auto()
    """farmd writes them for a command: `remove`, `rekey`, `tiebreaker`, `module add`, `confirm`."""
    ROLLBACK = auto()
    DIFF = auto()
    """A person asks what one of the three above would change. It is refused only if none of them could do it."""
    UNDO = auto()
    """farmd would take an unconfirmed change back. This is checked before that change is made."""
    RELOAD = auto()
    """A person has edited the files on this server, and reloads them."""
    INSTALL = auto()
    """This server reloads a revision that the cluster has accepted, or its engine knows of no member yet."""
    START = auto()
    """farmd starts, and farm.toml or the key may hold an edit that nobody has applied."""
    START_MODULES = auto()
    """farmd starts, and the folder `modules` may hold an edit that nobody has applied."""


@dataclass(frozen=True, slots=True)
class Proposal:
    """A change from `before` to `after`. The caller fills in the optional fields that the rules for its `via` need."""

    via: Via
    before: FarmConfig
    after: FarmConfig
    serving: Prediction | None = None
    """Which nodes serve which clients now; None if that is unknown."""
    heard: Mapping[NodeId, int] = field(default_factory=dict)
    """The members that are not silent. For a reload, with their connections."""
    key: KeyRing | None = None
    keys_in_use: Sequence[KeyRing] = ()
    """The keys that the other nodes may have; empty if there is no other node to lose."""
    requested: FarmConfig | None = None
    """The configuration that comes without this change: by an earlier reload, the newest revision,
    or the timed undo.
    """
    is_accepted: bool = False
    """`after` itself has passed an earlier reload."""
    may_end: Collection[str] = ()
    """The mirror modules whose removal somebody has asked for."""
    returning: Sequence[str] = ()
    """New members that an earlier change has removed."""
    has_undo: bool = False
    """farmd undoes this change unless it is confirmed."""
