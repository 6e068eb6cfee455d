# SPDX-License-Identifier: Apache-2.0
"""Which of two nodes runs a module of mode `mirror`: what the machine does in each situation, and what it must not."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from farmd.daemon.runtime import process
from farmd.modules.machine import ModuleState, Readiness, WaitReason
from farmd.modules.takeover.pair import (
    BOOT_PATIENCE_S,
    FENCED_S,
    OTHER_PATIENCE_S,
    RETRY_S,
    RETURN_S,
    SILENT_PATIENCE_S,
    UNFENCED_S,
    AllowApplication,
    AskForHandover,
    DirectMirror,
    MirrorVerb,
    PairSeen,
    PairState,
    ReplicaRole,
    ReplicaSeen,
    ReportPair,
    TakeoverMachine,
)

FOLLOWS = ReplicaSeen(ReplicaRole.SECONDARY, in_sync=True, connected=True, peer_serves=True)
SERVES = ReplicaSeen(ReplicaRole.PRIMARY, in_sync=True, connected=True, served_last=True)
IDLE = ReplicaSeen(ReplicaRole.IDLE)
START = PairSeen(FOLLOWS, in_view=True, peer_in_view=True, wanted=True, runs=False)


@dataclass
class Node:
    """One machine and what it sees; orders to the mirror are answered by the test."""

    machine: TakeoverMachine = field(default_factory=lambda: TakeoverMachine("node2"))
    seen: PairSeen = START
    now_s: float = 100.0

    def does(self) -> PairState:
        return self.machine.state

    def poll(self, replica: ReplicaSeen | None = None, **changes: Any) -> list[MirrorVerb | bool]:
        """What is due now: orders to the mirror, and whether the application may run."""
        self.seen = replace(self.seen, **changes, replica=replica or self.seen.replica)
        commands = self.machine.poll(self.now_s, self.seen)
        return [
            each.verb if isinstance(each, DirectMirror) else each.allowed
            for each in commands
            if not isinstance(each, ReportPair | AskForHandover)
        ]

    def after(self, seconds: float, replica: ReplicaSeen | None = None, **changes: Any) -> list[MirrorVerb | bool]:
        self.now_s += seconds
        return self.poll(replica, **changes)


@pytest.fixture
def node() -> Node:
    return Node()


def test_a_replica_in_a_split_brain_is_no_standby() -> None:
    """Else people read that the primary brings it up to date, and wait for that for ever."""
    choose = WaitReason("split brain", "Give one up")
    node = Node()
    for _ in range(2):
        assert node.after(60, replace(IDLE, connected=True, peer_serves=True, is_split=True, wait_reason=choose)) == []
        assert (node.does(), node.machine.wait_reason) == (PairState.WAIT, choose)


def test_a_lost_primary_is_replaced_at_once(node: Node) -> None:
    assert node.poll() == []
    assert node.does() is PairState.SECOND

    assert node.poll(peer_in_view=False) == [MirrorVerb.PEER_GONE]
    assert node.machine.answered(node.now_s) == []
    assert node.poll(replace(IDLE, connected=False)) == [MirrorVerb.PROMOTE]
    assert node.does() is PairState.TAKING
    node.machine.answered(node.now_s)

    assert node.poll(replace(SERVES, connected=False, in_sync=False)) == [True]
    assert node.does() is PairState.ALONE


def test_a_primary_that_dies_while_this_node_joins_the_farm_is_replaced_at_once(node: Node) -> None:
    """Their replicas are connected a few seconds before this node is in a view."""
    assert node.poll(in_view=False, peer_in_view=False) == []
    assert node.machine.displayed_state(ModuleState.WAIT, Readiness.READY) == (ModuleState.SECOND, Readiness.TRANSIENT)

    assert node.poll(in_view=True) == [MirrorVerb.PEER_GONE]
    node.machine.answered(node.now_s)
    assert node.poll(replace(IDLE, connected=False)) == [MirrorVerb.PROMOTE]


def test_nothing_is_ordered_while_the_mirror_is_at_work(node: Node) -> None:
    node.poll()
    assert node.poll(peer_in_view=False) == [MirrorVerb.PEER_GONE]
    assert node.after(10.0) == []


def test_a_node_outside_of_the_farm_takes_nothing_over(node: Node) -> None:
    node.poll()
    assert node.poll(replace(IDLE, connected=False), in_view=False, peer_in_view=False) == []
    assert node.after(1000.0) == []
    assert "no majority" in node.machine.why


def test_after_a_start_the_other_node_has_time_to_appear(node: Node) -> None:
    assert node.poll(IDLE, peer_in_view=False) == []
    assert node.after(BOOT_PATIENCE_S - 0.1) == []
    assert node.after(0.2) == [MirrorVerb.PROMOTE]


def test_both_there_and_nobody_serves_the_last_primary_goes_first() -> None:
    last, other = Node(), Node()
    idle = replace(IDLE, connected=True)
    assert last.poll(replace(idle, served_last=True)) == other.poll(idle) == []
    assert last.after(1.0) == [MirrorVerb.PROMOTE]
    assert other.after(1.0) == []
    assert other.after(OTHER_PATIENCE_S) == [MirrorVerb.PROMOTE]


def test_a_primary_in_the_view_whose_replica_is_silent_is_asked_for_by_the_register_only_later(node: Node) -> None:
    node.poll()
    assert node.poll(IDLE) == []
    assert node.after(SILENT_PATIENCE_S - 0.1) == []
    assert node.after(0.2) == [MirrorVerb.PROMOTE]


def test_a_primary_whose_mirror_answers_late_keeps_its_application(node: Node) -> None:
    assert node.poll(SERVES, runs=True) == [True]
    assert (
        node.after(1.0, ReplicaSeen(ReplicaRole.SILENT, wait_reason=WaitReason("it did not answer within 1 s"))) == []
    )
    assert node.does() is PairState.PRIM
    assert node.after(1.0, IDLE) == [False], "it is not primary any more"


def test_a_secondary_whose_mirror_is_silent_is_not_ready(node: Node) -> None:
    for replica, readiness in ((FOLLOWS, "Ready"), (ReplicaSeen(ReplicaRole.SILENT), "Transient"), (FOLLOWS, "Ready")):
        node.poll(replica)
        assert node.machine.displayed_state(ModuleState.WAIT, Readiness.NOT_READY) == (ModuleState.SECOND, readiness)


def test_a_primary_whose_mirror_hangs_ends_its_application_before_the_other_node_takes_over() -> None:
    """Else it would answer from memory with old data, beside the new primary."""
    assert process._MISSES * (process._EVERY_S + process._ANSWER_S) < SILENT_PATIENCE_S
    node = Node()
    node.poll(SERVES, runs=True)
    assert node.after(1.0, ReplicaSeen(ReplicaRole.SILENT)) == []
    assert node.after(1.0, ReplicaSeen(ReplicaRole.SILENT, hangs=True), peer_in_view=False) == [], (
        "nobody else can serve it"
    )
    assert node.after(1.0, peer_in_view=True) == [False]
    assert node.does() is PairState.WAIT


def test_a_primary_that_left_the_view_while_its_replica_answers_is_asked_to_hand_over(node: Node) -> None:
    """Its membership engine hangs: it has no clients, and would keep the data."""
    node.poll()
    node.poll(peer_in_view=False)
    node.machine.answered(node.now_s)
    assert node.poll() == []
    assert node.after(FENCED_S - 0.1) == []
    asked = node.machine.poll(node.now_s + 0.2, node.seen)
    assert asked[-1] == AskForHandover()
    assert node.after(0.3) == [], "not each time it looks"

    handed = replace(node.seen, replica=SERVES)
    takeover = ReportPair("module.takes_over", "takes over", "node2 was primary, but did not serve it")
    assert [takeover in node.machine.poll(node.now_s, handed) for _ in range(2)] == [True, False], "it has a story"


def test_a_primary_without_farmd_is_asked_for_data_that_no_program_uses(node: Node) -> None:
    """Somebody stopped the application, then farmd: nobody there would ever start it again."""
    assert node.poll(peer_wanted=False) == []
    assert node.machine.poll(node.now_s + FENCED_S, node.seen)[-1] == AskForHandover(if_idle=True)


def test_without_a_tiebreaker_a_person_decides_about_a_silent_primary() -> None:
    """Else a cut cable makes both servers primary: each would take its own word for a person's order."""
    node = Node(TakeoverMachine("node2", only_person=WaitReason("node2 may serve")))
    node.poll()
    gone = replace(IDLE, connected=False)
    assert node.poll(gone, peer_in_view=False) == []
    assert node.after(60.0) == []
    assert (node.does(), node.machine.why) == (PairState.WAIT, "node2 may serve")
    assert node.poll(replace(IDLE, connected=True)) == [MirrorVerb.PROMOTE], "both are there, and nobody serves"


def test_a_refusal_is_told_once_and_tried_again(node: Node) -> None:
    node.poll(IDLE, peer_in_view=False)
    assert node.after(BOOT_PATIENCE_S) == [MirrorVerb.PROMOTE]

    assert [type(news) for news in node.machine.answered(node.now_s, WaitReason("this replica is stale"))] == [
        ReportPair
    ]
    assert node.machine.why == "this replica is stale"
    assert node.after(RETRY_S / 2) == []
    assert node.machine.why == "this replica is stale"
    assert node.after(RETRY_S) == [MirrorVerb.PROMOTE]
    assert node.machine.wait_reason == WaitReason("this replica is stale"), "also while it is tried again"
    assert node.machine.answered(node.now_s, WaitReason("this replica is stale")) == []


def test_what_only_a_person_can_decide_is_left_to_them() -> None:
    for wait_reason in ("this replica is half-synced", "split brain"):
        node = Node()
        node.poll(replace(IDLE, wait_reason=WaitReason(wait_reason, "Help it")), peer_in_view=False)
        assert node.after(1000.0) == []
        assert node.machine.wait_reason == WaitReason(wait_reason, "Help it")
    manual = Node(TakeoverMachine("node2", manual=WaitReason("its takeover is manual")))
    manual.poll()
    manual.poll(IDLE, peer_in_view=False)
    assert manual.after(1000.0) == []
    assert "manual" in manual.machine.why
    was_primary = replace(IDLE, served_last=True)
    assert manual.poll(was_primary, peer_in_view=False) == [MirrorVerb.PROMOTE], "it returns to where it was"


def test_an_application_without_its_files_is_killed(node: Node) -> None:
    assert node.poll(SERVES, runs=True) == [True]

    commands = node.machine.poll(node.now_s, replace(node.seen, replica=FOLLOWS))

    assert commands == [AllowApplication(False, at_once=True)]


def test_a_swap_stops_the_application_before_it_hands_over(node: Node) -> None:
    node.poll(SERVES, runs=True)
    node.machine.hand_over()

    assert node.poll() == [False]
    assert node.does() is PairState.HANDING
    assert node.poll(runs=False) == [MirrorVerb.SWAP]
    node.machine.answered(node.now_s)
    assert node.poll(replace(IDLE, connected=True, served_last=True)) == []
    assert node.poll(FOLLOWS) == []
    assert node.does() is PairState.SECOND


def test_a_node_that_serves_alone_without_the_data_should_let_the_other_one_serve(node: Node) -> None:
    node.poll()
    assert node.poll(IDLE, peer_in_view=False) == [MirrorVerb.PROMOTE]
    assert not node.machine.is_for_peer(node.seen)
    node.machine.answered(node.now_s, WaitReason("its register does not answer"))
    assert not node.machine.is_for_peer(node.seen)
    node.machine.answered(node.now_s, WaitReason("this replica is stale", "Start node2 instead"))
    assert node.machine.is_for_peer(node.seen)
    for other in (replace(node.seen, in_view=False), replace(node.seen, peer_in_view=True)):
        assert not node.machine.is_for_peer(other)


def test_a_swap_that_is_refused_leaves_the_module_here(node: Node) -> None:
    node.poll(SERVES)
    node.machine.hand_over()
    assert node.poll() == [MirrorVerb.SWAP]
    node.machine.answered(node.now_s, WaitReason("no"))

    assert node.poll() == [True]


def test_a_swap_whose_other_node_dies_is_given_up(node: Node) -> None:
    node.poll(SERVES, runs=True)
    node.machine.hand_over()
    assert node.poll() == [False]
    assert node.poll(replace(SERVES, in_sync=False, connected=False), runs=False) == [True]


def test_a_module_that_is_stopped_here_goes_to_the_other_node(node: Node) -> None:
    node.poll(SERVES, runs=True)
    assert node.poll(wanted=False, runs=False) == [MirrorVerb.SWAP]


def test_a_primary_that_shall_not_run_stays_until_the_other_node_has_everything(node: Node) -> None:
    """Else that one is refused for ever, as it lacks something, and nobody serves."""
    node.poll(SERVES, runs=True)
    alone = replace(SERVES, in_sync=False, connected=False)
    assert node.poll(alone, wanted=False, peer_in_view=False) == [False]
    assert node.after(1000.0, runs=False) == []
    assert node.after(1.0, replace(SERVES, in_sync=False), peer_in_view=True) == []
    assert node.after(1.0, SERVES) == [MirrorVerb.SWAP]


def test_a_node_that_shall_not_run_it_lends_its_data(node: Node) -> None:
    """It was restarted meanwhile, so it is not primary any more."""
    idle = replace(IDLE, connected=True)
    assert node.poll(idle, wanted=False) == []
    assert node.after(OTHER_PATIENCE_S + 1) == [], "the other node may serve without it"
    assert node.after(SILENT_PATIENCE_S) == [MirrorVerb.PROMOTE]
    for changes in ({"peer_wanted": False}, {"peer_in_view": False}):
        node = Node()
        node.poll(idle, wanted=False, **changes)
        assert node.after(1000.0) == []


def test_a_module_that_is_stopped_on_both_nodes_rests() -> None:
    assert Node().poll(SERVES, wanted=False, peer_wanted=False) == [MirrorVerb.DEMOTE]
    node = Node()
    assert node.poll(SERVES, wanted=False) == [MirrorVerb.SWAP]
    node.machine.answered(node.now_s)
    node.poll(FOLLOWS)
    assert node.poll(SERVES) == [MirrorVerb.DEMOTE], "the other node has given it back"


def test_the_default_primary_gets_the_module_back_once() -> None:
    node = Node(TakeoverMachine("node2", peer_is_default=True))
    assert node.poll(SERVES) == [True]
    assert node.after(RETURN_S - 0.1) == [True]
    assert node.after(0.2) == [MirrorVerb.SWAP]
    node.machine.answered(node.now_s)

    # It does not want it now. The replicas are out of sync for a moment after each swap.
    node.poll(FOLLOWS)
    assert node.poll(replace(SERVES, in_sync=False)) == [True]
    assert node.poll(SERVES) == [True]
    assert node.after(10 * RETURN_S) == [True]

    # It fails, and comes back.
    node.poll(SERVES, peer_in_view=False)
    node.machine.answered(node.now_s)
    node.poll(replace(SERVES, in_sync=False, connected=False))
    node.poll(SERVES, peer_in_view=True)
    assert node.after(RETURN_S) == [MirrorVerb.SWAP]


def test_an_ordered_swap_does_not_wait_until_the_default_primary_is_due() -> None:
    node = Node(TakeoverMachine("node2", peer_is_default=True))
    node.poll(SERVES)
    node.machine.hand_over()
    assert node.after(1) == [MirrorVerb.SWAP]


def test_a_default_primary_that_gives_the_module_up_does_not_get_it_again() -> None:
    node = Node(TakeoverMachine("node2", peer_is_default=True))
    node.poll(SERVES)
    assert node.after(RETURN_S) == [MirrorVerb.SWAP]
    node.machine.answered(node.now_s)
    node.poll(FOLLOWS)
    node.poll(replace(IDLE, connected=True))
    assert node.after(OTHER_PATIENCE_S) == [MirrorVerb.PROMOTE]
    node.machine.answered(node.now_s)
    assert node.poll(SERVES) == [True]
    assert node.after(10 * RETURN_S) == [True]


def test_a_module_does_not_go_where_it_is_stopped() -> None:
    for machine in (TakeoverMachine("node2", peer_is_default=True), TakeoverMachine("node2")):
        node = Node(machine)
        assert node.poll(SERVES, peer_wanted=False, drained=True) == [True]
        assert node.after(10 * RETURN_S) == [True]


def test_a_full_disk_sends_the_module_to_a_node_that_has_room_and_does_not_take_it_back(node: Node) -> None:
    assert node.poll(replace(SERVES, is_full=True, peer_is_full=True), runs=True) == [True]
    assert node.poll(replace(SERVES, is_full=True, in_sync=False)) == [True]
    assert node.poll(replace(SERVES, is_full=True)) == [False]
    assert node.poll(runs=False) == [MirrorVerb.SWAP]

    other = Node(TakeoverMachine("node1", peer_is_default=True))
    assert other.poll(replace(SERVES, peer_is_full=True)) == [True]
    assert other.after(10 * RETURN_S) == [True]
    assert other.poll(SERVES) == [MirrorVerb.SWAP]


def test_a_node_that_is_cut_off_hands_over_only_to_a_standby_that_has_everything(node: Node) -> None:
    assert node.poll(replace(SERVES, in_sync=False), runs=True, is_cut_off=True) == [True]
    assert node.poll(SERVES, peer_wanted=False) == [True]
    assert node.poll(peer_wanted=True) == [False]
    assert node.poll(runs=False) == [MirrorVerb.SWAP]


def test_a_drained_node_gives_the_module_away_if_the_other_one_can_take_it(node: Node) -> None:
    assert node.poll(SERVES, runs=True, drained=True, peer_drained=True) == [True]
    assert node.poll(peer_drained=False, peer_in_view=False) == [MirrorVerb.PEER_GONE]
    node.machine.answered(node.now_s)
    assert node.poll(replace(SERVES, in_sync=False, connected=False)) == [True]
    assert node.poll(SERVES, peer_in_view=True) == [False]


def test_a_primary_without_a_lease_keeps_its_application(node: Node) -> None:
    assert node.poll(SERVES, in_view=False, runs=True) == [True]
    assert node.does() is PairState.FENCED


def test_behind_a_balancer_the_application_ends_without_a_lease() -> None:
    """No filter keeps its clients out, and the other node may serve soon."""
    node = Node(TakeoverMachine("node2", is_fenced=False))
    assert node.poll(SERVES, in_view=False, runs=True) == [True], "a view may be starting just now"
    assert node.after(0.1, in_view=True) == [True]
    assert node.after(UNFENCED_S, in_view=False) == [True]
    assert node.after(UNFENCED_S) == [False]
    assert node.after(1, runs=False) == [False]
    assert node.after(1, in_view=True) == [True]


@pytest.mark.parametrize("in_sync", [False, True])
def test_a_primary_between_two_views_says_prim_only_if_the_other_replica_is_in_sync(node: Node, in_sync: bool) -> None:
    """People and scripts wait for PRIM before they switch this server off."""
    node.poll(replace(SERVES, in_sync=in_sync), in_view=False)
    state, _ = node.machine.displayed_state(ModuleState.PRIM, Readiness.READY)
    assert state is (ModuleState.PRIM if in_sync else ModuleState.ALONE)


def test_people_see_safekits_states(node: Node) -> None:
    node.poll()
    assert node.machine.displayed_state(ModuleState.WAIT, Readiness.NOT_READY) == (ModuleState.SECOND, Readiness.READY)
    node.poll(replace(FOLLOWS, role=ReplicaRole.TARGET, in_sync=False))
    assert node.machine.displayed_state(ModuleState.WAIT, Readiness.NOT_READY) == (
        ModuleState.SECOND,
        Readiness.TRANSIENT,
    )
    node.poll(replace(SERVES, in_sync=False))
    assert node.machine.displayed_state(ModuleState.PRIM, Readiness.READY) == (ModuleState.ALONE, Readiness.READY)
    assert node.machine.displayed_state(ModuleState.STOP, Readiness.NOT_READY) == (
        ModuleState.STOP,
        Readiness.NOT_READY,
    )


def test_a_drain_waits_while_the_arbiter_would_not_promote_the_other_node() -> None:
    node, lacking = Node(), replace(SERVES, peer_cannot_serve=True)
    assert node.poll(lacking, runs=True, drained=True) == [True]
    assert node.poll(SERVES) == [False]
    assert node.poll(runs=False) == [MirrorVerb.SWAP]

    node.machine.answered(node.now_s, WaitReason("the arbiter has failed again"))
    assert node.poll(lacking) == [True]
    assert node.after(RETRY_S, SERVES, runs=True) == [False]


def test_a_standby_that_is_cut_off_from_the_primary_does_not_claim_that_nobody_serves(node: Node) -> None:
    assert (node.poll(), node.poll(IDLE)) == ([], [])
    assert node.machine.wait_reason.why == "node2 may serve it, or may have newer data"


def test_a_switchover_from_the_default_primary_stays_until_that_node_was_absent() -> None:
    node = Node(TakeoverMachine("node2", peer_is_default=True))
    node.poll(FOLLOWS)
    assert node.poll(SERVES) == [True]
    assert node.after(10 * RETURN_S) == [True]

    assert node.after(1, peer_drained=True) == [True]
    assert node.after(1, peer_drained=False) == [MirrorVerb.SWAP]


def test_the_default_primary_gets_the_module_back_after_its_mirror_alone_has_failed() -> None:
    node = Node(TakeoverMachine("node2", peer_is_default=True))
    node.poll(SERVES)
    assert node.after(RETURN_S) == [MirrorVerb.SWAP]
    node.machine.answered(node.now_s)
    node.poll(FOLLOWS)

    node.poll(replace(IDLE, connected=False))
    assert node.after(SILENT_PATIENCE_S) == [MirrorVerb.PROMOTE]
    node.machine.answered(node.now_s)

    assert node.poll(SERVES) == [True]
    assert node.after(RETURN_S) == [MirrorVerb.SWAP]
