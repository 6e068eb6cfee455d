# SPDX-License-Identifier: Apache-2.0
"""The two checks of an application from a `farm-app.toml`: may it start on this node, and does its page answer?"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path

from farmd.base.files.handles import scoped
from farmd.modules.apps import layout
from farmd.modules.checks.probe import CheckFailed, ModuleProbe

_POLL_S = 0.2
_PAGE = re.compile(rb"([a-z0-9.-]{1,253})(/[!-~]{0,1000})\n?")


class PreparedCheck(ModuleProbe):
    """Passes when this node has all that the application needs to start."""

    def __init__(self, needs: Mapping[Path, str]) -> None:
        """Set up the check. `needs` has the files that must exist, each with what it stands for."""
        self._needs = needs
        self._lack = ""

    async def poll(self) -> str:
        """Raise CheckFailed with the first thing that this node lacks."""
        self._lack = self._find_lack()
        if self._lack:
            raise CheckFailed(f"this node lacks {self._lack}")
        return "is prepared"

    async def changed(self) -> None:
        """Wait until what was lacking has come; after a good poll, forever."""
        if not self._lack:
            await super().changed()
        while True:
            await asyncio.sleep(_POLL_S)
            if self._find_lack() != self._lack:
                return

    def _find_lack(self) -> str:
        return next((need for path, need in self._needs.items() if not os.path.exists(path)), "")


def application_needs(name: str) -> dict[Path, str]:
    """Return the needs of the application `name`, for a `PreparedCheck`."""
    return {
        layout.template_file(name): "its units",
        layout.secrets_file(name): "its secrets",
        layout.prepared_mark(name): "a release for which `prepare` has succeeded",
    }


class NamedPageCheck(ModuleProbe):
    """Asks for the page that a file names. The application writes that file, so nothing in it is trusted."""

    def __init__(self, page_file: Path, make_check: Callable[[str, str], ModuleProbe]) -> None:
        """Set up the check. `make_check` takes a host name and a page, and returns the HTTP check for them."""
        self._page_file = page_file
        self._make_check = make_check
        self._page = b""
        self._check = ModuleProbe()

    async def poll(self) -> str:
        """Read the file, and ask for its page. Raises CheckFailed, also if the file names none."""
        try:
            with scoped(os.open(self._page_file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as file:
                page = os.read(file, 2048)
        except (FileNotFoundError, PermissionError):
            page = b""
        except OSError as error:
            raise CheckFailed(f"{self._page_file} cannot be read: {error.strerror}") from None
        if not (match := _PAGE.fullmatch(page)):
            raise CheckFailed(f"{self._page_file} names no page yet")
        if page != self._page:
            self._page, self._check = page, self._make_check(match[1].decode(), match[2].decode())
        answer = await self._check.poll()
        self.blinding_redirect = self._check.blinding_redirect
        return answer
