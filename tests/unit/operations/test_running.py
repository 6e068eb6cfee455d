# SPDX-License-Identifier: Apache-2.0
"""How an operation waits, is interrupted, and leaves its progress for the console."""

from unittest.mock import MagicMock

import pytest

from farmd.base.errors import DaemonUnreachable, NotFound, Refused
from farmd.findings.catalogue.member_commands import LEAVE_CALLED_OFF
from farmd.operations.drain import leave_for_shutdown
from farmd.operations.progress import Progress, is_restarting, retry, run, wait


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
