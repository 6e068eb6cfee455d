# SPDX-License-Identifier: Apache-2.0
"""How long an upgrade waits for a server. The clock and the server's answers are stand-ins."""

from types import SimpleNamespace

import pytest

from farmd.base.errors import FarmError, TimedOut
from farmd.control.operations import clock
from farmd.control.operations.nodes import upgrade


class Server:
    """Spends `step_s` in each of `states`, and stays in the last one. It is the clock, too."""

    def __init__(self, states, step_s):
        self.states, self.step_s, self.now_s = states, step_s, 0.0

    def upgrade_state(self):
        step = min(int(self.now_s // self.step_s), len(self.states) - 1)
        return SimpleNamespace(data={"state": self.states[step], "version": "9.9"})

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds


def follow(monkeypatch, server):
    monkeypatch.setattr(clock, "now_s", server.monotonic)
    monkeypatch.setattr(clock, "sleep", server.sleep)
    return [step.text for step in upgrade._follow(server, "node1")]


def test_a_slow_server_is_followed_while_it_makes_progress(monkeypatch):
    states = ["keeping the present version", "installing", "checking", "done"]

    assert follow(monkeypatch, Server(states, 500)) == [f"node1: {state}" for state in states]


def test_a_step_that_never_ends_is_given_up(monkeypatch):
    server = Server(["installing", "checking"], 500)

    with pytest.raises(TimedOut, match="no progress for 600 s"):
        follow(monkeypatch, server)
    assert server.now_s == 1100


def test_a_server_that_went_back_ends_the_upgrade(monkeypatch):
    server = Server(["installing", "going back: no listener", "went back: no listener"], 500)

    with pytest.raises(FarmError, match="went back: no listener"):
        follow(monkeypatch, server)
    assert server.now_s == 1000
