# SPDX-License-Identifier: Apache-2.0
"""Keeps a module on the primary of the module that it follows, such as an application beside its database. Pure.

A module with one owner follows the mirror module that its check `module` waits for. That only gives it a reason to
move, as a drain does, so it moves without loss or not at all. A follower that fails never moves the followed module.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from farmd.base.findings.catalogue.colocation import MODULES_APART
from farmd.base.findings.finding import Finding
from farmd.config.module.values import CheckKind, ModuleAction, ModuleConfig

MOVES_AFTER_S = 2.0
"""In a failover or a drain both modules move, and the follower may arrive first. It must not turn back at once."""
STARTS_APART_AFTER_S = 10.0
"""How long the follower's start waits for the other module to arrive."""
REPORTED_AFTER_S = 15.0


def followed_by(module: ModuleConfig, modules: Sequence[ModuleConfig]) -> str:
    """Return the name of the mirror module on whose primary `module` should run; "" if there is none.

    That is the first mirror among `modules` that a `module` check of `module` waits for. Only a module with one owner
    and `strict_scripts` follows another.
    """
    # SafeKit's check asks the other module at an address, which may be another server's.
    if not (module.has_one_owner and module.strict_scripts):
        return ""
    mirrors = {other.name for other in modules if other.pair is not None}
    needed = (
        check.target for check in module.checks if check.kind is CheckKind.MODULE and check.action is ModuleAction.WAIT
    )
    return next((name for name in needed if name in mirrors), "")


@dataclass(frozen=True, slots=True)
class FollowedSeen:
    """The state of the followed mirror module, as seen from one of its two nodes."""

    runs_here: bool = False
    """Its application runs on this node, or starts."""
    serves_here: bool = False
    elsewhere: str = ""
    """The other node, if that is primary."""


class Colocation:
    """One node's decisions for the follower. Times are seconds of any one clock."""

    def __init__(self, module: str, followed: str) -> None:
        self._module = module
        self.followed = followed
        self.goes_to = ""
        """The node to which the follower should move; "" if it is in its place."""
        self.waits_for = ""
        """Why its application does not start yet; "" if it may."""
        self.finding: Finding | None = None
        self._chosen_since_s: float | None = None
        self._apart_since_s: float | None = None

    def poll(self, now_s: float, seen: FollowedSeen, *, is_chosen: bool, runs: bool) -> None:
        """Update `goes_to`, `waits_for` and `finding` from where the followed module runs.

        `is_chosen` says that this node is to run the follower, and `runs` that the follower's application runs here.
        """
        self._chosen_since_s, chosen_s = _track_duration(self._chosen_since_s, now_s, holds=is_chosen)
        self._apart_since_s, apart_s = _track_duration(
            self._apart_since_s, now_s, holds=is_chosen and bool(seen.elsewhere)
        )
        self.goes_to = seen.elsewhere if apart_s >= MOVES_AFTER_S else ""
        is_expected = not seen.serves_here and (seen.runs_here or chosen_s < STARTS_APART_AFTER_S)
        waits = is_chosen and not runs and is_expected
        self.waits_for = f"it follows module {self.followed}, which does not serve on this node yet" if waits else ""
        self.finding = None
        if apart_s >= REPORTED_AFTER_S:
            self.finding = MODULES_APART(module=self._module, followed=self.followed, primary=seen.elsewhere)


def _track_duration(since_s: float | None, now_s: float, *, holds: bool) -> tuple[float | None, float]:
    """Return since when a condition has held and for how many seconds; (None, 0.0) if `holds` is False.

    `since_s` is the first value of the previous call.
    """
    if not holds:
        return None, 0.0
    return (now_s, 0.0) if since_s is None else (since_s, now_s - since_s)
