# SPDX-License-Identifier: Apache-2.0
"""Runs one action of an agent, as root and in the module's control group. The variable `FARMD_OCF` describes it.

Only this process reads the files with secrets, so neither farmd nor systemd ever has them. It blanks them in the
agent's output, and prints the agent's exit reason last. It imports nothing of farmd: each monitor starts it.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import time

CALL = "FARMD_OCF"
TIMED_OUT = 198
"""The exit status after a timeout, as in Pacemaker."""
_ERROR, _BAD_ARGUMENTS, _NOT_INSTALLED, _NOT_RUNNING = 1, 2, 5, 7
_REASON = b"ocf-exit-reason:"
_TOOL_FAILED = b"farmd-tool-failed:"
"""See `watched-tool`."""
_PIECE = 1 << 16
_POLL_S = 0.02


def read_secret(path: str) -> str:
    """Return the secret in the file `path`, without a byte order mark or surrounding line breaks.

    Raises OSError, or a ValueError that never quotes the secret.
    """
    with open(path, "rb") as file:
        data = file.read(_PIECE)
    try:
        text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig").strip("\r\n")
    except UnicodeDecodeError:
        text = "\0"
    if not text or "\0" in text or len(data) == _PIECE:
        raise ValueError("it is empty, or is no short text")
    return text


class _Output:
    """Forwards an agent's output with its secrets masked. It works on whole lines, so that no secret is split."""

    def __init__(self, secrets: list[str]) -> None:
        lines = {line.strip() for secret in secrets for line in secret.encode().splitlines()}
        self._secrets = sorted(filter(None, lines), key=len, reverse=True)
        self._rest = self._reason = b""
        self.tool_failure = b""

    def copy(self, data: bytes) -> None:
        """Print the complete lines in `data` with secrets masked, and hold back the agent's exit reason."""
        *lines, self._rest = (self._rest + data).split(b"\n")
        if len(self._rest) > 16 * _PIECE:
            self._rest = b""
        for line in lines:
            for secret in self._secrets:
                line = line.replace(secret, b"***")
            if _REASON in line:
                self._reason = line.partition(_REASON)[2]
            elif _TOOL_FAILED in line:
                self.tool_failure = line.partition(_TOOL_FAILED)[2]
            else:
                _print_line(line)

    def end(self) -> None:
        """Flush the last partial line, then print the agent's exit reason as the final line."""
        self.copy(b"\n" if self._rest else b"")
        if reason := self.tool_failure or self._reason:
            _print_line(reason)


def _print_line(line: bytes) -> None:
    with contextlib.suppress(OSError):  # A full disk must not break off a stop.
        os.write(1, line + b"\n")


def _wait_for_agent(agent: subprocess.Popen[bytes], output: _Output, timeout_s: float) -> int:
    """Forward the output of `agent` until it exits, and return its exit status.

    After `timeout_s` its process group is killed, and the result is TIMED_OUT. "Not running" becomes an error if a tool
    of the agent has failed. This does not wait for the end of the pipe: a daemon that the agent has started may keep it
    open for good.
    """
    assert agent.stdout is not None
    pipes, deadline_s = [agent.stdout.fileno()], time.monotonic() + timeout_s
    while (status := agent.poll()) is None:
        if time.monotonic() > deadline_s:
            os.killpg(agent.pid, signal.SIGKILL)
            status = TIMED_OUT
            break
        if select.select(pipes, [], [], _POLL_S)[0]:
            output.copy(data := os.read(pipes[0], _PIECE))
            pipes = pipes if data else []
    if select.select(pipes, [], [], 0)[0]:
        output.copy(os.read(pipes[0], _PIECE))
    output.end()
    if status == _NOT_RUNNING and output.tool_failure:
        return _ERROR
    return status if status >= 0 else 128 - status


def main() -> int:
    """Run the agent's action that `FARMD_OCF` describes, and return its exit status."""
    call = json.loads(os.environ[CALL])
    environment = {
        name: value for name, value in os.environ.items() if name not in (CALL, "FARMD_COMMAND", "FARMD_LAUNCH")
    }
    environment |= call["environment"]
    secrets = {}
    for name, path in call["secret_files"].items():
        try:
            secrets[f"OCF_RESKEY_{name}"] = read_secret(path)
        except (OSError, ValueError) as error:
            _print_line(f"{path} cannot be read: {getattr(error, 'strerror', error)}".encode())
            if call["action"] != "stop":  # Most agents stop without their secret.
                return _BAD_ARGUMENTS
    with contextlib.suppress(OSError):
        os.makedirs(environment["HA_RSCTMP"], mode=0o1755, exist_ok=True)
    try:
        agent = subprocess.Popen(
            [call["path"], call["action"]],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment | secrets,
            start_new_session=True,
        )
    except OSError as error:
        _print_line(f"{call['path']} cannot be run: {error.strerror}".encode())
        return _NOT_INSTALLED
    return _wait_for_agent(agent, _Output(list(secrets.values())), call["timeout_s"])


if __name__ == "__main__":
    sys.exit(main())
