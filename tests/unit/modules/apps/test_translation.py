# SPDX-License-Identifier: Apache-2.0
"""A farm-app.toml becomes modules, and later ones change only what the file decides."""

from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.applications import APPLICATION_NAME_TAKEN
from farmd.config.app.reader import parse_app
from farmd.config.module.reader import parse_module
from farmd.modules.apps.translation import module_changes, with_both
from tests.raising import raises_kind

JOBS = """\
static = { "/static/" = "public" }
worker.mail = { command = "mail" }
worker.cache = { command = "cache", instances = "all", stop_timeout = "5m" }
timer.cleanup = { command = "cleanup", schedule = "daily" }
"""


def app(more="", name="shop", host="shop.example.com", web="serve"):
    return parse_app(f'name = "{name}"\nhosts = ["{host}"]\n{more}\n[web]\ncommand = "{web}"\n')


def deployed(application, modules=None):
    changed = {**(modules or {}), **module_changes(application, modules or {})}
    return {name: text for name, text in changed.items() if text}


def module(modules, name):
    return parse_module(modules[name], Path(name, "module.toml"))


def test_a_first_deployment_makes_two_modules_that_load():
    modules = deployed(app(JOBS))

    shop, jobs = module(modules, "shop"), module(modules, "shop-jobs")
    assert shop.services == ("farm-app-shop@web", "farm-app-shop@worker-cache", "farm-static@shop")
    assert shop.site.static == {"/static/": "/srv/farm/shop/release/public"}
    assert [(path.path, path.application) for path in shop.shared] == [("/srv/farm/shop/release", "shop")]
    assert shop.unit_settings["farm-app-shop@worker-cache"]["TimeoutStopSec"] == "300"
    assert {"application.prepared", "http.health"} <= {check.resource for check in shop.checks}
    assert jobs.services == ("farm-app-shop@worker-mail",)
    assert "application.prepared" in {check.resource for check in jobs.checks}


def test_other_commands_and_another_health_page_change_no_module():
    modules = deployed(app(JOBS))
    following = app(f'health = "/up"\nprepare = "make"\n{JOBS.replace("""= "mail""", """= "post""")}', web="other")

    assert module_changes(with_both(app(JOBS), following), modules) == {}
    assert module_changes(following, modules) == {}


def test_during_a_deployment_the_modules_have_both_releases_and_then_only_the_new_one():
    old, new = app(JOBS), app('worker.other = { command = "x", instances = "all" }', host="store.example.com")

    between = deployed(with_both(old, new), deployed(old))
    after = deployed(new, between)

    assert set(module(between, "shop").site.hosts) == {"shop.example.com", "store.example.com"}
    assert {"farm-app-shop@worker-cache", "farm-app-shop@worker-other"} < set(module(between, "shop").services)
    assert between["shop-jobs"] == deployed(old)["shop-jobs"]
    assert after.keys() == {"shop"}
    assert module(after, "shop") == module(deployed(new), "shop")


def test_timers_come_change_and_go():
    def timers(*schedules):
        return app("\n".join(f'timer.t{i} = {{ command = "x", schedule = "{at}" }}' for i, at in enumerate(schedules)))

    modules = deployed(timers("daily", "weekly"))
    for schedules in (["hourly", "weekly", "daily"], ["monthly"]):
        modules = deployed(timers(*schedules), modules)
        assert sorted(timer.schedule for timer in module(modules, "shop-jobs").timers) == sorted(schedules)


def test_a_worker_is_never_in_both_modules():
    old, new = app('worker.mail = { command = "x" }'), app('worker.mail = { command = "x", instances = "all" }')

    between = deployed(with_both(old, new), deployed(old))

    assert "worker-mail" not in "".join(between.values())
    assert "farm-app-shop@worker-mail" in module(deployed(new, between), "shop").services


def test_an_administrators_edits_and_comments_stay():
    modules = deployed(app(JOBS))
    edit = '\n# It leaks.\n[settings."farm-app-shop@web"]\nMemoryMax = "2G"\n'
    modules["shop"] = modules["shop"].replace('"30m"', '"1h"') + edit

    modules = deployed(app(host="store.example.com"), modules)

    assert edit in modules["shop"]
    assert module(modules, "shop").shared[0].releases[0].timeout_s == 3600


def test_each_application_keeps_a_pair_of_ports_of_its_own():
    modules = deployed(app(), {"old": '[site]\nhosts = ["a.example"]\nport = 20001\nstatic_port = 20002\n'})
    modules = deployed(app(name="blog", host="blog.example.com"), modules)
    del modules["old"]

    modules = deployed(app(JOBS), modules)

    assert [module(modules, name).site.port for name in ("shop", "blog")] == [20004, 20006]


def test_only_a_new_application_avoids_the_ports_of_other_programs():
    modules = module_changes(app(), {}, busy_ports={20000, 20003})

    assert module(modules, "shop").site.port == 20004
    assert module_changes(app(), modules, busy_ports={20004}) == {}


@pytest.mark.parametrize(("name", "text"), [("shop", 'services = ["shop"]'), ("shop", ""), ("shop-jobs", "")])
def test_a_module_that_somebody_wrote_is_not_replaced(name, text):
    with raises_kind(APPLICATION_NAME_TAKEN, module=name):
        module_changes(app(JOBS), {name: text})


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ("[[shared]]\n", "[[shared]]\nauto = true\n", 'without "auto"'),
        ("[[release]]\n", '[[release]]\nprepare_command = "make"\n', 'no "prepare_command"'),
    ],
)
def test_an_edit_that_deployments_would_ignore_is_refused(old, new, cause):
    with pytest.raises(ConfigError, match=cause):
        module({"shop": deployed(app())["shop"].replace(old, new)}, "shop")
