# SPDX-License-Identifier: Apache-2.0
"""Talks to libvirt by its own client, virsh."""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass
from enum import Enum, auto

from farmd.base import programs

VIRSH = ("virsh", "--quiet", "--connect", "qemu:///system")
DRILL_PREFIX = "farmd-drill-"
"""Begins the name under which a standby drill runs a clone of a guest."""
_ASK_S = 30.0
_PAUSED, _SHUT_OFF, _CRASHED, _ASLEEP = 3, 5, 6, 7
"""Values of libvirt's virDomainState. Its reasons follow."""
_OFF_BY_SHUTDOWN, _OFF_BY_SAVE = 1, 5
_PAUSED_BY_USER, _PAUSED_BY_DISK, _PAUSED_BY_WATCHDOG, _PAUSED_BY_CRASH = 1, 5, 6, 10


class GuestPower(Enum):
    """What libvirt says of a guest."""

    RUNS = auto()
    """Also while libvirt pauses it for a moment, as for a snapshot."""
    PAUSED = auto()
    STALLED = auto()
    """QEMU has paused it, because a disk is full or has failed."""
    PANICKED = auto()
    """It has crashed, and its QEMU still runs."""
    SHUT_DOWN = auto()
    """It has switched itself off, or a person has saved it."""
    GONE = auto()
    """Its QEMU has ended in any other way, or has never run."""

    @property
    def has_process(self) -> bool:
        """Whether the guest's QEMU runs."""
        return self not in (GuestPower.SHUT_DOWN, GuestPower.GONE)


def power_of(state: int, reason: int) -> GuestPower:
    """Return the meaning of libvirt's numbers for a domain's `state` and its `reason`."""
    if state == _SHUT_OFF:
        return GuestPower.SHUT_DOWN if reason in (_OFF_BY_SHUTDOWN, _OFF_BY_SAVE) else GuestPower.GONE
    if state == _CRASHED or (state == _PAUSED and reason in (_PAUSED_BY_WATCHDOG, _PAUSED_BY_CRASH)):
        return GuestPower.PANICKED
    if state == _ASLEEP or (state, reason) == (_PAUSED, _PAUSED_BY_USER):
        return GuestPower.PAUSED
    return GuestPower.STALLED if (state, reason) == (_PAUSED, _PAUSED_BY_DISK) else GuestPower.RUNS


def is_installed() -> bool:
    """Return whether this node has virsh."""
    return shutil.which(VIRSH[0]) is not None


def attempt(*words: str, text: str = "", timeout_s: float | None = _ASK_S) -> programs.CommandEnd:
    """Run the virsh command `words` with the input `text`, and return how it has ended."""
    return programs.run([*VIRSH, *words], timeout_s, stdin=text.encode(), environment={**os.environ, "LC_ALL": "C"})


def virsh(*words: str, text: str = "", timeout_s: float | None = _ASK_S) -> str:
    """Run the virsh command `words` with the input `text`, and return its output."""
    end = attempt(*words, text=text, timeout_s=timeout_s)
    if end.status:
        raise OSError(cause_of(end))
    return end.output


def cause_of(end: programs.CommandEnd) -> str:
    """Return virsh's errors on one line."""
    return ": ".join(filter(None, (part.strip() for part in end.failure.split("error:"))))


def domain_names(*, only_running: bool = False) -> list[str]:
    """Return the names of this node's guests, without the clones of drills."""
    return [name for name in _listed(only_running=only_running) if not name.startswith(DRILL_PREFIX)]


def end_drills() -> None:
    """End the clones of all drills, whose memory, huge pages or ports a real guest may need."""
    for name in _listed(only_running=True):
        if name.startswith(DRILL_PREFIX):
            attempt("destroy", "--domain", name)  # It may have ended meanwhile.


def _listed(*, only_running: bool) -> list[str]:
    return list(filter(None, virsh("list", "--name", *([] if only_running else ["--all"])).splitlines()))


@dataclass(frozen=True, slots=True)
class Domain:
    """One guest of this node's libvirt."""

    name: str

    def run(self, command: str, *words: str, text: str = "", timeout_s: float | None = _ASK_S) -> str:
        """Run the virsh `command` for this guest, and return its output."""
        return virsh(command, "--domain", self.name, *words, text=text, timeout_s=timeout_s)

    def power(self) -> GuestPower:
        """Return the guest's state."""
        values = dict(line.strip().partition("=")[::2] for line in self.run("domstats", "--state").splitlines())
        return power_of(int(values["state.state"]), int(values["state.reason"]))

    def definition(self, *, with_secrets: bool = False) -> str:
        """Return the XML for the guest's next boot. Secrets are such as the password of its screen."""
        return self.run("dumpxml", "--inactive", *(["--security-info"] if with_secrets else []))

    def running_definition(self) -> str:
        """Return the XML of the guest as it runs, with its taps; for a guest that is off, its `definition`."""
        return self.run("dumpxml")

    def job(self) -> dict[str, int]:
        """Return the counters of the guest's running job, by libvirt's names for them."""
        lines = (line.partition(":") for line in self.run("domjobinfo", "--rawstats").splitlines())
        return {name.strip(): int(value) for name, _, value in lines if value.strip().isdigit()}

    def facts(self) -> dict[str, str]:
        """Return what `virsh dominfo` says, such as "Autostart": "enable"."""
        lines = (line.partition(":") for line in self.run("dominfo").splitlines())
        return {name: value.strip() for name, _, value in lines}

    def destroy(self) -> None:
        """End the guest at once, if it runs."""
        if self.name in _listed(only_running=True):
            self.run("destroy", timeout_s=2 * _ASK_S)
