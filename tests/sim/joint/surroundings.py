# SPDX-License-Identifier: Apache-2.0
"""All that the joint simulator replaces in the shipped code: clocks, chance, files, sockets and systemd."""

from __future__ import annotations

import asyncio
import random
import time
from types import SimpleNamespace
from typing import Any

from farmd.base import waiting
from farmd.base.files.writer import PatientWriter
from farmd.cluster.node_tls.keys import Keys
from farmd.daemon.membership import tiebreaker
from farmd.daemon.modules import shortage
from farmd.daemon.modules.standby_readiness.footprint import FootprintMonitor
from farmd.daemon.modules.standby_readiness.readiness import PairReadiness
from farmd.daemon.network.probes import firewall
from farmd.daemon.runtime import process
from farmd.daemon.runtime.controller import StepResult
from farmd.host import systemd
from farmd.host.cgroups import ControlGroup
from farmd.mirror.node import status
from farmd.mirror.node.arbitration import readiness
from farmd.modules import checking, memory
from farmd.modules.checks import watch
from farmd.modules.scripts import ScriptRunner
from farmd.modules.templates import catalogue
from farmd.registers import voters
from tests.sim.joint.daemon import AgentLine
from tests.sim.joint.process import may_fail, run_coroutine_threadsafe, running
from tests.sim.joint.server import here
from tests.sim.patching import Patch

_monotonic = time.monotonic


def _now_s() -> float:
    loop = asyncio._get_running_loop()
    return _monotonic() if loop is None else loop.time()


async def _no_findings(_: FootprintMonitor) -> StepResult:
    return StepResult()


async def _nothing(*_: object, **__: object) -> None:
    pass


async def _show(_: str) -> SimpleNamespace:
    may_fail()
    here().fork()
    return SimpleNamespace(runs=here().service.runs, used_ns=0, stop_s=0)


def _save(_: object, now: memory.ModuleMemory) -> None:
    may_fail()
    here().memory = now


def surroundings(rng: random.Random) -> list[Patch]:
    """For one history, whose chance is `rng`."""
    shared: Any = rng
    return [
        (time, "monotonic", _now_s),
        (tiebreaker, "boot_ns", lambda: running().clock.local(running().world.now_ns)),
        (asyncio, "run_coroutine_threadsafe", run_coroutine_threadsafe),
        (waiting, "_PHASE_S", rng.random()),
        (watch, "random", shared),
        (voters, "random", shared),
        (voters, "random_bits", lambda: rng.getrandbits(64)),
        # The lines to voters, store and agent.
        (voters._VoterConnection, "_talk", lambda line, question: here().ask_voter(line.voter, question)),
        (tiebreaker, "in_loose_thread", asyncio.to_thread),
        (tiebreaker, "RenewingStore", lambda *_: here().world.store_for(running())),
        (process, "Line", AgentLine),
        (process, "reap", _nothing),
        (process, "state_of", lambda _: "D" if rng.random() < 0.5 else "S"),
        (shortage, "has_descriptors", lambda: True),
        (shortage, "has_threads", lambda: not here().lacks_processes),
        # Files.
        (memory, "load", lambda _: here().memory),
        (memory, "save", _save),
        (memory, "boot_id", lambda: str(here().boots)),
        (PatientWriter, "do", lambda _, action: action()),
        (tiebreaker.Marks, "read", lambda _: tiebreaker.Marks()),
        (Keys, "check", lambda *_: None),
        (status, "why_unwritable", lambda *_: ""),
        (readiness, "why_unwritable", lambda *_: ""),
        (status, "_mounted", lambda _: {}),
        # The application is one service without scripts.
        (systemd, "start", lambda *_: here().service.start()),
        (systemd, "stop", lambda *_: here().service.stop()),
        (systemd, "kill", lambda *_: here().service.kill()),
        (systemd, "show", _show),
        (systemd, "override", _nothing),
        (checking, "build", lambda *_: here().service),
        (ControlGroup, "kill", _nothing),
        (ScriptRunner, "has", lambda *_: False),
        (catalogue, "checkpoint_script", lambda _: ""),
        (catalogue, "is_database", lambda _: False),
        (FootprintMonitor, "run", _nothing),
        (FootprintMonitor, "step", _no_findings),
        (PairReadiness, "run", _nothing),
        (PairReadiness, "_check", _nothing),
        (PairReadiness, "_check_as_primary", _nothing),
        (firewall, "refusal", _nothing),
    ]
