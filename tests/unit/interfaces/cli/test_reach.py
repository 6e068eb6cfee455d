# SPDX-License-Identifier: Apache-2.0
"""`status` and the console say who reaches a module, and the console's form names further clients."""

from farmd.client import Answer
from farmd.interfaces.cli.output import Style
from farmd.interfaces.cli.report.status_text import StatusText
from farmd.status.diagnosis import diagnose
from tests.unit.interfaces.console.browsing import words
from tests.unit.interfaces.console.stage import Cluster, Stage

REACH = [
    {"module": "website", "ports": ["80/tcp"], "private": False, "allow_from": []},
    {"module": "shopdb", "ports": ["5432/tcp"], "private": True, "allow_from": ["203.0.113.0/24"]},
]


def status_lines(name):
    (asked, status), *others = Cluster().said.items()
    status["reach"] = REACH
    answer = Answer(status, asked, "2026-12-17T04:00:00.000Z", (), {})
    return str(StatusText(answer, dict(others), diagnose(status, dict(others)), Style(), False, name)).splitlines()


def test_status_names_a_databases_clients_at_once_and_those_of_any_module_by_its_name():
    assert [line for line in status_lines(None) if "shopdb 5432/tcp" in line and "203.0.113.0/24" in line]
    assert ["website", "80/tcp", "everybody"] in [line.split() for line in status_lines("website")]
    assert not [line for line in status_lines("website") if "203.0.113.0/24" in line]


async def test_the_console_shows_a_modules_clients_and_passes_on_those_of_its_form(tmp_path):
    site = Stage(tmp_path, "calm")
    for status in site.cluster.said.values():
        status["reach"] = REACH
    await site.sign_in("admin")
    assert "203.0.113.0/24" in words((await site.browse("GET", "/modules/shopdb"))[1])
    assert "203.0.113.0/24" not in words((await site.browse("GET", "/modules/website"))[1])

    form = "/add/module?ready=mariadb&node=node3"
    assert 'name="allow_from"' in (await site.browse("GET", form))[1]
    await site.browse("GET", f"{form}&vip=192.0.2.103&with=node4&directories=/srv/sql&allow_from=203.0.113.7")
    assert site.commands[-1]["allow_from"] == "203.0.113.7"
