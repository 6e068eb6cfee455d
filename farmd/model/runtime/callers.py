# SPDX-License-Identifier: Apache-2.0
"""Who asks farmd for something, and what such a caller may do."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

_ON = " on "


class AccessRole(StrEnum):
    """What a caller may do; each role may also do what those before it may."""

    NOBODY = "nobody"
    """Join with a token, log in."""
    MONITOR = "monitor"
    """Look at everything but secrets and configuration."""
    CONTROL = "control"
    """Drain, weigh, start, stop and move what is there."""
    ADMIN = "admin"
    """Change the configuration and the accounts."""

    def may(self, least: AccessRole) -> bool:
        """Return whether this role has at least the rights of the role `least`."""
        order = list(AccessRole)
        return order.index(self) >= order.index(least)


@dataclass(frozen=True, slots=True)
class Caller:
    """Who gives a command: the name for the event log, and the role."""

    name: str
    role: AccessRole
    application: str = ""
    """The one application that the caller may deploy. Such a caller has the role `nobody`."""

    @property
    def account(self) -> str:
        """The caller's account: its name without the suffix " on NODE". No account has a blank in its name."""
        return account_of(self.name)

    def on(self, node: str) -> Caller:
        """Return this caller as other nodes know it, such as "ops on node1". A name that has a node already stays."""
        return self if self.name != self.account else Caller(f"{self.name}{_ON}{node}", self.role)


def account_of(name: str) -> str:
    """Return a caller's name without the node that `Caller.on` has added."""
    return name.partition(_ON)[0]


ANONYMOUS = Caller("somebody", AccessRole.NOBODY)
