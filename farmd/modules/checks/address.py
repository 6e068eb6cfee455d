# SPDX-License-Identifier: Apache-2.0
"""Does this server have a certain address?"""

from __future__ import annotations

import socket

from farmd.base.net import sysctl
from farmd.host.net.addresses import interface_of
from farmd.model.network.rules import Address
from farmd.modules.checks.probe import CheckFailed, ModuleProbe


class AddressCheck(ModuleProbe):
    """Binds a socket to the address. The kernel allows that only for an address of this server.

    With `ip_nonlocal_bind` it allows any address, so the check then looks at the interfaces.
    """

    def __init__(self, address: Address) -> None:
        self._address = address

    async def poll(self) -> str:
        """Check that this server has the address, and return a message. Raises CheckFailed if it has not."""
        family = socket.AF_INET if self._address.version == 4 else socket.AF_INET6
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            try:
                probe.bind((str(self._address), 0))
            except OSError:
                raise CheckFailed(f"this node does not have {self._address}") from None
        if sysctl.read(f"ipv{self._address.version}/ip_nonlocal_bind") and not interface_of(self._address):
            raise CheckFailed(f"this node does not have {self._address}")
        return f"this node has {self._address}"
