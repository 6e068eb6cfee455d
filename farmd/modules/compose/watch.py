# SPDX-License-Identifier: Apache-2.0
"""Judges a stack's containers, and restarts them by their own policy, which the engine must not do. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from farmd.modules.compose.node_files import StackState
from farmd.modules.compose.stack import Stack

_SETTLES_S = 2.0
_STEADY_S = 10.0
"""After this long a container's earlier ends no longer count, as in Docker."""
_LOOP_ENDS, _LOOP_S = 3, 15.0
"""A container that has failed so often and for so long keeps failing."""
_RECOVERY_S = 900.0
"""So long after its start, a container with mirrored data and without a health check may still be recovering."""
_PAUSES_S = (0.0, 0.5, 1.0, 2.0, 4.0, 8.0)
"""Before a restart, by the number of earlier ends."""


@dataclass(frozen=True, slots=True)
class ContainerSeen:
    """A container as the engine describes it."""

    id: str
    service: str
    started: str
    """Differs for each of its runs."""
    is_running: bool = True
    exit_code: int = 0
    health: str = ""
    """`starting`, `healthy` or `unhealthy`; "" without a health check."""
    health_output: str = ""
    listens: bool | None = None
    """Whether one of its ports has taken a connection in this run. None if clients use none."""


@dataclass(slots=True)
class _ContainerHistory:
    """The latest start of one container, its ends in a row, and when it is restarted."""

    started: str = ""
    started_s: float = 0.0
    was_healthy: bool = False
    is_end_counted: bool = False
    ends: int = 0
    """Its ends in a row without a steady run."""
    exit_code: int = 0
    """Of the last of those ends."""
    first_end_s: float = 0.0
    restart_s: float = 0.0


class StackWatch:
    """Turns each look at the containers into the stack's state, and into containers to start."""

    def __init__(self, stack: Stack) -> None:
        self._stack = stack
        self._with_data = {data.service for data in stack.data_mounts() if not data.mount.get("read_only")}
        self._histories: dict[str, _ContainerHistory] = {}

    def poll(self, now_s: float, containers: Sequence[ContainerSeen]) -> tuple[StackState, list[str]]:
        """Return the state that `containers` show, and the ids of those that are to be started now."""
        to_start = [container.id for container in containers if self._is_due(now_s, container)]
        # A service may well fail until its database is up.
        is_excused = any(_is_starting(container) and not self._histories[container.id].ends for container in containers)
        failure = self._first_failure(now_s, containers, may_loop=is_excused)
        # A kill would have a recovery begin again, so it might never end.
        recovering = [container for container in containers if self.is_recovering(container)]
        overdue = [_unhealthy_text(container) for container in recovering if container.health == "unhealthy"]
        may_recover = any(self._may_recover_unseen(now_s, container) for container in containers)
        counted = "" if recovering else self._first_failure(now_s, containers, may_loop=is_excused or may_recover)
        state = StackState(
            release_ns=self._stack.made_ns,
            failure=counted,
            awaited=next(filter(None, (*overdue, *map(self._awaited, containers))), ""),
            excused="" if counted else failure,
            is_recovering=bool(overdue),
            answers=all(container.listens is not False for container in containers),
        )
        is_settled = not failure and all(self._is_settled(now_s, container) for container in containers)
        return replace(state, is_settled=is_settled), to_start

    def is_recovering(self, container: ContainerSeen) -> bool:
        """Return whether `container` has mirrored data, and has not passed its health check since its start."""
        history = self._histories.get(container.id, _ContainerHistory())
        is_unproven = container.health in ("starting", "unhealthy") and not history.was_healthy
        return self._keeps_data(container, history) and is_unproven

    def _may_recover_unseen(self, now_s: float, container: ContainerSeen) -> bool:
        history = self._histories[container.id]
        return self._keeps_data(container, history) and not container.health and now_s - history.started_s < _RECOVERY_S

    def _keeps_data(self, container: ContainerSeen, history: _ContainerHistory) -> bool:
        return container.is_running and container.service in self._with_data and history.ends < _LOOP_ENDS

    def _first_failure(self, now_s: float, containers: Sequence[ContainerSeen], *, may_loop: bool) -> str:
        failures = [self._failure(now_s, container, may_loop=may_loop) for container in containers]
        present = {container.service for container in containers}
        gone = [name for name in self._stack.services if name not in present and self._stack.scale(name)]
        return next(filter(None, (*failures, *(f"the container of {name} is gone" for name in gone))), "")

    @property
    def is_calm(self) -> bool:
        """Whether no container has ended lately, so that only the engine's next event can change anything."""
        return not any(history.ends for history in self._histories.values())

    def _is_due(self, now_s: float, container: ContainerSeen) -> bool:
        """Note a new run or the end of `container`, and return whether its restart is due."""
        history = self._histories.setdefault(container.id, _ContainerHistory(container.started, now_s))
        if container.started != history.started:
            history.started, history.started_s, history.is_end_counted = container.started, now_s, False
            history.was_healthy = False
        history.was_healthy |= container.health == "healthy"
        if not history.is_end_counted and now_s - history.started_s >= _STEADY_S:
            history.ends = history.exit_code = 0
        if container.is_running or not self._is_restarted(container):
            return False
        if not history.is_end_counted:
            history.first_end_s = history.first_end_s if history.ends else now_s
            history.restart_s = now_s + _PAUSES_S[min(history.ends, len(_PAUSES_S) - 1)]
            history.is_end_counted, history.exit_code = True, container.exit_code
            history.ends += 1
        return now_s >= history.restart_s

    def _is_restarted(self, container: ContainerSeen) -> bool:
        """Return whether the Compose file wants the ended `container` to be started again."""
        policy = self._stack.restart_policy(container.service)
        return container.exit_code != 0 if policy == "on-failure" else policy != "no"

    def _is_done(self, container: ContainerSeen) -> bool:
        """Return whether `container` has ended as a job may. One may fail when its work is done already."""
        may_end = container.exit_code == 0 or container.service in self._stack.jobs
        return not container.is_running and container.listens is None and may_end

    def _failure(self, now_s: float, container: ContainerSeen, *, may_loop: bool) -> str:
        """Return what is wrong with `container` for good, or "". `may_loop` excuses its repeated ends."""
        history = self._histories[container.id]
        name = container.service
        is_job = container.listens is None
        if container.is_running and container.health == "unhealthy":
            return _unhealthy_text(container)
        if not (container.is_running or self._is_restarted(container) or self._is_done(container)):
            return f"{name} has ended with status {container.exit_code}"
        is_looping = history.ends >= _LOOP_ENDS and now_s - history.first_end_s >= _LOOP_S
        if is_looping and not may_loop and (history.exit_code or not is_job):
            return f"{name} keeps ending with status {history.exit_code}"
        return ""

    def _awaited(self, container: ContainerSeen) -> str:
        """Return why `container` cannot have clients yet, or "".

        A mirror's clients have no other node to go to, so they do not wait for the first health check.
        """
        if container.listens is False:
            return f"{container.service} {'does not listen yet' if container.is_running else 'starts again'}"
        is_restarting_job = container.listens is None and self._histories[container.id].ends
        if container.is_running and container.health == "starting" and not is_restarting_job:
            return "" if self._stack.is_mirrored else f"{container.service} has not passed its health check yet"
        return ""

    def _is_settled(self, now_s: float, container: ContainerSeen) -> bool:
        """Return whether `container` has done its job, or has stayed up and passed its health check."""
        history = self._histories[container.id]
        if not container.is_running:
            return self._is_done(container)
        needed_s = _STEADY_S if history.exit_code else _SETTLES_S
        return container.health != "starting" and now_s - history.started_s >= needed_s


def _unhealthy_text(container: ContainerSeen) -> str:
    return f"{container.service} is unhealthy" + (f": {container.health_output}" if container.health_output else "")


def _is_starting(container: ContainerSeen) -> bool:
    """Return whether `container` runs, but is not ready yet."""
    return container.is_running and container.health == "starting"
