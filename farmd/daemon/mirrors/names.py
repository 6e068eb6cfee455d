# SPDX-License-Identifier: Apache-2.0
"""What people call the servers of a mirror without a module. Its "node 1" may well be the server node2."""

from __future__ import annotations

from dataclasses import dataclass

from farmd.config.farm.values import Member
from farmd.config.mirror.reader import MirrorConfig, address


@dataclass(frozen=True, slots=True)
class ServerNames:
    """The name of this server, and the members of its farm if it is in one."""

    own: str = "this server"
    members: tuple[Member, ...] = ()

    def of(self, config: MirrorConfig) -> tuple[str, str]:
        """The names of the mirror's nodes 1 and 2. A peer that is not a member is named by its address."""
        host = address(config.peer)[0]
        known = (each.name for each in self.members if each.name != self.own and host in map(str, each.addresses))
        peer = next(known, f"the peer ({host})")
        return (self.own, peer) if config.node == 1 else (peer, self.own)
