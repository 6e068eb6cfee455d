# SPDX-License-Identifier: Apache-2.0
"""What every check is: one poll that ends well or says why not, and a hint of the kernel when to poll again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import Path

from farmd.config.module.values import OtherModule
from farmd.host.cgroups import ControlGroup


class CheckSymptom(IntEnum):
    """What a failed poll has seen of the application. The higher it is, the less a restart can mend."""

    UNKNOWN = 0
    """It may be dead, or hang."""
    BAD_ANSWER = 1
    """It has answered. If it does so on all nodes, the cause is something that they share."""
    DELIBERATE = 2
    """It says that it does not serve now, as with a maintenance page."""


class CheckFailed(Exception):
    """What was looked at is not healthy. Its text is the end of a sentence: "nothing listens on 192.0.2.1:80"."""

    def __init__(self, text: str, symptom: CheckSymptom = CheckSymptom.UNKNOWN) -> None:
        """Make a failure with the reason `text`. `symptom` says what the poll has seen of the application."""
        super().__init__(text)
        self.symptom = symptom


class ComingBack(CheckFailed):
    """Not healthy now, but being fixed: a person restarts a service. It counts as a failure after some time only."""


class Recovering(ComingBack):
    """A database recovers its data. That counts as no failure however long it takes: a restart would begin it anew."""


class StillStarting(CheckFailed):
    """Not healthy yet, but within the time that the check itself gives a start. That counts neither way."""


class CheckNotRun(RuntimeError):
    """The check has not looked at its subject, so the result is unknown. Its text says why."""


class ModuleProbe:
    """The base class of all checks: `poll` tests one subject once."""

    keeps_time = False
    """`poll` itself raises TimeoutError at the check's timeout. Otherwise the caller bounds the time."""
    polls_in_step = False
    """All such checks with one interval poll in the same moment, because they share their work."""
    blinding_redirect = ""
    """The URL to which the check is redirected, if its good polls end in a redirect and so see no page."""

    async def poll(self) -> str:
        """Test the subject once, and return the result in a few words. Raises CheckFailed or CheckNotRun."""
        raise NotImplementedError

    async def changed(self) -> None:
        """Wait until the kernel hints that the subject has changed. A check without such hints waits forever."""
        await asyncio.Event().wait()

    def expire(self) -> None:
        """Keep the next poll from using anything that was seen before now."""


class BrokenCheck(ModuleProbe):
    """Stands for a check that cannot be built, and always fails."""

    def __init__(self, cause: str) -> None:
        self._cause = cause

    async def poll(self) -> str:
        """Raise CheckFailed with the reason why the check cannot be built."""
        raise CheckFailed(self._cause)


@dataclass(frozen=True, slots=True)
class CheckContext:
    """What checks may need of the module that they belong to."""

    scripts: Path = Path()
    environment: Mapping[str, str] = field(default_factory=dict)
    module_state: Callable[[str], OtherModule] = lambda _: OtherModule("STOP (NotReady)")
    """A module's state on this node, by its name."""
    group: ControlGroup = field(default_factory=lambda: ControlGroup("checks"))
    """The control group in which the check's script runs, and nothing else."""
    reached: Callable[[str], str] = lambda host: host
    """A host -> the address at which this node serves it: the node's own, if a balancer outside has that VIP."""
    from_afar: bool = False
    """The application runs on another server, so the check connects over the network, as a client does."""
    is_frozen_by_farmd: Callable[[], bool] | None = None
    """If set, a service that anybody else has frozen fails its check."""
