# SPDX-License-Identifier: Apache-2.0
"""Translates an application's timers, and its workers with one instance, into the module `NAME-jobs`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

from farmd.base.errors import FarmError
from farmd.config.app.values import AppConfig, Instances, Worker
from farmd.config.durations import duration_text
from farmd.config.positions import ValidationError
from farmd.config.toml_text import inline, key_text
from farmd.host import calendar
from farmd.modules.apps import layout


def jobs_module_text(app: AppConfig) -> str:
    """Return the module.toml of the jobs module of `app`; "" if `app` needs none, as with `data`."""
    workers = [worker for worker in app.workers if worker.instances is Instances.ONE]
    if app.data or not (workers or app.timers):
        return ""
    units = [layout.unit(app.name, worker.process) for worker in workers]
    lines = ['mode = "light"', f"services = {inline(units)}", "", "[application]", f"name = {inline(app.name)}"]
    for unit, worker in zip(units, workers, strict=True):
        lines += ["", f"[settings.{key_text(unit)}]"]
        lines += [f"{name} = {inline(value)}" for name, value in worker_settings(worker).items()]
    return "\n".join([*lines, *timer_lines(app), ""])


def timer_lines(app: AppConfig) -> list[str]:
    """Return the `[[timer]]` tables of `app`."""
    lines = []
    for timer in app.timers:
        keys = {
            "name": timer.name,
            "service": layout.unit(app.name, timer.process),
            "schedule": timer.schedule,
            "timeout": duration_text(timer.timeout_s),
        }
        lines += ["", "[[timer]]", *(f"{name} = {inline(value)}" for name, value in keys.items())]
    return lines


def worker_settings(worker: Worker) -> dict[str, str]:
    """Return the `[Service]` settings with which the unit of `worker` lets it finish its job at a stop."""
    return {"KillSignal": worker.stop_signal, "TimeoutStopSec": f"{worker.stop_timeout_s:g}"}


def schedule_errors(app: AppConfig) -> Iterator[ValidationError]:
    """Yield an error for each schedule of `app` that systemd does not understand. Not for a running event loop."""
    for timer in app.timers:
        try:
            asyncio.run(calendar.times_after(timer.schedule, time.time(), 1))
        except FarmError as error:
            yield ValidationError(("timer", timer.name, "schedule"), error.cause, f"{error.next_step}.")
