# SPDX-License-Identifier: Apache-2.0
"""When a node has caught up with an upload folder, and when it has fallen behind."""

from dataclasses import replace

import pytest

from farmd.files.upload_folders.gate import MOST_LAG_S, UploadGate
from farmd.files.upload_folders.records import AgentState, CopyReport, CopyStatus, MissingFiles, PeerIndex


def own(at_s, heard=0, **more):
    peers = {"B": PeerIndex(heard, is_complete=False, is_connected=True)}
    return replace(CopyStatus("", at_s, AgentState.RUNNING, device="A", peers=peers), **more)


def peer(sequence, **more):
    return replace(CopyReport(AgentState.RUNNING, is_current=True, device="B", sequence=sequence), **more)


def is_open_after(gate, status, **peers):
    gate.update(status, peers, status.at_s)
    return gate.is_open


@pytest.fixture
def closed():
    return UploadGate(100)


@pytest.fixture
def opened(closed):
    closed.open("A")
    return closed


def test_a_node_that_has_not_heard_of_the_changes_lacks_nothing_and_still_waits(closed):
    assert not is_open_after(closed, own(101, heard=5), b=peer(9))
    assert is_open_after(closed, own(102, heard=9), b=peer(9))


def test_a_report_from_before_the_return_proves_nothing(closed):
    assert not is_open_after(closed, own(101, heard=5), b=peer(5, age_s=2))


def test_a_busy_folder_catches_up_although_it_always_lacks_the_newest_file(closed):
    assert not is_open_after(closed, own(101, heard=5, lacking_since_s=101), b=peer(9))
    assert not is_open_after(closed, own(102, heard=10, lacking_since_s=101), b=peer(12))
    assert is_open_after(closed, own(103, heard=13, lacking_since_s=103), b=peer(15))


def test_a_peer_may_vouch_for_a_node_whose_number_stands_still(closed):
    assert is_open_after(closed, own(101, heard=5), b=peer(6, complete_devices=["A"]))


@pytest.mark.parametrize("third", [None, CopyReport(AgentState.STARTING)])
def test_a_silent_peer_is_awaited_unless_another_is_current(closed, third):
    assert not is_open_after(closed, own(101, heard=5), b=peer(5, is_current=False), c=third)
    assert is_open_after(closed, own(102, heard=5), b=peer(5), c=third)


def test_a_halted_peer_is_not_awaited(closed):
    assert is_open_after(closed, own(101), b=CopyReport(AgentState.UNMOUNTED))


@pytest.mark.parametrize("lag", [{"heard": 5}, {"heard": 9, "lacking_since_s": 101}, {"state": AgentState.STARTING}])
def test_a_serving_node_loses_its_clients_only_after_a_lasting_lag(opened, lag):
    assert is_open_after(opened, own(101, **lag), b=peer(9))
    assert is_open_after(opened, own(100 + MOST_LAG_S, **lag), b=peer(9))
    assert not is_open_after(opened, own(102 + MOST_LAG_S, **lag), b=peer(9))
    assert opened.behind_since_s == 101


def test_a_steady_stream_of_uploads_is_no_lag(opened):
    assert all(
        is_open_after(opened, own(now_s, now_s - 1, lacking_since_s=now_s), b=peer(now_s)) for now_s in range(101, 400)
    )


def test_a_peer_that_is_catching_up_or_silent_takes_nobody_out(opened):
    for now_s in (101, 500):
        assert is_open_after(opened, own(now_s), b=peer(9, is_current=False), c=None)


@pytest.mark.parametrize("change", [{"state": AgentState.UNMOUNTED}, {"state": AgentState.STARTING, "device": "NEW"}])
def test_a_lost_folder_closes_the_gate_at_once(opened, change):
    assert not is_open_after(opened, own(101, **change), b=peer(0))


def test_a_node_that_holds_a_deletion_back_stays_out_although_it_lacks_no_change(opened):
    for now_s in (101, 102):
        assert not is_open_after(opened, own(now_s, heard=9, held=MissingFiles(90, 100)), b=peer(9))
    assert is_open_after(opened, own(103, heard=9), b=peer(9))
