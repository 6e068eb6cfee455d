# SPDX-License-Identifier: Apache-2.0
"""How an operation waits, is interrupted, and leaves its progress for the console."""

from unittest.mock import MagicMock

import pytest

from farmd.base.errors import DaemonUnreachable, NotFound, Refused
from farmd.base.findings.catalogue.member_commands import LEAVE_CALLED_OFF
from farmd.control.operations import clock
from farmd.control.operations.nodes.drain import leave_for_shutdown
from farmd.control.operations.progress import Polls, Progress, is_restarting, retry, run, wait


@pytest.fixture
def time(monkeypatch):
    """A clock that moves only when an operation sleeps."""
    time = MagicMock(now_s=0)
    monkeypatch.setattr(clock, "now_s", lambda: time.now_s)
    monkeypatch.setattr(clock, "sleep", lambda seconds: setattr(time, "now_s", time.now_s + seconds))
    return time


@pytest.mark.parametrize(("within_s", "times_s"), [(-1, [0]), (0, [0]), (4, [0, 2, 4]), (5, [0, 2, 4, 5])])
def test_polls_begin_at_once_and_the_last_one_is_at_the_deadline(time, within_s, times_s):
    assert [time.now_s for _ in Polls(within_s, 2)] == times_s


def test_polls_remind_now_and_then_and_ask_for_the_reason_only_then(time):
    why = MagicMock(return_value=": it is away")

    reminders = [step for poll in Polls(30, 1) for step in poll.remind("node2", why)]

    assert [step.text for step in reminders] == [f"waiting for node2 ({s} s): it is away" for s in (10, 20)]
    assert [step.within_s for step in reminders] == [30, 20]
    assert why.call_count == 2


def test_a_reminder_that_is_shown_until_after_the_deadline_is_followed_by_one_more_poll(time):
    times_s = []
    for poll in Polls(15, 10):
        times_s.append(time.now_s)
        run(poll.remind("node2"), lambda _: clock.sleep(60))

    assert times_s == [0, 10, 70]


def test_a_wait_outlasts_a_restart_of_farmd_but_not_the_loss_of_its_subject():
    away = DaemonUnreachable("farmd", "it restarts", "Wait")
    assert run(wait(MagicMock(side_effect=[away, False, True]), 30, every_s=0.001))
    assert not run(wait(lambda: False, 0))
    with pytest.raises(NotFound):
        run(wait(MagicMock(side_effect=NotFound("node2", "it is gone", "See")), 30))
    with pytest.raises(DaemonUnreachable):
        run(wait(MagicMock(side_effect=away), 30, ignores=()))


def test_a_call_is_repeated_only_after_a_passing_error_and_only_for_a_while():
    away, refused = DaemonUnreachable("farmd", "it restarts", "Wait"), Refused("sync", "it is busy", "Wait")

    assert retry(MagicMock(side_effect=[away, away, None]), 30, is_restarting, 0.001) is None
    with pytest.raises(Refused):
        retry(MagicMock(side_effect=[away, refused, 1]), 30, is_restarting, 0.001)
    with pytest.raises(DaemonUnreachable):
        retry(MagicMock(side_effect=[away, 1]), 0, is_restarting, 0.001)


def test_an_operation_hears_of_an_interrupt_while_its_progress_is_shown():
    def steps():
        try:
            yield Progress("drain", "it begins")
        except KeyboardInterrupt:
            yield Progress("interrupted", "it goes on")
            raise

    show = MagicMock(side_effect=[KeyboardInterrupt, None])
    with pytest.raises(KeyboardInterrupt):
        run(steps(), show)
    assert show.call_args.args[0].step == "interrupted"


def test_a_shutdown_leaves_again_after_an_undrain():
    cluster, called_off = MagicMock(), LEAVE_CALLED_OFF(me="node1")
    event = {"id": 1, "type": "leave.failed", "text": "node1 stays", "data": called_off.as_event()}
    client = cluster.client()
    client.events.side_effect = [MagicMock(data={"events": events}) for events in ([], [event], [event], [])]
    client.status().data = {"members": []}

    assert list(leave_for_shutdown(cluster, 25))[-1].outcome == "done"
    assert [call.kwargs["force"] for call in client.leave.call_args_list] == [False, False]
