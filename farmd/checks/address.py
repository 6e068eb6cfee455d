# SPDX-License-Identifier: Apache-2.0
"""Does this server have a certain address?"""

from __future__ import annotations

import socket

from farmd.checks.probe import CheckFailed, ModuleProbe
from farmd.model.rules import Address


class AddressCheck(ModuleProbe):
    """Binds a socket to the address. The kernel allows that only for an address of this server."""

    def __init__(self, address: Address) -> None:
        self._address = address

    async def look(self) -> str:
        """Says that this server has the address."""
        family = socket.AF_INET if self._address.version == 4 else socket.AF_INET6
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            try:
                probe.bind((str(self._address), 0))
            except OSError:
                raise CheckFailed(f"this server does not have {self._address}") from None
        return f"this server has {self._address}"
