# SPDX-License-Identifier: Apache-2.0
"""Runs a module's hooks at each change of its state on this node, in order. Nothing waits for them."""

from __future__ import annotations

import shlex
from collections import deque
from contextlib import suppress
from pathlib import Path

from farmd.base.errors import FarmError, reason
from farmd.base.files.state_file import StateFile
from farmd.config.module.values import HookState, ModuleHook
from farmd.daemon.runtime.controller import Controller, StepResult
from farmd.modules.outside import EmitWithCause
from farmd.modules.supervisor import ModuleSupervisor

_MOST_WAITING = 16
"""If hooks are slower than the changes, the oldest changes are left out."""


def hook_command(hook: ModuleHook, module: str, state: HookState, priority: int) -> str:
    """Return the shell command that `hook` runs when `module` enters `state`, or "" if the hook is for other states.

    A hook for all states gets the arguments of keepalived's `notify`: kind, name, state and the node's `priority`.
    """
    if hook.on:
        return hook.command if state in hook.on else ""
    kind, name, priority = ("GROUP", hook.group, 0) if hook.group else ("INSTANCE", hook.instance or module, priority)
    return f"{hook.command.rstrip()} {shlex.join([kind, name, state.upper(), str(priority)])}"


class ModuleHooks(Controller):
    """The hooks of one module. A restart of farmd repeats only those that it has cut off."""

    name = "hooks"

    def __init__(self, supervisor: ModuleSupervisor, run_dir: Path, emit: EmitWithCause) -> None:
        super().__init__()
        self._config, self._scripts, self._emit_about = supervisor.config, supervisor.hook_scripts, emit
        self._file = StateFile[dict[str, str]](run_dir / f"hooks-{self._config.name}.json", {})
        self._key = supervisor.identity
        self._state = self._file.read().get(self._key, "")
        self._waiting: deque[tuple[HookState, int]] = deque(maxlen=_MOST_WAITING)

    def enter(self, state: HookState, priority: int) -> None:
        """Queue the module's hooks for its new `state`; `priority` is passed to them as in keepalived.

        Does nothing if the state is unchanged, or if the first state is STOP. As in keepalived, FAULT and STOP lead to
        MASTER by way of BACKUP.
        """
        is_news = state != self._state and (self._state or state is not HookState.STOP)
        if not (self._config.hooks and is_news):
            return
        if state is HookState.MASTER and self._state in (HookState.FAULT, HookState.STOP):
            self._waiting.append((HookState.BACKUP, priority))
        self._waiting.append((state, priority))
        self._state = state
        self.wake()

    @property
    def has_begun(self) -> bool:
        """Whether hooks have been queued for any state of the module since this node booted."""
        return bool(self._state)

    async def step(self) -> StepResult:
        """Run the hooks of the queued state changes. Hooks for certain states run before those for all states."""
        while self._waiting:
            state, priority = self._waiting.popleft()
            for hook in sorted(self._config.hooks, key=lambda hook: not hook.on):
                if command := hook_command(hook, self._config.name, state, priority):
                    await self._run_hook(f"hook-{state}", command, hook.user)
            self._file.try_write({self._key: state})
        return StepResult()

    async def _run_hook(self, name: str, command: str, user: str) -> None:
        """Run a hook's `command` as `user`, and emit an event if it fails. `name` names the hook in messages."""
        with suppress(FarmError, OSError):  # If this hook hangs, all in its group is killed.
            self._scripts.group.release_daemons()
        try:
            failure = (await self._scripts.run_command(name, command, user, self._config.guard.script_s)).failure
        except (FarmError, OSError, RuntimeError, ValueError) as error:
            failure = f"{name} cannot be run: {reason(error)}"
        if failure:
            self._emit_about("module.script_failed", failure, failure)
