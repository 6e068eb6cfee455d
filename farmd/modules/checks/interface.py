# SPDX-License-Identifier: Apache-2.0
"""Does an interface have a carrier? The check names the interface, or one of its addresses."""

from __future__ import annotations

import socket
from ipaddress import ip_address

from farmd.base.errors import FarmError
from farmd.host.net import interfaces
from farmd.host.net.link_ioctl import carrier_of
from farmd.modules.checks.probe import CheckFailed, ModuleProbe


class InterfaceCheck(ModuleProbe):
    """Looks at the flags of one interface."""

    def __init__(self, target: str) -> None:
        self._target = target
        self._name = "" if _is_address(target) else target

    async def poll(self) -> str:
        """Check that the interface is up and has a carrier, and return a message. Raises CheckFailed otherwise."""
        if not self._name:
            try:
                self._name = interfaces.facts([ip_address(self._target)])[0].name
            except FarmError as error:
                raise CheckFailed(f"{self._target}: {error.cause}") from None
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ask:
            flags = carrier_of(self._name, ask)
        if flags is None:
            name, self._name = self._name, "" if _is_address(self._target) else self._name
            raise CheckFailed(f"there is no interface {name}")
        is_up, has_carrier = flags
        if not is_up:
            raise CheckFailed(f"{self._name} is switched off")
        if not has_carrier:
            raise CheckFailed(f"{self._name} has no carrier: look at its cable and its switch port")
        return f"{self._name} has a carrier"


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True
