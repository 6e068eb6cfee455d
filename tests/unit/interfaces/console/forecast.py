# SPDX-License-Identifier: Apache-2.0
"""farmd's own prediction for a status that a test has written by hand."""

from dataclasses import replace

from farmd.config.farm.values import Member, Profile
from farmd.daemon.policy.prediction import Prediction, if_each_fails
from farmd.model.cluster.nodes import SILENT, MemberState, Role
from farmd.model.cluster.view import NO_BALLOT, VoterSet, weights_table
from farmd.model.network.rules import Group
from tests.unit import farms
from tests.unit.fake_farmd import FakeFarmd


class ForecastingFarmd(FakeFarmd):
    async def status(self):
        status = await super().status()
        return status | {"if_fails": _if_fails(status)} if status["members"] else status


def _if_fails(status):
    members = dict(enumerate(status["members"]))

    def those(condition):
        return frozenset(node for node, one in members.items() if condition(one))

    def weights(group):
        shares = ((node, share) for node, one in members.items() for share in one["groups"])
        return weights_table({node: 1 for node, share in shares if share["group"] == group and share["buckets"]})

    heard = those(lambda one: one["state"] not in SILENT)
    config = replace(
        farms.config(profile=Profile(status["profile"])),
        members=tuple(Member(node, one["name"], Role(one["role"]), (), 100) for node, one in members.items()),
        voters=those(lambda one: one["voter"]),
        groups=tuple(Group(index, name) for index, name in enumerate(status["groups"])),
        tiebreaker=next((one["store"] for one in status.get("third_vote", ())), ""),
    )
    view = replace(
        farms.view(),
        members=heard,
        drained=those(lambda one: one["state"] in (MemberState.DRAINING, MemberState.DRAINED)),
        weights=tuple(map(weights, status["groups"])),
    )
    return if_each_fails(config, VoterSet(NO_BALLOT, (config.voters,)), heard, Prediction(config, view))
