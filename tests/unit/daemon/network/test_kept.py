# SPDX-License-Identifier: Apache-2.0
"""Which kept connections may be reset, judged on real sockets."""

import socket
from dataclasses import replace
from ipaddress import ip_address

import pytest

from farmd.cluster.balancing.leaving import LeaveReason, Trickle, is_at_rest, leave_reason, may_reset
from farmd.cluster.balancing.tallies import Symptom
from farmd.host.net.socket_activity import activities
from farmd.model.measured.traffic import ClientWait, SocketActivity
from tests.support.readable import readable

LOOPBACK = ip_address("127.0.0.83")


def activity(listener, **options):
    port = listener.getsockname()[1]
    return next((found for ends, found in activities([LOOPBACK], **options).items() if ends.vport == port), None)


def later(found, seconds):
    return replace(found, sent_ms=found.sent_ms + 1000 * seconds, received_ms=found.received_ms + 1000 * seconds)


@pytest.fixture
def listener():
    with socket.create_server((str(LOOPBACK), 0)) as listener:
        yield listener


def test_what_the_application_has_not_accepted_or_read_is_unread(listener):
    with socket.create_connection(listener.getsockname()) as client:
        readable([listener])
        assert activity(listener, only_unread=True).is_unread
        with listener.accept()[0] as server:
            assert activity(listener, only_unread=True) is None
            client.send(b"?")
            readable([server])
            assert activity(listener, only_unread=True).is_unread
            server.recv(1)
            client.close()
            readable([server])
            assert not activity(listener).is_unread


def test_a_stalled_download_is_never_reset(listener):
    with socket.create_connection(listener.getsockname()), listener.accept()[0] as server:
        server.send(bytes(1 << 23), socket.MSG_DONTWAIT)
        stalled = later(activity(listener), 60)
    assert not any(may_reset(reason, stalled, ClientWait.NONE) for reason in LeaveReason)
    assert not is_at_rest(stalled, ClientWait.NONE)


@pytest.mark.parametrize(
    ("sent_ms", "received_ms", "wait", "reasons"),
    [
        pytest.param(0, 40, ClientWait.NONE, {"fails", "hangs"}, id="just answered"),
        pytest.param(5000, 5040, ClientWait.NONE, {"fails", "hangs", "roll"}, id="idle"),
        pytest.param(5000, 200, ClientWait.SURE, set(), id="request"),
        pytest.param(5000, 200, ClientWait.NONE, set(), id="request and control frame"),
        pytest.param(200, 200, ClientWait.UNKNOWN, set(), id="unknown who spoke last"),
        pytest.param(9000, 4000, ClientWait.SURE, {"hangs"}, id="slow request"),
        pytest.param(90_000, 11_000, ClientWait.MAYBE, {"fails", "hangs"}, id="lost request"),
    ],
)
def test_a_connection_is_reset_between_requests_or_when_it_hangs(sent_ms, received_ms, wait, reasons):
    found = SocketActivity(sent_ms, received_ms)
    assert {reason for reason in LeaveReason if may_reset(reason, found, wait)} == reasons


@pytest.mark.parametrize(
    ("bytes_a_second", "waits_s", "reset_at_s"),
    [(30, 0, 2), (10_000, 0, None), (30, 5, 7)],
    ids=["events", "a slow download", "a slow answer that begins with a little"],
)
def test_a_roll_waits_for_no_trickle(bytes_a_second, waits_s, reset_at_s):
    trickle = Trickle(0, 0)

    def may_go(now_s):
        found = SocketActivity(600, 60_000, sent_bytes=bytes_a_second * now_s)
        return trickle.may_reset(found, ClientWait.SURE if now_s <= waits_s else ClientWait.NONE, now_s)

    assert next(filter(may_go, range(30)), None) == reset_at_s


def test_the_kernel_counts_what_was_sent(listener):
    with socket.create_connection(listener.getsockname()) as client, listener.accept()[0] as server:
        server.send(bytes(700))
        client.recv(700)
        client.send(b"?")
        server.recv(1)
        assert activity(listener).sent_bytes == 700


def test_a_node_hangs_only_if_its_queue_does_not_move():
    assert leave_reason(None, 60) is LeaveReason.PLANNED
    assert leave_reason(Symptom.ERROR, 60) is leave_reason(Symptom.LATE_1024_MS, 0.2) is LeaveReason.FAILS
    assert leave_reason(Symptom.LATE_1024_MS, 60) is LeaveReason.HANGS
