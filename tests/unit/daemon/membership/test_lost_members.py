# SPDX-License-Identifier: Apache-2.0
"""A member that is gone loses its vote where that helps, and gets it back."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from farmd.base.errors import ConfigError
from farmd.cluster.engine.report import PeerReport
from farmd.control.joining import farm_text
from farmd.daemon.policy.lost_members import lost_members
from farmd.daemon.policy.status import LocalFacts, farm_status
from farmd.model.cluster.nodes import MemberState
from farmd.model.cluster.view import VoterSet
from tests.unit import farms


def farm_toml(count, lost=(), settings=""):
    members = "".join(
        f'[[member]]\nname = "node{n + 1}"\nnumber = {n}\naddresses = ["10.77.0.{11 + n}"]\n' for n in range(count)
    )
    return farm_text.with_lost(f'[farm]\nname = "test"\n{settings}\n{members}', lost)


def report(config, silent, for_s=60, voters=None):
    base = farms.report(farms.view())
    peers = tuple(
        PeerReport(
            member.id,
            MemberState.FAILED if member.name in silent else MemberState.UP,
            base.at_ns - for_s * 10**9,
            *(None, 0, 0, (farms.FILE,)),
        )
        for member in config.members
    )
    voter_set = VoterSet(base.view.ballot, (voters or config.voters,))
    return replace(base, peers=peers, voters=replace(base.voters, voter_set=voter_set))


@pytest.mark.parametrize(
    ("count", "silent", "gone", "lost"),
    [
        (3, ["node3"], ["node3"], []),
        (4, ["node3"], ["node3"], ["node3"]),
        (4, ["node3"], [], []),
        (5, ["node2", "node3"], ["node3"], ["node3"]),
        (5, ["node2", "node3"], ["node2", "node3"], ["node2", "node3"]),
    ],
)
def test_a_member_that_is_gone_is_lost_while_three_other_voters_run(count, silent, gone, lost):
    config = farms.parse(farm_toml(count))
    assert sorted(lost_members(config, report(config, silent), gone)) == lost


def test_three_named_voters_are_never_made_two():
    config = farms.parse(farm_toml(5, settings='voters = ["node1", "node2", "node3"]'))
    assert lost_members(config, report(config, ["node3"]), ["node3"]) == set()


def test_a_member_with_a_replica_waits_for_its_mirror():
    config = farms.parse(farm_toml(4))
    config = replace(config, modules=(SimpleNamespace(pair=SimpleNamespace(nodes=("node1", "node3"))),))
    assert lost_members(config, report(config, ["node3"]), ["node3"]) == set()


def test_nothing_changes_while_the_last_change_of_voters_is_not_in_force():
    config = farms.parse(farm_toml(4))
    assert lost_members(config, report(config, ["node3"], voters=frozenset(farms.NODES)), ["node3"]) == set()


def test_a_lost_member_counts_again_when_it_has_been_back_for_a_while():
    config = farms.parse(farm_toml(4, ["node3"]))
    assert config.voters == {0, 1, 3}
    assert lost_members(config, report(config, ["node3"]), []) == {"node3"}
    assert lost_members(config, report(config, [], for_s=2), []) == {"node3"}
    assert lost_members(config, report(config, []), []) == set()
    assert farm_text.with_lost(farm_toml(4, ["node3"]), ()) == farm_toml(4)


def test_in_a_large_cluster_the_next_member_gets_the_vote():
    assert farms.parse(farm_toml(9, ["node2"])).voters == {0, 2, 3, 4, 5, 6, 7}


@pytest.mark.parametrize(("voters", "severity"), [({0, 1, 2, 3}, "error"), ({0, 1, 3}, "warning")])
def test_a_lost_member_is_a_problem_until_its_vote_is_not_needed(voters, severity):
    config = farms.parse(farm_toml(4, ["node3"]))
    seen = report(config, ["node3"], voters=frozenset(voters))
    status = farm_status(config, seen, seen.at_ns, LocalFacts(()))
    assert [problem["severity"] for problem in status["problems"] if problem["code"] == "node-failed"] == [severity]
    assert [member.get("lost", False) for member in status["members"]] == [False, False, severity == "warning", False]


def test_a_rollback_changes_nobody_s_mark():
    assert farm_text.with_servers_of(farm_toml(4, ["node2"]), farm_toml(4, ["node3"])) == farm_toml(4, ["node3"])


def test_a_file_without_a_voter_is_refused():
    with pytest.raises(ConfigError, match="all voters are lost"):
        farms.parse(farm_toml(2, ["node1", "node2"]))
