# SPDX-License-Identifier: Apache-2.0
"""When a module's backups are due, and what its two nodes know and say of them."""

import asyncio
import json
import shutil
from dataclasses import asdict
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from farmd.base.errors import ConfigError, FarmError
from farmd.base.findings.catalogue.trials import TRIAL_GAVE_WAY
from farmd.base.net.codec import from_json
from farmd.config.module.reader import parse_module
from farmd.config.module.values import BackupSettings
from farmd.config.module.writer import render_module
from farmd.daemon.modules.on_mirrors import backups
from farmd.daemon.modules.status import module_findings
from farmd.mirror.sandbox.job import BACKUP_RESULT, BackupOutcome
from farmd.modules.backup_record import BackupRecord

MODULE = 'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["/srv/db"]\nservices = ["db"]\n[backup]\n'
HOUR_S = 3600
MIDNIGHT_S = 20_000 * 24 * HOUR_S
NODES = ("primary", "standby")


def module_status(state, *, is_cloning=False):
    return {"state": state, "readiness": "Ready", "trial": {"running": is_cloning}}


class TwoKeepers:
    """Both nodes, two hours east of Greenwich."""

    def __init__(self, folder, monkeypatch, *, new=()):
        """The nodes in `new` have no mirror yet."""
        self.folder, self.now_s, self.events, self.is_cut = folder, MIDNIGHT_S + 10 * HOUR_S, [], False
        clock = SimpleNamespace(time=lambda: self.now_s, localtime=lambda _: Mock(tm_gmtoff=2 * HOUR_S))
        clock.monotonic = clock.time
        self.modules = {node: module_status("SECOND" if node == "standby" else "PRIM") for node in NODES}
        monkeypatch.setattr(backups, "time", clock)
        for name in {"primary", "standby"}.difference(new):
            self.make_mirror(name)
        self.start()

    def make_mirror(self, node):
        (self.folder / node).mkdir()
        (self.folder / node / "mirror.toml").touch()

    def start(self, command="restic", **more):
        self.nodes = {}
        for name, peer in (("primary", "standby"), ("standby", "primary")):
            folder, hold_mark = self.folder / name, self.folder / f"module-on-{name}" / "held"
            settings = BackupSettings(command, **more)
            self.nodes[name] = backups.ModuleBackups("db", settings, folder, hold_mark, self, peer, self.emit)

    def emit(self, kind, *_):
        self.events.append(kind)

    async def call(self, peer, method, _path, body=None, **_):
        if self.is_cut:
            raise FarmError(peer, "it does not answer", "")
        if method == "GET":
            return Mock(data=self.modules[peer])
        return Mock(data=self.nodes[peer].merge_peer_record(from_json(BackupRecord, body)))

    def run(self, hours, failure="", node="standby"):
        """Return the local times of day at which backups began."""
        times = []
        for _ in range(round(hours * 60)):
            asyncio.run(self.nodes[node].share())
            if self.nodes[node].due_job(at_once=False):
                times.append("{:02}:{:02}".format(*divmod((self.now_s // 60 + 120) % 1440, 60)))
                outcome = BackupOutcome(self.now_s, 0, failure)
                (self.folder / node / BACKUP_RESULT).write_text(json.dumps(asdict(outcome)))
                self.nodes[node].conclude(None)
            self.now_s += 60
        return times

    async def run_both(self, minutes, failing=(), nodes=NODES):
        """Return who has made or tried a backup, and after how many minutes."""
        tries = []
        for minute in range(minutes):
            for node in nodes:
                keeper = self.nodes[node]
                await keeper.share()
                if await (keeper.primarys_job() if node == "primary" else keeper.standbys_job(at_once=False)):
                    tries.append((node, minute))
                    outcome = BackupOutcome(self.now_s, 0, "it failed" if node in failing else "")
                    (self.folder / node / BACKUP_RESULT).write_text(json.dumps(asdict(outcome)))
                    keeper.conclude(None)
                    await keeper.share()
            self.now_s += 60
        return tries

    def said(self, state="PRIM"):
        module = {"name": "db", "mode": "mirror", "state": state, "wanted": True, "serving": True, "checks": []}
        module |= {"trouble": "", "waits_for": "", "backup": self.nodes["primary"].data}
        return [f"{found.kind.code}: {found.text}" for found in module_findings(module)]


@pytest.fixture
def pair(tmp_path, monkeypatch):
    return TwoKeepers(tmp_path, monkeypatch)


def test_backups_keep_their_schedule_over_restarts_and_switchovers(pair):
    assert pair.run(16) == ["12:00", "03:00"]
    pair.start()
    assert pair.run(24, node="primary") == ["03:00"]
    pair.start(every_s=2 * HOUR_S, at="00:30")
    assert pair.run(5) == ["04:30", "06:30", "08:30"]
    pair.start("borg")
    assert pair.run(1) == ["09:00"], "a new command is tried at once"
    pair.now_s -= 400 * 24 * HOUR_S
    assert pair.run(1) == ["10:00"], "a clock that was set back does not end the backups"
    assert pair.said() == []


@pytest.mark.parametrize("confirmed_on", ["primary", "standby"])
def test_a_new_mirror_makes_no_backup_until_its_data_are_confirmed(tmp_path, monkeypatch, confirmed_on):
    pair = TwoKeepers(tmp_path, monkeypatch, new=("primary", "standby"))
    for node in pair.nodes:
        pair.make_mirror(node)
    pair.start("another command")
    assert (pair.run(1), pair.nodes["standby"].due_job(at_once=True)) == ([], None)
    assert pair.said()[0].startswith("backup-held")
    pair.now_s += 48 * HOUR_S
    assert pair.said()[0].startswith("backup-overdue: module db has had no backup for 2d01h, as nobody has confirmed")

    asyncio.run(pair.nodes[confirmed_on].allow())
    pair.start()

    assert pair.said() == []
    assert pair.run(1) == ["13:00"]


def test_a_new_standby_goes_on_with_the_backups_when_it_has_heard_the_primary(pair):
    pair.run(1)
    shutil.rmtree(pair.folder / "standby")
    pair.start()
    pair.make_mirror("standby")
    pair.is_cut = True
    assert pair.run(1) == []
    pair.is_cut = False
    assert pair.run(14) == ["03:00"]


def test_no_backup_is_made_of_a_half_restored_replica(pair):
    (pair.folder / "standby" / "restoring").touch()
    assert pair.run(1) == []


def test_a_failure_is_a_warning_until_the_backup_is_overdue(pair):
    pair.run(15)
    assert pair.run(1, "no space") == ["03:00", "03:01", "03:05", "03:14", "03:30", "03:55"]
    assert pair.said() == ["backup-failed: the last backup of db has failed: no space"]
    assert pair.nodes["standby"].due_job(at_once=True)
    pair.run(21, "no space")
    assert pair.said() == ["backup-overdue: module db has had no good backup for 1d13h: no space"]
    assert pair.said("SECOND") == []
    pair.run(1.1)
    assert (pair.said(), pair.events) == ([], ["module.backup_done", "module.backup_failed", "module.backup_done"])


@pytest.mark.parametrize("hours_with_standby", [0, 1])
def test_the_primary_tells_the_age_without_a_standby_and_after_its_own_restart(pair, hours_with_standby):
    pair.run(hours_with_standby)
    pair.is_cut = True
    pair.now_s += 48 * HOUR_S
    pair.start()
    (said,) = pair.said("ALONE")
    assert f"for 2d0{hours_with_standby}h" in said


def test_a_clone_that_cannot_be_made_fails_the_backup_and_a_failover_does_not(pair):
    standby = pair.nodes["standby"]
    standby.conclude(TRIAL_GAVE_WAY.error())
    assert (standby.data["failure"], bool(standby.due_job(at_once=False))) == ("", True)
    standby.conclude(FarmError("/srv", "the disk is full", "Make room"))
    assert (standby.data["failure"].endswith("Make room"), standby.due_job(at_once=False)) == (True, None)


def test_the_table_is_written_as_it_was_read(tmp_path):
    text = f"ack = 'barrier'\n{MODULE}command = '''\na \"$@\"\nb\\c\n'''\nevery = '90m'\nat = '23:59'\n"
    module = parse_module(text, tmp_path / "db/module.toml")
    assert (module.pair.ack, module.pair.backup) == ("barrier", BackupSettings('a "$@"\nb\\c\n', 5400, "23:59"))
    assert parse_module(render_module(module), module.file) == module


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (MODULE, "command"),
        (f"{MODULE}command = ' '", "not a command"),
        (f"{MODULE}command = 'a'\nevery = 5", "less than a minute"),
        (f"{MODULE}command = 'a'\nat = '3:00'", "not a time of day"),
        (f"{MODULE}command = 'a'\nat = 03:00:00", "not a time of day"),
        ("services = ['db']\n[backup]\ncommand = 'a'", "means nothing"),
        (f"ack = 'async'\n{MODULE}command = 'a'", "barrier"),
    ],
)
def test_wrong_settings_are_named(tmp_path, text, cause):
    with pytest.raises(ConfigError, match=cause):
        parse_module(text, tmp_path / "db/module.toml")


def test_a_backup_that_is_asked_for_is_made_once_though_none_is_due(pair):
    standby = pair.nodes["standby"]
    pair.run(1)
    standby.ask()
    assert (standby.data["asked"], standby.data["answers"]) == (True, 0)

    assert pair.run(1) == ["13:00"]

    assert (standby.data["asked"], standby.data["answers"]) == (False, 1)


async def test_a_primary_leaves_the_backup_to_a_ready_standby(pair):
    assert await pair.run_both(30, nodes=["primary"]) == []
    assert await pair.run_both(30) == [("standby", 0)]


@pytest.mark.parametrize("is_gone", [True, False], ids=["gone", "behind"])
async def test_a_primary_keeps_the_schedule_when_it_has_waited_for_its_standby(pair, is_gone):
    pair.is_cut, pair.modules["standby"] = is_gone, module_status("WAIT")
    assert await pair.run_both(16 * 60, nodes=["primary"]) == [("primary", 5), ("primary", 15 * 60 + 5)]
    pair.is_cut, pair.modules["standby"] = False, module_status("SECOND")
    assert await pair.run_both(10, nodes=["standby"]) == []


async def test_a_lone_primary_makes_a_backup_at_once_when_it_is_asked(pair):
    pair.is_cut = True
    pair.nodes["primary"].ask()
    assert await pair.run_both(10, nodes=["primary"]) == [("primary", 0)]
    assert pair.nodes["primary"].data["answers"] == 1


@pytest.mark.parametrize(("failing", "later"), [(["standby"], []), (NODES, [("standby", 22)])])
async def test_a_primary_tries_once_when_its_standby_fails_again_and_again(pair, failing, later):
    tries = await pair.run_both(30, failing)
    assert tries == [("standby", 0), ("standby", 1), ("standby", 5), ("primary", 6), *later]


async def test_a_standby_that_returns_begins_no_backup_beside_the_primarys(pair):
    pair.modules["primary"] = module_status("PRIM", is_cloning=True)
    assert await pair.run_both(10, nodes=["standby"]) == []
