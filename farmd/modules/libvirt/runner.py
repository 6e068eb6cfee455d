# SPDX-License-Identifier: Apache-2.0
"""The main process of the unit `farm-libvirt@NAME`: boots or restores a guest, fences and watches it, and ends it.

The guest runs only while this process does, and this process needs no farmd.
"""

from __future__ import annotations

import hashlib
import json
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base.errors import FarmError, reason
from farmd.base.files.durable import replace_file
from farmd.base.service_manager import notify_systemd
from farmd.cluster.filter.taps import TapFence
from farmd.config import libvirt_guests
from farmd.model.libvirt_needs import GuestStanding
from farmd.modules.libvirt import node_files, virsh
from farmd.modules.libvirt.definition import GuestDefinition
from farmd.modules.libvirt.domain_xml import DomainXml
from farmd.modules.libvirt.memory import SavedMemory
from farmd.modules.libvirt.node_files import GuestSettings, GuestState
from farmd.modules.libvirt.virsh import VIRSH, Domain, GuestPower

_FENCED_S, _OPEN_S = 0.02, 0.25
_LOOK_S = 10.0
"""libvirt has no event for some changes of a definition."""
_SAVE_STEP_S = 600.0
_BUTTON_S = 5.0
"""A guest that is still booting misses a press of its power button."""
_ANNOUNCE = {"execute": "announce-self", "arguments": {"initial": 50, "max": 550, "rounds": 5, "step": 100}}
"""QEMU sends frames from each of the guest's MAC addresses, as after a migration. These are its default times."""
_FENCED = "it is kept off the network, because this node has no lease or does not own its module"
_AT_REST = {
    GuestPower.SHUT_DOWN: GuestStanding.SHUT_DOWN,
    GuestPower.PAUSED: GuestStanding.PAUSED,
    GuestPower.STALLED: GuestStanding.STALLED,
}


class GuestRunner:
    """Runs the guest of the module `name`."""

    def __init__(self, name: str, settings: GuestSettings) -> None:
        self._name = name
        self._settings = settings
        self._domain = Domain(settings.domain)
        self._definition = GuestDefinition(name, self._domain, Path(settings.folder))
        self._memory = SavedMemory(self._domain, Path(settings.folder), settings.node)
        self._off_file = Path(settings.folder, libvirt_guests.OFF_FILE)
        self._fence = TapFence(Path(settings.pin_dir))
        self._state = GuestState()
        self._power = GuestPower.GONE
        self._origin = GuestStanding.BOOTED
        self._taps: list[str] = []
        self._announced: list[str] = []
        """The taps that the switches have heard from since the fence has opened."""
        self._news = threading.Event()
        self._events: subprocess.Popen[bytes] | None = None
        self._must_stop = False

    def run(self) -> None:
        """Run the guest until SIGTERM comes, and then save it or shut it down. Raises OSError if it crashes."""
        signal.signal(signal.SIGTERM, self._ask_to_stop)
        self._start()
        notify_systemd("READY=1")
        threading.Thread(target=self._follow_events, daemon=True).start()
        self._memory.discard()
        looked_s = -_LOOK_S
        while not self._must_stop:
            if self._news.is_set() or time.monotonic() >= looked_s + _LOOK_S:
                self._news.clear()
                looked_s = time.monotonic()
                self._look()
            time.sleep(_OPEN_S if self._tend_fence() else _FENCED_S)
        self._stop()

    def _ask_to_stop(self, *_: object) -> None:
        """Have the main loop end, and the virsh that follows the events."""
        self._must_stop = True
        if self._events is not None:
            self._events.send_signal(signal.SIGINT)

    def _start(self) -> None:
        """Restore or boot the guest, paused until its taps are fenced. A guest that was shut down stays off."""
        self._definition.take_as_primary()
        self._domain.destroy()  # Its disks may be those of an earlier mount.
        if self._off_file.exists():
            self._power = GuestPower.SHUT_DOWN
            self._tend_fence()
            return
        virsh.end_drills()
        manifest = self._memory.fitting_manifest()
        if manifest is not None:
            self._report("its memory is being restored")
            try:
                self._memory.restore_paused()
            except OSError as error:
                if self._memory.keeps_for_way_back(manifest, time.time()):
                    raise
                _log(f"its memory cannot be restored, so it boots: {reason(error)}")
                manifest = None
        self._memory.invalidate()
        if manifest is None:
            self._domain.run("start", "--paused", "--force-boot", timeout_s=None)
        self._taps = DomainXml(self._domain.running_definition()).taps()
        self._fence.cover(self._taps, self._settings.group)
        stays_paused = manifest is not None and manifest.was_paused
        if not stays_paused:
            self._domain.run("resume")
        _log("it boots" if manifest is None else f"it goes on where it was on {manifest.node}")
        self._power = GuestPower.PAUSED if stays_paused else GuestPower.RUNS
        self._origin = GuestStanding.BOOTED if manifest is None else GuestStanding.RESUMED
        self._report("")
        self._tend_fence()

    def _look(self) -> None:
        """Ask libvirt how the guest is, and publish an edit of its definition. Raises OSError if it has crashed."""
        try:
            power = self._domain.power()
            running = self._domain.running_definition()
            self._taps = DomainXml(running).taps() if power.has_process else []
            self._tend_fence()
            self._definition.publish()
            devices = hashlib.sha256((running + self._domain.definition()).encode()).hexdigest()
            if self._domain.facts().get("Autostart") == "enable":
                self._domain.run("autostart", "--disable")
        except OSError as error:  # libvirt may be restarting, and the guest runs on meanwhile.
            _log(f"cannot look at it: {reason(error)}")
            return
        self._write_state(replace(self._state, devices=devices))
        if power is GuestPower.GONE and self._power is GuestPower.SHUT_DOWN:
            power = GuestPower.SHUT_DOWN  # libvirt forgets the reason when it restarts.
        if power in (GuestPower.GONE, GuestPower.PANICKED):
            raise OSError(f"the guest {self._domain.name} has crashed, or was destroyed")
        if power is not GuestPower.SHUT_DOWN:
            self._off_file.unlink(missing_ok=True)
        elif not self._off_file.exists():
            replace_file(self._off_file, b"")
            _log("it was shut down, and stays off")
        self._power = power

    def _tend_fence(self) -> bool:
        """Keep the fence on the guest's taps, announce the guest when that opens, and return whether it is open."""
        self._settings = node_files.load_settings(self._name) or self._settings
        try:
            self._fence.cover(self._taps, self._settings.group)
            is_open = self._fence.is_open()
        except (FarmError, OSError) as error:  # The filter is being replaced. The old fence closes with its lease.
            rest = f"its fence cannot be renewed: {reason(error)}"
            self._write_state(replace(self._state, rest=rest, standing=GuestStanding.FENCED))
            return True
        if is_open and self._taps and self._announced != self._taps:
            with suppress(OSError):
                self._domain.run("qemu-monitor-command", json.dumps(_ANNOUNCE))
        self._announced = self._taps if is_open else []
        standing = _AT_REST.get(self._power, self._origin if is_open else GuestStanding.FENCED)
        self._write_state(replace(self._state, rest=self._rest() or ("" if is_open else _FENCED), standing=standing))
        return is_open

    def _rest(self) -> str:
        """Return why the guest does not run, and what starts it; "" if it runs."""
        name = self._domain.name
        return {
            GuestPower.SHUT_DOWN: f"it was shut down, and stays off until `virsh start {name}`",
            GuestPower.PAUSED: f"it was paused, and stays so until `virsh resume {name}`",
            GuestPower.STALLED: f"a full or failed disk has paused it. Mend that, and run `virsh resume {name}`",
        }.get(self._power, "")

    def _stop(self) -> None:
        """Save the guest if it moves to the other node, and otherwise shut it down."""
        is_moving = libvirt_guests.move_mark(self._name).exists()
        self._definition.publish()
        if not is_moving:
            self._off_file.unlink(missing_ok=True)  # After a person's stop, the next start boots it.
        if is_moving and self._domain.power().has_process:
            try:
                self._memory.save(self._report_save)
            except OSError as error:
                _log(f"its memory cannot be saved, so it is shut down: {reason(error)}")
                self._memory.discard()
        self._shut_down()

    def _shut_down(self) -> None:
        """Press the guest's power button until the guest is off. farmd kills the unit if that takes too long."""
        pressed_s = -_BUTTON_S
        while self._domain.power().has_process:
            self._report("it is shutting down")
            self._tend_fence()
            if time.monotonic() >= pressed_s + _BUTTON_S:
                pressed_s = time.monotonic()
                for command in ("resume", "shutdown"):
                    with suppress(OSError):
                        self._domain.run(command)
            time.sleep(_OPEN_S)

    def _follow_events(self) -> None:
        """Wake the main loop at each of libvirt's events about the guest, also after libvirt has restarted."""
        argv = [*VIRSH, "event", "--domain", self._domain.name, "--all", "--loop"]
        while not self._must_stop:
            with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as self._events:
                for _ in self._events.stdout or ():
                    self._news.set()
            time.sleep(1.0)

    def _report_save(self, progress: str) -> None:
        """Report the `progress` of a save, during which the guest is still on the network."""
        notify_systemd(f"EXTEND_TIMEOUT_USEC={_SAVE_STEP_S * 1e6:.0f}")
        self._report(progress)
        self._tend_fence()

    def _report(self, progress: str) -> None:
        """Tell farmd how far a start or a stop is."""
        self._write_state(replace(self._state, progress=progress))

    def _write_state(self, state: GuestState) -> None:
        if state != self._state:
            self._state = state
            node_files.write_value(state, node_files.state_file(self._name))


def _log(text: str) -> None:
    """Write a line about the guest into the unit's journal."""
    sys.stderr.write(f"{text}\n")
