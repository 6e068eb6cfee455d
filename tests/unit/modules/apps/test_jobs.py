# SPDX-License-Identifier: Apache-2.0
"""An application's workers and timers as a module."""

from pathlib import Path

from farmd.config.app.reader import parse_app
from farmd.config.module.reader import parse_module
from farmd.config.module.values import ModuleMode, ModuleTimer
from farmd.config.module.writer import render_module
from farmd.modules.apps.jobs import jobs_module_text, schedule_errors

WEB = 'name = "shop"\nhosts = ["shop.example.com"]\n[web]\ncommand = "serve"\n'
EVERYWHERE = '[worker.thumbs]\ncommand = "thumbs"\ninstances = "all"\n'
WORKER = '[worker.mail]\ncommand = "mail"\nstop_signal = "SIGINT"\nstop_timeout = "10m"\n'
TIMER = '[timer.cleanup]\ncommand = "clean"\nschedule = "daily"\n'


def module_of(text):
    return parse_module(text, Path("shop-jobs"))


def test_single_workers_and_timers_make_a_light_module_without_a_vip():
    module = module_of(jobs_module_text(parse_app(WEB + EVERYWHERE + WORKER + TIMER)))

    assert (module.mode, module.vips, module.application.name) == (ModuleMode.LIGHT, (), "shop")
    assert module.unit_settings == {"farm-app-shop@worker-mail": {"KillSignal": "SIGINT", "TimeoutStopSec": "600"}}
    assert module.services == ("farm-app-shop@worker-mail",)
    assert module.timers == (ModuleTimer("cleanup", "farm-app-shop@timer-cleanup", "daily", 3600),)
    assert module_of(render_module(module)).timers == module.timers


def test_a_timer_alone_needs_the_module_and_workers_on_all_nodes_do_not():
    assert module_of(jobs_module_text(parse_app(WEB + TIMER))).has_group
    assert jobs_module_text(parse_app(WEB + EVERYWHERE)) == ""


def test_a_schedule_that_systemd_refuses_is_an_error_at_its_key():
    assert list(schedule_errors(parse_app(WEB + TIMER))) == []
    [error] = schedule_errors(parse_app(WEB + TIMER.replace("daily", "0 3 * * *")))
    assert error.path == ("timer", "cleanup", "schedule")
