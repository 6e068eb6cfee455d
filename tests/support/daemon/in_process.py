# SPDX-License-Identifier: Apache-2.0
"""Lets farmctl and `Client` reach real routes, with the check of consent, without a socket."""

import asyncio
import io

from farmd.client import Client
from farmd.daemon.api import server
from farmd.interfaces.cli.main import run
from tests.unit.fake_farmd import FakeFarmd
from tests.unit.interfaces.console.browsing import send


class InProcessApi:
    """Answers every `Client`. `make_routes` is called for each request, as if farmd had restarted."""

    def __init__(self, folder, monkeypatch, capsys, make_routes, guard=None):
        self._monkeypatch, self._capsys = monkeypatch, capsys
        self.loses_answer = lambda method, target, status: False
        self.authorization = ""
        """If set, the requests come from the network with this header."""

        def exchange(_client, method, target, headers, payload, _within_s):
            app = server.build(FakeFarmd(folder), make_routes(), guard)
            if self.authorization:
                app, headers = server.from_network(app), {**headers, "Authorization": self.authorization}
            status, _, body = asyncio.run(send(app, method, target, headers, payload))
            if self.loses_answer(method, target, status):
                raise ConnectionResetError
            return status, body

        monkeypatch.setattr(Client, "_exchange", exchange)
        monkeypatch.setenv("FARMCTL_SOCKET", str(folder / "api.sock"))

    def farmctl(self, words, typed=None):
        """Return the exit code, stdout and stderr. With `typed`, farmctl runs at a terminal."""
        keyboard = io.StringIO(typed or "")
        keyboard.isatty = lambda: typed is not None
        self._monkeypatch.setattr("sys.stdin", keyboard)
        code = run(words.split())
        return code, *self._capsys.readouterr()
