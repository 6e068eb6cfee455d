# SPDX-License-Identifier: Apache-2.0
"""Stories: which events begin one, and the sentence that they lead to."""

from __future__ import annotations

from dataclasses import replace
from typing import cast

import pytest

from farmd.base.findings.catalogue.roles import PEER_HALF_SYNCED, PEER_IS_PRIMARY, REPLICA_HALF_SYNCED, REPLICA_STALE
from farmd.base.findings.finding import event_of
from farmd.base.phrases import listed
from farmd.daemon.reports.stories import without_duplicate_accounts
from farmd.model.answers import EventData
from farmd.model.storydata import StoryData
from farmd.status.stories.book import QUIET_MS, Draft, StoryBook
from farmd.status.stories.moments import Moment, moments_of, span, utc_ms
from farmd.status.stories.sentence import compose
from farmd.status.stories.timeline import silence, timeline
from tests.unit.status.stories.events import KILLED, NAMES, NODES, event, hear

SECOND_MS = 1_000_000


def test_a_failover_right_after_a_swap_has_its_own_story() -> None:
    events = [
        event(1, 100, "module.swap_requested", module="web", by="root"),
        event(2, 200, "module.share", module="web", serves=False),
        event(3, 2000, "module.takes_over", module="web", cause="node2 is gone"),
        event(4, 2500, "module.state", module="web"),
        event(5, 2500, "module.share", module="web", serves=True),
    ]
    book, moments = hear("node1", events)

    assert [compose(draft, moments).text for draft in book.due(moments[-1].at_ms + QUIET_MS)] == [
        "web on node1 was handed over to its other node, because root ordered it.",
        f"web moved to node1, because node2 is gone. Clients waited {span(500)}.",
    ]


def test_a_dead_application_has_one_story_that_begins_with_its_cause() -> None:
    book, moments = hear("node1", KILLED)
    assert list(book.due(moments[-1].at_ms + QUIET_MS - 1)) == []
    (draft,) = book.due(moments[-1].at_ms + QUIET_MS)

    story = compose(draft, moments)

    assert draft.ident == "node1-7"
    assert story.text == (
        "web on node1 was restarted, because nginx was killed by SIGKILL. node2 and node3 served its clients after "
        "19 ms. It was healthy again after 0.51 s."
    )
    assert (story.waited_ms, story.needs_help) == (19, False)


def test_the_story_of_a_lost_node_outlasts_its_removal() -> None:
    failed = [event(7, 100, "member.failed", "node3 failed", member=2)]
    book, _ = hear("node1", failed)
    moments = moments_of("node1", failed, replace(NAMES, nodes={0: "node1", 1: "node2"}))

    assert compose(book.drafts[0], moments).text == "node3 fell silent."


def test_a_restart_knows_more_than_the_first_failed_check() -> None:
    check = event(6, 99, "module.share", module="web", cause="nginx is deactivating", serves=False)
    book, moments = hear("node1", [check, *KILLED])

    assert compose(book.drafts[0], moments).cause == "nginx was killed by SIGKILL"


def test_a_story_is_not_over_while_the_application_takes_long_to_start() -> None:
    late = [event(one["id"], 9_000, one["type"], **one["data"]) for one in KILLED[3:]]
    book, moments = hear("node1", KILLED[:3])
    assert not list(book.due(moments[0].at_ms + QUIET_MS + 1_000))
    for one, moment in zip(late, moments_of("node1", late, NAMES), strict=True):
        book.hear(one["id"], moment)
    assert [draft.is_over for draft in book.due(moments[0].at_ms + 9_000 + QUIET_MS)] == [True]


def test_a_first_failed_check_and_the_restart_seconds_later_are_one_story() -> None:
    """Else one of them says for ever that the application is not well yet."""
    silent = {"module": "web", "cause": "it gave no answer within 5 s"}
    book, _ = hear("node1", [event(7, 0, "module.share", **silent, serves=False)])
    assert [draft.is_over for draft in book.due(utc_ms(event(0, 9_000, "")["at"]))] == [False]
    later = [
        event(8, 12_000, "module.restart", **silent),
        event(9, 14_000, "module.state", module="web"),
        event(10, 14_100, "module.share", module="web", cause="the application is healthy", serves=True),
    ]
    for one, moment in zip(later, moments_of("node1", later, NAMES), strict=True):
        book.hear(one["id"], moment)
    assert [draft.ident for draft in book.due(utc_ms(event(0, 19_000, "")["at"]))] == ["node1-7"]
    assert not book.drafts


def test_that_an_application_is_well_is_no_cause() -> None:
    """It was back for a moment, and fell again."""
    well = event(6, 99, "module.share", module="web", cause="the application is healthy", serves=True)
    _, moments = hear("node1", [well, *KILLED])
    draft = Draft("node1-6", "web", ("node1",), moments[0].at_ms, moments[0].at_ms, ordered=False)

    assert compose(draft, moments).cause == "nginx was killed by SIGKILL"


def test_what_a_person_wanted_is_no_failure() -> None:
    book, moments = hear(
        "node1",
        [
            event(1, 0, "module.stop_requested", module="web"),
            event(2, 1, "module.share", module="web", cause="the module is UP (Transient)", serves=False),
            event(3, 9, "service.lost", rule="web.80-tcp"),
        ],
    )
    (draft,) = book.drafts

    assert draft.ordered
    assert compose(draft, moments).text == "web on node1 was stopped, because somebody ordered it."


def test_a_database_that_writes_for_long_before_it_is_handed_over_has_one_story() -> None:
    """It tells its clients how long they waited, not that something failed."""
    book, _ = hear("node1", [event(1, 0, "module.swap_requested", module="web", by="ops")])
    assert [draft.is_over for draft in book.due(utc_ms(event(0, 9_000, "")["at"]))] == [False]
    leaves = event(2, 9_500, "module.share", module="web", cause="the module is PRIM (Transient)", serves=False)
    ends = [leaves, event(3, 12_500, "module.state", module="web")]
    moments = moments_of("node1", [event(1, 0, "module.swap_requested", module="web", by="ops"), *ends], NAMES)
    for number, moment in enumerate(moments[1:], start=2):
        book.hear(number, moment)
    (draft,) = book.due(moments[-1].at_ms + QUIET_MS)
    assert draft.is_over

    moments += moments_of("node2", [event(7, 14_700, "module.share", module="web", serves=True)], NAMES)
    story = compose(draft, moments)
    text = "web on node1 was handed over to its other node, because ops ordered it. Clients waited 5.2 s."
    assert (story.text, story.waited_ms) == (text, 5200)


def test_a_lease_that_is_back_at_once_has_no_story() -> None:
    blink = [event(1, 0, "lease.lost"), event(2, 9, "lease.regained")]

    assert not hear("node1", blink)[0].drafts
    assert hear("node1", [blink[0], event(2, 3000, "lease.regained")])[0].drafts


def test_an_engine_that_ended_on_command_has_not_crashed() -> None:
    command = [event(2, 2000, "engine.ordered", "somebody ordered it"), event(3, 2500, "engine.started")]

    book, moments = hear("node1", command)
    assert compose(book.drafts[0], moments).text == "node1: somebody ordered it."
    book, moments = hear("node1", [event(1, 0, "lease.lost"), *command])
    said = "node1 heard no majority of the voters, so it served nobody. Then somebody ordered it."
    assert compose(book.drafts[0], moments).text == said


def lost(*numbers: int, cut: int = 0, drained: bool = False) -> list[EventData]:
    left = [number for number in NODES if number not in numbers]
    phases = {"detect_ns": 412 * SECOND_MS, "agree_ns": 60 * SECOND_MS, "program_ns": 8 * SECOND_MS}
    return [
        event(1, 1000, "view.started", members=left),
        *(event(2 + n, 1001, "member.failed", f"{NODES[n]} failed", member=n, connections=cut) for n in numbers),
        event(9, 1010, "failover.done", "takeover done", drained=drained, **phases),
        event(10, 1020, "clients.answered", clients=3),
    ]


def test_a_node_that_was_cut_off_tells_of_no_outage_that_it_could_not_see() -> None:
    book, moments = hear("node2", lost(0, cut=0))
    (draft,) = book.drafts
    moments += moments_of("node1", [event(5, 900, "lease.lost")], NAMES)

    assert compose(draft, moments, ["shop"]).needs_help
    assert "shop" not in compose(replace(draft, ident="node1-5"), moments, ["shop"]).text


@pytest.mark.parametrize(
    ("confession", "why"),
    [
        ([], "node1 fell silent"),
        (
            [event(5, 9000, "engine.started"), event(6, 9030, "engine.stalled")],
            "farmd and its engine were ended on node1",
        ),
        ([event(5, 1500, "engine.stalled")], "node1 was frozen for a while"),
        ([event(5, 900, "lease.lost")], "node1 ran on, but lost contact with the others"),
        ([event(5, 1500, "server.started"), event(6, 1900, "engine.started")], "node1 lost power or was rebooted"),
        ([event(5, 1500, "server.young"), event(6, 1900, "engine.started")], "node1 lost power or was rebooted"),
    ],
)
def test_a_lost_nodes_story_says_what_the_node_itself_tells_later(confession: list[EventData], why: str) -> None:
    book, moments = hear("node2", lost(0, cut=121))
    (draft,) = book.drafts
    moments += moments_of("node1", confession, NAMES)

    assert (fallen := silence(draft, moments)) is not None
    assert moments[0].at_ms - fallen.at_ms == 470
    story = compose(draft, moments)

    assert story.text == (
        f"{why}, so node2 took its clients over after 0.48 s. About 121 connections had to be reopened. "
        "3 new clients waited up to 0.48 s."
    )
    assert [ms for ms, _ in story.budget] == [412, 60, 8]


def test_a_drained_node_is_not_said_to_have_taken_clients_over() -> None:
    book, moments = hear("node2", lost(0, drained=True))

    assert "so other nodes took its clients over" in compose(book.drafts[0], moments).text


def test_a_lost_node_that_hears_no_other_one_does_not_say_whether_it_had_clients() -> None:
    moments = moments_of("node1", [*lost(0, cut=35)[:2], event(5, 1500, "engine.stalled")], NAMES)
    draft = Draft("node1-2", "", ("node1",), 1001, 1001, ordered=False)

    assert compose(draft, moments).text == "node1 was frozen for a while."


def dead(at_ms: int, *rules: str) -> list[EventData]:
    return [event(1, at_ms, "service.lost", "nothing listens", rule=rule) for rule in rules]


def test_a_dead_application_that_is_no_module_says_what_it_served_and_who_served_its_clients() -> None:
    given = event(2, 11, "share.given", member=1, group="default", to=[0, 2])
    back = [event(3, 19_000, "service.back", rule=rule, gone_ms=19_000) for rule in ("www", "www6")]
    answered = event(1, 0, "clients.answered", "answered 1 client", clients=1)
    lost = dead(0, "www")
    book, moments = hear("node2", [*lost, answered, given, *dead(900, "www6"), back[0]])
    (draft,) = book.drafts
    moments.sort(key=lambda one: one.kind)  # Two events of one millisecond may come in any order.

    what = "nothing on node2 listened on www and www6. node1 and node3 served its clients after 11 ms. "
    story = compose(draft, sorted(moments, key=lambda one: one.at_ms))
    assert (story.text, story.needs_help) == (f"{what}It is not healthy yet: see `farmctl status`.", True)
    story = compose(draft, [*sorted(moments, key=lambda one: one.at_ms), *moments_of("node2", back[1:], NAMES)])
    assert (story.text, story.waited_ms) == (f"{what}It was healthy again after 19 s.", 11)


def test_a_story_stops_asking_for_help_when_its_rule_is_deleted() -> None:
    book, _ = hear("node2", dead(0, "www"))
    story = compose(book.drafts[0], moments_of("node2", dead(0, "www"), replace(NAMES, groups={})))
    assert story.text == "nothing on node2 listened on www. The configuration no longer has www."
    assert not story.needs_help


def test_an_application_that_died_on_all_nodes_was_served_by_none_of_them() -> None:
    """Each gave its clients to those that had not missed it yet."""
    given = event(2, 11, "share.given", member=1, group="default", to=[0, 2])
    taken = event(3, 40, "share.taken", member=1, group="default")
    back = event(4, 900, "service.back", rule="www")
    for events, is_served in (([given, back, taken], True), ([given, taken, back], False)):
        book, moments = hear("node2", [*dead(0, "www"), *events])
        assert ("served its clients" in compose(book.drafts[0], moments).text) is is_served


def test_a_database_that_leaves_a_full_disk_says_so() -> None:
    full = "its node's disk has no room left"
    leaves = event(1, 0, "module.hands_over", f"db goes to node1: {full}", module="db", cause=full)
    book, moments = hear("node2", [leaves, event(2, 90, "module.share", "gives", module="db", serves=False, cause="x")])
    assert compose(book.drafts[0], moments).text == (f"db on node2 was handed over to its other node, because {full}.")


def test_a_database_that_systemd_stops_with_its_server_has_not_failed() -> None:
    """farmd may see that it has ended before it hears of the drain."""
    ended = "postgresql@15-main is inactive"
    shutdown = [
        event(1, 0, "module.restart", module="web", cause=ended),
        event(2, 1, "module.share", module="web", cause=ended, serves=False),
        event(3, 50, "member.drained", member=0),
        event(4, 60, "module.hands_over", module="web", cause="its node is drained"),
    ]
    book, moments = hear("node1", shutdown)
    moments += moments_of("node1", [event(5, 9000, "server.started")], NAMES)
    text = "web on node1 was handed over to its other node, because node1 was rebooted."
    assert compose(book.drafts[0], moments).text == text


def test_a_module_that_starts_has_no_story_because_nobody_listens_yet() -> None:
    silent = [event(1, 0, "service.silent", "nothing on node2 listens on tcp port 80", rule="web.80-tcp")]
    assert not hear("node2", silent)[0].drafts
    assert hear("node2", [*silent, *KILLED])[0].drafts


def test_the_story_of_a_dead_service_is_over_when_it_is_back() -> None:
    lost = event(1, 0, "service.lost", "nothing listens on 10.77.0.100:80/tcp any more", rule="web")
    book, moments = hear("node2", [lost])
    began_ms = moments[0].at_ms
    assert [draft.is_over for draft in book.due(began_ms + 9_000)] == [False]
    assert not list(book.due(began_ms + 40_000))
    for moment in moments_of("node2", [event(2, 40_000, "service.back", "somebody listens", rule="web")], NAMES):
        book.hear(2, moment)
    assert [draft.is_over for draft in book.due(began_ms + 45_000)] == [True]


def test_a_farmd_that_was_restarted_meanwhile_says_how_long_a_service_was_gone() -> None:
    lost = event(1, 0, "service.lost", "nothing listens on 10.77.0.100:80/tcp any more", rule="web")
    book, moments = hear("node2", [lost, event(2, 1, "service.back", "somebody listens", rule="web", gone_ms=5020)])
    assert compose(book.drafts[0], moments).text.endswith("It was healthy again after 5 s.")


def test_only_the_first_node_that_is_left_tells_of_a_lost_one() -> None:
    assert not hear("node3", lost(0))[0].drafts
    assert hear("node3", lost(0, 1))[0].drafts[0].nodes == ("node1", "node2")


def test_a_module_that_waits_for_another_one_says_what_happened_to_that() -> None:
    _, moments = hear(
        "node1",
        [
            event(1, 0, "module.restart", module="db", cause="no process db runs"),
            event(1, 3, "module.gave_up", module="db", cause="the disk is full"),
            event(2, 5, "module.wait", module="web", cause="module db is STOP (NotReady)"),
        ],
    )
    draft = Draft("node1-2", "web", ("node1",), moments[2].at_ms, moments[2].at_ms, ordered=False)
    assert compose(replace(draft, module="db", began_ms=moments[0].at_ms), moments).cause == "the disk is full"

    assert compose(draft, moments).text == (
        "web on node1 was stopped and waits, because module db is STOP (NotReady) (the disk is full). "
        "It starts by itself when that is fixed."
    )


def test_a_guest_that_is_saved_for_long_has_one_story_of_its_move() -> None:
    events = [
        event(1, 0, "module.hands_over", module="win", cause="node1 is drained"),
        event(2, 6_000, "module.state", module="win"),
        event(3, 6_000, "module.share", module="win", cause="its application is not running", serves=False),
        event(4, 6_200, "module.standby", module="win"),
    ]
    book, moments = hear("node1", events[:1])
    assert list(book.due(moments[0].at_ms + 5_000)) == []
    moments = moments_of("node1", events, NAMES)
    for number, moment in enumerate(moments[1:], start=2):
        book.hear(number, moment)

    (draft,) = book.due(moments[-1].at_ms + QUIET_MS)

    assert compose(draft, moments).text == "win on node1 was handed over to its other node, because node1 is drained."


def test_clients_of_a_guest_without_a_check_may_wait_longer_than_farmd_sees() -> None:
    taken = [
        event(12, 1030, "module.takes_over", module="win", cause="node1 is gone"),
        event(14, 1400, "module.share", module="win", serves=True, unchecked=True),
    ]
    book, moments = hear("node2", [*lost(0), *taken])
    (draft,) = (draft for draft in book.drafts if draft.module)

    assert "Clients waited at least" in compose(draft, moments).text


def test_a_takeover_says_why_and_how_long_clients_waited() -> None:
    taken = [
        event(12, 1030, "module.takes_over", module="shopdb", cause="node1 is gone"),
        event(13, 1300, "module.state", module="shopdb"),
        event(14, 1400, "module.share", module="shopdb", serves=True),
    ]
    book, moments = hear("node2", [*lost(0), *taken])
    (draft,) = (one for one in book.drafts if one.module)
    moments += moments_of("node1", [event(5, 9000, "server.started")], NAMES)
    assert silence(draft, moments) is not None

    story = compose(draft, moments)
    assert story.text == "shopdb moved to node2, because node1 lost power or was rebooted. Clients waited 0.87 s."
    assert story.budget == (
        (500, "Make sure that nobody else runs it"),
        (270, "Start it"),
        (100, "Check that it is healthy"),
    )

    wanted = [event(1, 1000, "module.stop_requested", module="shopdb", by="ops")]
    _, moments = hear("node2", taken)
    story = compose(replace(draft, began_ms=moments[0].at_ms), [*moments_of("node1", wanted, NAMES), *moments])
    assert (story.cause, story.is_commanded) == ("ops ordered it", True)

    broken = [event(1, 1000, "module.gave_up", module="shopdb", cause="the disk is full")]
    story = compose(replace(draft, began_ms=moments[0].at_ms), [*moments_of("node1", broken, NAMES), *moments])
    assert story.cause == "node1 gave it up: the disk is full"


def test_the_story_of_a_takeover_waits_for_a_slow_start_and_a_slow_check() -> None:
    taken = [
        event(12, 1030, "module.takes_over", module="shopdb", cause="nobody serves it"),
        event(13, 15_000, "module.state", module="shopdb", runs=True),
        event(14, 30_000, "module.share", module="shopdb", serves=True),
    ]
    refused = event(13, 1100, "module.refused", module="shopdb")
    for events, is_over in ((taken[:1], False), (taken[:2], False), (taken, True), ([taken[0], refused], True)):
        book, moments = hear("node2", events)
        list(book.due(moments[-1].at_ms + QUIET_MS))
        assert (not book.drafts) is is_over


def test_clients_wait_also_while_a_node_hesitates_to_take_over() -> None:
    taken = [
        event(12, 11_030, "module.takes_over", module="shopdb", cause="node1 is gone"),
        event(14, 13_010, "module.share", module="shopdb", serves=True),
    ]
    book, moments = hear("node2", [*lost(0), *taken])
    draft = next(one for one in book.drafts if one.module)
    assert silence(draft, moments) is not None
    assert compose(draft, moments).text == "shopdb moved to node2, because node1 fell silent. Clients waited 12 s."


def test_clients_wait_from_the_failure_on_the_old_primary() -> None:
    failed = [
        event(1, 900, "mirror.process.lost", mirror="web", cause="its mirror ended"),
        event(2, 1000, "module.share", module="web", serves=False),
    ]
    taken = [
        event(12, 13_000, "module.takes_over", module="web", cause="nobody serves it"),
        event(14, 25_000, "module.share", module="web", serves=True),
    ]
    book, moments = hear("node2", taken)
    theirs = moments_of("node1", failed, NAMES)

    story = compose(book.drafts[0], [*theirs, *moments])
    assert story.text == "web moved to node2, because node1 gave it up: its mirror ended. Clients waited 24 s."
    assert sum(ms for ms, _ in story.budget) == 24_000
    again = moments_of("node1", [event(3, 2000, "module.share", module="web", serves=True)], NAMES)
    assert compose(book.drafts[0], [*theirs, *again, *moments]).waited_ms == 12_000


def test_a_takeover_that_was_refused_is_none() -> None:
    text = "shopdb cannot take over: this copy is stale: it has generation 23"
    taken = [
        event(12, 1030, "module.takes_over", module="shopdb", cause="node1 is gone"),
        event(13, 1200, "module.refused", text, module="shopdb"),
    ]
    book, moments = hear("node2", taken)
    starts = moments_of("node2", [event(2, 0, "server.young"), event(3, 9, "mirror.secondary", mirror="shopdb")], NAMES)
    story = compose(book.drafts[0], [*starts, *moments])
    assert story.text == "node2 could not take shopdb over, because its replica is stale."
    forced = moments_of("node2", [event(14, 9000, "module.prim_requested", module="shopdb", accept="stale")], NAMES)
    assert "writes of the other node may be missing" in compose(book.drafts[0], [*moments, *forced]).text
    assert story.needs_help
    follows = moments_of("node2", [event(14, 1900, "mirror.secondary", mirror="shopdb")], NAMES)
    assert not compose(book.drafts[0], [*moments, *follows]).needs_help


@pytest.mark.parametrize(
    ("refusal", "cause"),
    [
        (REPLICA_STALE.error(), "its replica is stale"),
        (REPLICA_HALF_SYNCED.error(kept=""), "its replica is half-synced"),
        (PEER_HALF_SYNCED.error(peer="node1"), PEER_HALF_SYNCED.error(peer="node1").cause),
        (PEER_IS_PRIMARY.error(peer="node1"), "node1 is primary"),
    ],
)
def test_a_refusal_is_known_by_its_code_whatever_its_event_says(refusal, cause: str) -> None:
    data = {"module": "shopdb", "verb": "promote", "why": refusal.cause, **event_of(refusal)}
    taken = event(12, 1030, "module.takes_over", module="shopdb", cause="node1 is gone")
    book, moments = hear("node2", [taken, event(13, 1200, "module.refused", "other words: here", **data)])

    assert compose(book.drafts[0], moments).text == f"node2 could not take shopdb over, because {cause}."


@pytest.mark.parametrize(("has_served", "waited_ms"), [(False, 20_470), (True, 1000)])
def test_a_late_takeover_counts_from_the_loss_of_the_former_owner_unless_that_served_again(has_served, waited_ms):
    back = [event(11, 9000, "member.joined", member=0)]
    taken = [
        event(12, 20_000, "module.takes_over", module="web", cause="nobody serves it", former_owners=["node1"]),
        event(13, 21_000, "module.share", module="web", serves=True),
    ]
    book, moments = hear("node2", [*lost(0), *back, *taken])
    moments += moments_of("node1", [event(5, 10_000, "module.share", module="web", serves=True)] * has_served, NAMES)
    draft = next(one for one in book.drafts if one.module)

    assert (silence(draft, moments) is None) is has_served
    assert compose(draft, moments).waited_ms == waited_ms


def test_a_planned_reboot_is_the_cause_of_a_takeover() -> None:
    gone = event(11, 900, "member.left", member=0)
    taken = event(12, 1030, "module.takes_over", module="shopdb", cause="node1 gave it up")
    book, moments = hear("node2", [event(10, 800, "member.drained", member=2), gone, taken])
    (draft,) = book.drafts

    assert compose(draft, moments).cause == "node1 gave its clients away"
    moments += moments_of("node1", [event(5, 59_000, "server.started")], NAMES)
    assert compose(draft, moments).cause == "node1 was rebooted"


BOOTED = event(1, 0, "server.young")
TAKEN_AGAIN = [
    event(12, 5000, "module.takes_over", module="web", cause="node1 is gone"),
    event(14, 7000, "module.share", module="web", serves=True),
]
DATA_PATH = "the mirror's data path ended unexpectedly"


@pytest.mark.parametrize(
    ("end", "first", "cause"),
    [
        (event(1, 0, "mirror.stepped-down", mirror="web", cause=DATA_PATH), KILLED[1], DATA_PATH),
        (
            event(1, 0, "mirror.process.lost", mirror="web", cause="its mirror ended"),
            KILLED[0],
            "its mirror ended",
        ),
    ],
)
def test_a_database_that_lost_its_mirror_is_not_blamed_itself(end: EventData, first: EventData, cause: str) -> None:
    again = event(12, 300, "module.takes_over", module="web", cause="nobody serves it")
    book, moments = hear("node1", [end, first, again, *KILLED[3:]])

    assert compose(book.drafts[0], moments).cause == cause
    moved = event(12, 5300, "module.takes_over", module="web", cause="nobody serves it")
    book, theirs = hear("node2", [moved])
    assert compose(book.drafts[0], [*moments, *theirs]).cause == f"node1 gave it up: {cause}"


def test_a_primary_that_comes_back_behind_the_new_one_is_well() -> None:
    leaves = event(1, 0, "module.share", module="web", cause="the module is PRIM (Transient)", serves=False)
    ends = event(2, 350, "mirror.stepped-down", mirror="web", cause="node1 has taken over")
    follows = event(3, 2500, "mirror.secondary", mirror="web")
    book, moments = hear("node2", [leaves, ends, follows])

    story = compose(book.drafts[0], moments)
    text = "web on node2 gave its clients away, because node1 has taken over. Its replica is up to date again."
    assert (story.text, story.needs_help) == (text, False)


def test_a_takeover_after_a_power_cut_of_all_servers_says_so_and_not_that_one_was_gone() -> None:
    book, moments = hear("node2", TAKEN_AGAIN)
    starts = [*moments_of("node1", [BOOTED], NAMES), *moments_of("node2", [BOOTED], NAMES)]

    story = compose(book.drafts[0], [*starts, *moments])
    cause = "node1 and node2 had lost power or were rebooted"
    assert story.text == f"web was started on node2, because {cause}. Clients waited at least 7 s."
    assert story.waited_ms == 7000
    story = compose(book.drafts[0], [starts[1], *moments])
    assert story.cause == "node2 had lost power or was rebooted"


def test_after_a_reboot_of_all_servers_the_shutdown_is_not_told_as_a_crash() -> None:
    book, moments = hear("node2", TAKEN_AGAIN)
    ended = event(1, 0, "mirror.process.lost", mirror="web", cause="the process of mirror web ended")
    before = [*moments_of("node1", [ended, BOOTED], NAMES), *moments_of("node2", [BOOTED], NAMES)]

    assert compose(book.drafts[0], [*before, *moments]).cause == "node1 and node2 had lost power or were rebooted"


def test_an_earlier_reboot_is_not_blamed_for_a_primary_that_ended_without_farmd() -> None:
    taken = [
        event(12, 54_000, "module.takes_over", module="web", cause="nobody serves it", unserved_ms=5_000),
        event(14, 58_000, "module.share", module="web", serves=True),
    ]
    book, moments = hear("node2", taken)
    story = compose(book.drafts[0], [*moments_of("node2", [BOOTED], NAMES), *moments])
    assert story.text == "web moved to node2, because nobody serves it. Clients waited at least 9 s."


@pytest.mark.parametrize(("kind", "waited"), [("member.left", "13 s"), ("member.joined", "4 s")])
def test_the_wait_for_a_primary_without_farmd_counts_from_when_it_left_the_farm(kind: str, waited: str) -> None:
    taken = [
        event(11, 2_000, "module.asks", module="web"),
        event(12, 10_000, "module.takes_over", module="web", cause="node1 was primary", unserved_ms=0),
        event(14, 14_000, "module.share", module="web", serves=True),
    ]
    book, moments = hear("node2", taken)
    (failed,) = (one for one in moments_of("node2", lost(0), NAMES) if one.kind == "member.failed")
    assert compose(book.drafts[0], [replace(failed, kind=kind), *moments]).text.endswith(f"waited at least {waited}.")


def test_clients_did_not_wait_while_the_last_server_still_served() -> None:
    """The other one had been rebooted before, and had not everything yet."""
    leaves = event(11, 1000, "module.share", module="web", cause="it is stopped", serves=False)
    book, moments = hear("node2", [leaves, *TAKEN_AGAIN])
    starts = moments_of("node1", [BOOTED], NAMES) + moments_of("node2", [event(1, 3000, "server.young")], NAMES)
    draft = replace(book.drafts[0], kind="module.takes_over", began_ms=moments[1].at_ms)

    story = compose(draft, [*starts, *moments])
    cause = "node2 had lost power or was rebooted"
    assert story.text == f"web was started on node2, because {cause}. Clients waited at least 4 s."


def test_the_timeline_has_one_row_for_what_several_nodes_saw_and_a_tile_for_each_state() -> None:
    book, moments = hear("node2", lost(0))
    (draft,) = book.drafts
    moments += moments_of("node3", lost(0), NAMES, ahead_ms=-3)
    rows = timeline(draft, sorted(moments, key=lambda one: one.at_ms), ["node1", "node2", "node3"])

    assert [(row["at_ms"], row["who"], row["what"]) for row in rows][:2] == [
        (-1, "node2, node3", "view.started"),
        (0, "node2, node3", "node1 failed"),
    ]
    assert [row["cells"][0] for row in rows] == [
        {"state": "serves", "word": "serves", "rows": 1},
        {"state": "gone", "word": "silent", "rows": 3},
        None,
        None,
    ]


def test_what_happened_long_before_is_in_no_row_but_in_the_states() -> None:
    book, moments = hear("node2", lost(0))
    (draft,) = book.drafts
    before = [Moment("node2", draft.began_ms - 20_000, "member.failed", "node3 failed", {"member": "node3"})]
    rows = timeline(draft, [*before, *moments], ["node1", "node2", "node3"])

    assert "node3 failed" not in [row["what"] for row in rows]
    assert rows[0]["cells"][2] == {"state": "gone", "word": "silent", "rows": len(rows)}


def test_the_timeline_of_a_database_shows_who_had_it_and_the_gap() -> None:
    taken = [
        event(12, 1030, "module.takes_over", module="shopdb", cause="node1 is gone"),
        event(14, 1400, "module.share", module="shopdb", serves=True),
    ]
    book, moments = hear("node2", [*lost(0), *taken])
    (draft,) = (one for one in book.drafts if one.module)
    fallen = silence(draft, moments)
    assert fallen is not None
    back = moments_of("node1", [event(5, 9000, "mirror.secondary", mirror="shopdb")], NAMES)
    moments = sorted([fallen, *moments, *back], key=lambda one: one.at_ms)
    rows = timeline(draft, moments, ["node1", "node2"], has_one_owner=True)

    def column(number: int) -> list[tuple[int, str]]:
        return [(row["at_ms"], cell["word"]) for row in rows if (cell := row["cells"][number]) is not None]

    assert column(0) == [(0, "silent"), (8470, "ready")]
    assert column(1) == [(0, "ready"), (500, "starts"), (870, "serves")]


def test_a_node_that_failed_twice_is_not_silent_about_both() -> None:
    """Its own word counts unless another node tells the same."""

    def story(ident: str, about: str) -> StoryData:
        return cast(
            StoryData, {"id": ident, "about": about, "nodes": about.split(", "), "at": "2026-12-23T20:00:00.000Z"}
        )

    own = [story("node1-1", "node1"), story("node1-2", "node1")]
    seen = story("node2-7", "node1")
    assert without_duplicate_accounts(own) == own
    assert without_duplicate_accounts([*own, seen]) == [seen]
    others = [story("node2-7", "node10"), story("node2-8", "node1-db")]
    assert without_duplicate_accounts([*own, *others]) == [*own, *others], "nobody tells of node1"
    both = story("node2-9", "node10, node1")
    assert without_duplicate_accounts([*own, both]) == [both]


def test_durations_and_lists_are_as_people_say_them() -> None:
    assert [span(ms) for ms in (0.2, 12, 480, 4321, 61_000, 240_000, 16_560_000)] == [
        "1 ms",
        "12 ms",
        "0.48 s",
        "4.3 s",
        "61 s",
        "4 min",
        "4.6 h",
    ]
    assert listed(["a"]) == "a"
    assert listed(["a", "b", "c"]) == "a, b and c"


def test_an_unfit_nodes_story_promises_no_longest_wait() -> None:
    """A node believes in a lost route only after 5 s, and the others count from its report."""
    events = lost(0, cut=0)
    events[1]["data"]["unfit"] = True
    book, moments = hear("node2", events)

    text = compose(book.drafts[0], moments).text

    assert "waited up to" not in text
    assert text.endswith("Clients may have waited for some seconds before, until the fault was noticed.")


@pytest.mark.parametrize(
    "first",
    [
        event(1, 0, "mirror.process.lost", mirror="web", cause="it ended", unwatched=True),
        event(1, 0, "mirror.process.hangs", mirror="web", cause="it does not answer"),
    ],
)
def test_an_outage_whose_beginning_no_farmd_saw_is_told_as_a_lower_bound(first: EventData) -> None:
    book, moments = hear("node1", [first, event(2, 20, "mirror.process.lost", mirror="web", cause="x"), *KILLED])
    assert "It was healthy again after at least " in compose(book.drafts[0], moments).text
    book, theirs = hear("node2", TAKEN_AGAIN)
    story = compose(book.drafts[0], [*moments[:4], *theirs])
    assert story.text.endswith(f"node1 gave it up: {first['data']['cause']}. Clients waited at least 6.9 s.")


def test_failures_that_follow_each_other_within_seconds_are_all_in_the_story() -> None:
    events = []
    for at_ms in (0, 3300, 6600):
        events += [
            event(1, at_ms, "mirror.process.lost", mirror="web", cause="its mirror ended"),
            event(2, at_ms + 100, "module.share", module="web", cause="nginx ended", serves=False),
            event(3, at_ms + 3000, "module.share", module="web", serves=True),
        ]
    stop = [event(4, 9900, "module.stop_requested", module="web"), event(5, 9910, "module.share", **events[1]["data"])]
    for heard in (events, [*events, *stop]):
        book, moments = hear("node1", heard)
        (draft,) = book.drafts
        assert compose(draft, moments).text.endswith(" It failed 3 times in all, later because its mirror ended.")


def test_a_handover_that_the_other_node_asks_for_is_no_command_and_counts_from_the_failure() -> None:
    own = [
        event(1, 540, "engine.lost"),
        event(
            2, 3300, "module.swap_requested", module="web", by="farmd on node2", cause="node1 was not in the cluster"
        ),
        event(3, 3350, "module.share", module="web", cause="the module is PRIM (Transient)", serves=False),
    ]
    book, moments = hear("node1", own)
    (draft,) = (one for one in book.drafts if one.module)
    failure = moments_of("node2", lost(0), NAMES)
    serves = moments_of("node2", [event(20, 4230, "module.share", module="web", serves=True)], NAMES)

    assert not draft.ordered
    handed = "web on node1 was handed over to its other node, because"
    text = compose(draft, sorted([*moments, *failure, *serves], key=lambda one: one.at_ms)).text
    assert text == f"{handed} the membership engine of node1 ended. Clients waited 3.7 s."
    text = compose(draft, [*moments, *serves]).text
    assert text == f"{handed} node1 was not in the cluster. Clients waited at least 0.93 s."


def test_an_event_that_farmd_hears_late_has_its_own_time_in_a_story() -> None:
    late = [event(1, 20_000, "lease.lost", at=event(0, 1000, "")["at"])]
    late.append(event(2, 20_001, "lease.regained", at=event(0, 8000, "")["at"]))
    book, moments = hear("node1", late)
    assert compose(book.drafts[0], moments).text.endswith("so it served nobody for 7 s.")
    assert not list(book.due(utc_ms(late[0]["at"]) + QUIET_MS - 1)), "what the new farmd does about it is still to come"


def test_the_story_of_a_node_that_has_become_the_standby_awaits_no_start() -> None:
    book, _ = hear("node1", [event(1, 0, "module.wait", module="db"), event(2, 900, "module.standby", module="db")])
    assert [draft.awaits for draft in book.drafts] == [""]


def test_a_takeover_right_after_a_standby_drill_has_a_story_of_its_own() -> None:
    book, kinds = StoryBook("node2"), ["module.trial_requested", "module.takes_over"]
    for number, kind in enumerate(kinds):
        book.hear(number, Moment("node2", number, kind, "", {"module": "db"}))
    assert [draft.kind for draft in book.drafts] == kinds


def test_a_module_has_not_moved_before_it_serves() -> None:
    book, moments = hear("node2", [event(1, 0, "module.takes_over", module="db", cause="node1 is gone")])
    assert compose(book.drafts[0], moments, ["db"]).lasting == ("node2 began to take db over, because node1 is gone",)


def test_a_lost_nodes_story_tells_of_no_takeover_while_its_database_waits() -> None:
    book, moments = hear("node2", [*lost(0, cut=1), event(20, 1100, "module.takes_over", module="db")])
    assert "Another node began to take db over" in compose(book.drafts[0], moments, ["db"]).text
    moments += moments_of("node2", [event(21, 1200, "module.refused", module="db")], NAMES)
    assert "nobody served db afterwards" in compose(book.drafts[0], moments, ["db"]).text


def test_no_node_is_said_to_take_clients_that_it_cannot_serve() -> None:
    book, moments = hear("node1", KILLED)
    assert "served its clients" in compose(book.drafts[0], moments).text
    assert "served its clients" not in compose(book.drafts[0], moments, ["web"]).text
    unmended = [one for one in moments if not one.serves]
    assert "Nobody served web afterwards" in compose(book.drafts[0], unmended, ["web"]).text
    for node in ("node2", "node3"):
        moments.append(Moment(node, moments[0].at_ms + 50, "service.lost", "", {"group": "web"}))
    assert "served its clients" not in compose(book.drafts[0], moments).text
