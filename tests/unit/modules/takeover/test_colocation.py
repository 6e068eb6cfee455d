# SPDX-License-Identifier: Apache-2.0
"""A module that follows the primary of another."""

from dataclasses import replace
from pathlib import Path

import pytest

from farmd.config.module.building import usual_check
from farmd.config.module.values import CheckKind, CheckPhase, ModuleConfig, ModuleMode, PairConfig
from farmd.modules.takeover.colocation import Colocation, FollowedSeen, followed_by

DATABASE = ModuleConfig("db", Path(), ModuleMode.MIRROR, pair=PairConfig(("node1", "node2"), ("/srv/db",)))
CHECKS = tuple(usual_check(CheckKind.MODULE, name, None, None) for name in ("web", "db"))
JOB = ModuleConfig("job", Path(), ModuleMode.LIGHT, checks=CHECKS)
STARTS_HERE = FollowedSeen(runs_here=True)
SERVES_HERE = FollowedSeen(runs_here=True, serves_here=True)
ELSEWHERE = FollowedSeen(elsewhere="node2")


@pytest.mark.parametrize(
    ("module", "followed"),
    [
        (JOB, "db"),
        (replace(DATABASE, name="app", checks=CHECKS), "db"),
        (replace(JOB, mode=ModuleMode.FARM), ""),
        (replace(JOB, strict_scripts=False), ""),
        (replace(JOB, checks=(usual_check(CheckKind.MODULE, "db", None, CheckPhase.RUNNING),)), ""),
    ],
)
def test_a_module_with_one_owner_follows_the_mirror_that_it_waits_for(module, followed):
    assert followed_by(module, [DATABASE, ModuleConfig("web", Path()), module]) == followed


def after(*history, is_chosen=True, runs=False):
    colocation = Colocation("app", "db")
    for now_s, seen in history:
        colocation.poll(now_s, seen, is_chosen=is_chosen, runs=runs)
    return colocation


def test_a_follower_that_arrives_first_neither_starts_nor_turns_back():
    early = after((0, ELSEWHERE), (1, ELSEWHERE))
    assert early.waits_for
    assert not early.goes_to


def test_it_waits_through_a_long_recovery_of_the_database():
    assert after((0, STARTS_HERE), (600, STARTS_HERE)).waits_for
    assert not after((0, STARTS_HERE), (1, SERVES_HERE)).waits_for


def test_a_running_application_is_not_stopped_by_a_restart_of_farmd():
    assert not after((0, FollowedSeen()), runs=True).waits_for


def test_one_that_cannot_follow_runs_and_is_reported():
    apart = after((0, ELSEWHERE), (20, ELSEWHERE))
    assert (apart.goes_to, apart.waits_for, apart.finding.kind.code) == ("node2", "", "modules-apart")
    assert after((0, ELSEWHERE), (20, ELSEWHERE), (21, SERVES_HERE)).finding is None


def test_a_standby_has_nothing_to_do():
    standby = after((0, ELSEWHERE), (20, ELSEWHERE), is_chosen=False)
    assert (standby.goes_to, standby.waits_for, standby.finding) == ("", "", None)
