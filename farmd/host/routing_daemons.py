# SPDX-License-Identifier: Apache-2.0
"""Asks FRR or BIRD, over its control socket, which BGP sessions it has and which VIPs it exports. Changes nothing."""

from __future__ import annotations

import json
import os
import re
import socket
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from time import monotonic
from typing import Any

from farmd.base import programs
from farmd.base.errors import reason
from farmd.base.findings.catalogue.bgp import ROUTING_DAEMON_FAILED, ROUTING_DAEMON_UNREACHABLE
from farmd.host import systemd
from farmd.model.network.rules import Address

SOCKETS = (Path("/run/frr/bgpd.vty"), Path("/run/bird/bird.ctl"))
_ANSWER_S = 3.0
_HELPER_S = 20.0
_HELP_AGAIN_S = 60.0
"""A daemon that was killed leaves its socket behind. Each try by systemd writes to the journal."""
_CONNECT = """\
import socket, sys
line = socket.socket(socket.AF_UNIX)
line.setblocking(False)
if code := line.connect_ex(sys.argv[1]):
    sys.exit(code)
back = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
back.connect(sys.argv[2])
socket.send_fds(back, [b"."], [line.fileno()])
"""
"""Connects to one socket, and sends that connection to another."""
_FRR_END = re.compile(rb"\0\0\0.\Z", re.DOTALL)
"""bgpd ends an answer with three zeros and a status."""
_BIRD_END = re.compile(rb"(\A|\n)\d{4} .*\n\Z")
"""BIRD ends an answer with a line whose code is followed by a space."""


class RoutingDaemon(StrEnum):
    """The programs that speak BGP for farmd."""

    FRR = "frr"
    BIRD = "bird"

    @property
    def show_sessions(self) -> str:
        """The command with which an operator lists this daemon's BGP sessions."""
        return "vtysh -c 'show bgp summary'" if self is RoutingDaemon.FRR else "birdc show protocols"


@dataclass(frozen=True, slots=True)
class RoutingState:
    """Sessions are named as the daemon names them. Those that a person has shut down are left out."""

    daemon: RoutingDaemon
    established: Sequence[str]
    down: Sequence[str]
    exported: frozenset[Address]
    """The VIPs that at least one neighbour gets."""


class RoutingDaemonClient:
    """Keeps one connection to the daemon that runs. It blocks: use it in a thread."""

    def __init__(self, path: Path | None) -> None:
        self._paths = SOCKETS if path is None else (path,)
        self._line: tuple[RoutingDaemon, socket.socket] | None = None
        self._helped: dict[Path, tuple[int, float, int]] = {}
        """For each socket that systemd was asked to connect: when it was made, when that was, and the error or 0."""

    def state(self, vips: Sequence[Address]) -> RoutingState:
        """Ask the routing daemon for its BGP sessions, and which of `vips` it exports. Raises FarmError if none
        answers.
        """
        daemon, line = self._line = self._line or self._connect()
        try:
            if daemon is RoutingDaemon.FRR:
                return frr_state(lambda command: _ask(line, f"{command}\0", _FRR_END)[:-4], vips)
            return bird_state(lambda command: _ask(line, f"{command}\n", _BIRD_END), vips)
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            self.close()
            cause = reason(error) if isinstance(error, OSError) else f"its answer is not understood: {error!r}"
            raise ROUTING_DAEMON_FAILED.error(daemon=daemon.name, cause=cause) from error

    def close(self) -> None:
        """Close the connection to the routing daemon. The next question connects again."""
        if self._line is not None:
            self._line[1].close()
        self._line = None

    def _connect(self) -> tuple[RoutingDaemon, socket.socket]:
        """Connect to the first control socket that answers, and return its daemon and the
        connection. Raises FarmError.
        """
        causes = []
        for path in self._paths:
            daemon = RoutingDaemon.FRR if path.suffix == ".vty" else RoutingDaemon.BIRD
            line = socket.socket(socket.AF_UNIX)
            try:
                self._dial(line, path)
                if daemon is RoutingDaemon.BIRD:
                    _ask(line, "", _BIRD_END)  # Its greeting.
                    _ask(line, "restrict\n", _BIRD_END)
            except OSError as error:
                line.close()
                causes.append(f"{path}: {reason(error)}")
            else:
                return daemon, line
        raise ROUTING_DAEMON_UNREACHABLE.error(cause="; ".join(causes))

    def _dial(self, line: socket.socket, path: Path) -> None:
        """Connect the Unix socket `line` to the routing daemon's control socket `path`. Raises OSError.

        The control socket is for the daemon's own group, which farmd is not in. If access is denied, a helper that runs
        as root connects `line`. After that has failed, it is tried again only for a new socket file, or after
        `_HELP_AGAIN_S`.
        """
        line.settimeout(_ANSWER_S)
        try:
            line.connect(str(path))
        except PermissionError:
            made_ns = path.stat().st_mtime_ns
            last_ns, at_s, code = self._helped.get(path, (0, 0.0, 0))
            if not code or last_ns != made_ns or monotonic() - at_s > _HELP_AGAIN_S:
                code = _connect_as_root(line, path)
                self._helped[path] = made_ns, monotonic(), code
            if code:
                raise OSError(code, os.strerror(code)) from None


def _connect_as_root(line: socket.socket, path: Path) -> int:
    """Connect the Unix socket `line` to `path` by a helper process with root's rights. Raises OSError.

    The helper's connection replaces the descriptor of `line`. Returns 0, or else the helper's exit status, which is the
    errno of its `connect`.
    """
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as back:
        address = f"/proc/{os.getpid()}/root{folder}/back"  # farmd has a /tmp of its own.
        back.bind(address)
        back.settimeout(_ANSWER_S)
        words = [sys.executable, "-I", "-S", "-c", _CONNECT, str(path), address]
        argv = systemd.unconfined(words, "farmd connects to the routing daemon", Path("/"), (), _HELPER_S)
        done = programs.run(argv, _HELPER_S)
        if not done.status:
            for connected in socket.recv_fds(back, 1, 1)[1]:
                os.dup2(connected, line.fileno(), inheritable=False)
                os.close(connected)
    return done.status


def _ask(line: socket.socket, question: str, end: re.Pattern[bytes]) -> str:
    """Send `question` on `line`, and return the answer, which is complete when it matches `end`. Raises OSError."""
    line.sendall(question.encode())
    answer = b""
    while not end.search(answer):
        if not (more := line.recv(1 << 16)):
            raise ConnectionResetError("it has closed the connection")
        answer += more
    return answer.decode(errors="replace")


def frr_state(ask: Callable[[str], str], vips: Sequence[Address]) -> RoutingState:
    """Return FRR's BGP sessions, and which of `vips` it exports. `ask` returns bgpd's answer to a command."""

    def show(what: str) -> dict[str, Any]:
        parsed: dict[str, Any] = json.loads(ask(f"show bgp {what} json").strip() or "{}")
        return parsed

    families = [family for family in show("summary").values() if isinstance(family, dict)]
    states = {name: peer["state"] for family in families for name, peer in family.get("peers", {}).items()}
    established = sorted(name for name, state in states.items() if state == "Established")
    down = sorted(name for name, state in states.items() if state != "Established" and "Admin" not in state)

    def is_exported(vip: Address) -> bool:
        route = show(f"ipv{vip.version} unicast {vip}/{vip.max_prefixlen}")
        # From FRR 10 on, the neighbours are listed with the best path.
        return any(path.get("advertisedTo") for path in (route, *route.get("paths", ())))

    return RoutingState(RoutingDaemon.FRR, established, down, frozenset(filter(is_exported, vips)))


def bird_state(ask: Callable[[str], str], vips: Sequence[Address]) -> RoutingState:
    """Return BIRD's BGP sessions, and which of `vips` it exports. `ask` returns BIRD's raw answer to a command."""
    rows = [re.sub(r"^\d{4}.", "", line).split() for line in ask("show protocols").splitlines()]
    sessions = {row[0]: row for row in rows if row[1:2] == ["BGP"]}
    established = sorted(name for name, row in sessions.items() if "Established" in row)
    # A protocol that tries to connect is in the state `start`; a disabled one is `down`.
    down = sorted(name for name, row in sessions.items() if name not in established and row[3] != "down")

    def is_exported(vip: Address) -> bool:
        prefix = f"{vip}/{vip.max_prefixlen}"
        answers = (ask(f"show route {prefix} export '{name}'") for name in established)
        return any(re.search(rf"^(1007-| ){re.escape(prefix)} ", answer, re.MULTILINE) for answer in answers)

    return RoutingState(RoutingDaemon.BIRD, established, down, frozenset(filter(is_exported, vips)))
