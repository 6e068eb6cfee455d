# SPDX-License-Identifier: Apache-2.0
"""Two real agents with the real Syncthing: which deletions reach the other node, and the ways out of a hold."""

import os
import random
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.upload_agents import UploadNode, connect, wait, wait_files

pytestmark = [pytest.mark.root, pytest.mark.long]

ALL = {f"2026/{month}/{number}.jpg" for month in range(10) for number in range(30)}
REST = {name for name in ALL if name.startswith(("2026/8/", "2026/9/"))}


@pytest.fixture
def empty_nodes():
    network = f"127.{random.randrange(1, 255)}.{random.randrange(255)}"
    with tempfile.TemporaryDirectory() as top:  # A socket's path must be short.
        nodes = [UploadNode(Path(top, f"node{number}"), f"{network}.{number}") for number in (1, 2)]
        try:
            for node in nodes:
                node.start()
            connect(nodes)
            yield nodes
        finally:
            for node in nodes:
                node.stop(kill=True)
                print(
                    node.name, len(node.files()), node.status.held, node.log.read_text()[-2000:], node.status, sep="\n"
                )


@pytest.fixture
def nodes(empty_nodes):
    empty_nodes[1].store(*ALL)
    wait_files(empty_nodes, ALL)
    wait("both have recorded them", lambda: all(node.status.files == len(ALL) for node in empty_nodes))
    return empty_nodes


def remove_months(node):
    for month in range(8):
        shutil.rmtree(node.folder / f"2026/{month}")


def remove_slowly(node):
    for name in sorted(ALL - REST):
        (node.folder / name).unlink()
        time.sleep(60 / len(ALL - REST))


def remove_with_pauses(node):
    for month in range(8):
        shutil.rmtree(node.folder / f"2026/{month}")
        time.sleep(4)


def remove_while_stopped(node):
    node.stop()
    remove_months(node)
    node.start()


def put_old_copy_back(node):
    for month in (8, 9):
        shutil.copytree(node.folder / f"2026/{month}", node.folder.parent / f"copy/{month}")
    (node.folder / "2026").rename(node.folder.parent / "newer")
    (node.folder.parent / "copy").rename(node.folder / "2026")


def replace_by_others_while_killed(node):
    node.stop(kill=True)
    remove_months(node)
    node.store(*(f"other/{number}" for number in range(300)))
    node.start()


def wait_held(node, count):
    wait("it holds", lambda: node.status.held and node.status.held.count == count and node.is_connected)


def exchange(sender, receiver, name):
    """Upload a file, and wait until it has arrived. With it, all earlier changes have."""
    sender.store(name)
    wait(f"{name} has arrived", lambda: name in receiver.files())


def wait_heard(sender, receiver):
    """Wait until `receiver` has heard of all that `sender` has recorded, and has applied it."""
    sequence, device = sender.status.sequence, sender.status.device

    def has_heard():
        status = receiver.status
        return device in status.peers and status.peers[device].sequence >= sequence and not status.lacking

    wait("it has heard", has_heard)


@pytest.mark.parametrize(
    "mistake",
    [
        remove_months,
        remove_slowly,
        remove_with_pauses,
        remove_while_stopped,
        put_old_copy_back,
        replace_by_others_while_killed,
    ],
)
def test_the_other_node_keeps_its_files_however_most_are_lost(nodes, mistake):
    loser, keeper = nodes
    mistake(loser)
    wait_held(loser, len(ALL - REST))
    exchange(keeper, loser, "2026/0/new.jpg")
    wait_heard(loser, keeper)
    assert keeper.files() == ALL | {"2026/0/new.jpg"}
    assert keeper.status.held is None
    assert all(place.startswith("2026/") for place in loser.status.held.places)


def test_an_agent_that_is_killed_right_after_a_fill_deletes_nothing(empty_nodes):
    loser, keeper = empty_nodes
    loser.store(*ALL)
    wait_files([keeper], ALL)
    loser.stop(kill=True)
    shutil.rmtree(loser.folder / "2026")
    loser.start()
    wait("it holds", lambda: loser.status.held and loser.is_connected)
    wait_heard(loser, keeper)
    assert keeper.files() == ALL


def test_an_upload_into_a_deleted_directory_does_not_let_its_deletion_out(nodes):
    loser, keeper = nodes
    shutil.rmtree(loser.folder / "2026/0")
    wait("it waits", lambda: "2026/0" in (loser.folder / ".stignore").read_text())
    keeper.store("2026/0/new.jpg")
    exchange(keeper, loser, "later.jpg")
    for month in range(1, 8):
        shutil.rmtree(loser.folder / f"2026/{month}")
    wait("it holds", lambda: loser.status.held and loser.is_connected)
    wait_heard(loser, keeper)
    assert keeper.files() == ALL | {"2026/0/new.jpg", "later.jpg"}


def test_a_hold_outlasts_kills_and_a_confirmed_deletion_reaches_the_other_node(nodes):
    loser, keeper = nodes
    remove_months(loser)
    wait_held(loser, len(ALL - REST))
    loser.store("own.jpg")
    for node in nodes:
        node.stop(kill=True)
        node.start()
    wait_held(loser, len(ALL - REST))
    exchange(keeper, loser, "2026/0/new.jpg")
    assert keeper.files() >= ALL

    loser.order("confirm", files=len(ALL - REST))
    wait_files(nodes, REST | {"own.jpg", "2026/0/new.jpg"})
    for node in nodes:  # Neither counts that against its next deletion.
        (node.folder / f"2026/9/{node.name[-1]}.jpg").unlink()
    wait_files(nodes, REST - {"2026/9/1.jpg", "2026/9/2.jpg"} | {"own.jpg", "2026/0/new.jpg"})
    wait("none lacks anything", lambda: not any(node.status.lacking for node in nodes))
    assert [(node.status.held, node.status.conflicts) for node in nodes] == [(None, 0)] * 2
    assert len(keeper.order("kept", since_s=0, below="", after="")["files"]) > len(ALL - REST)


def test_a_confirmation_does_not_cover_files_that_go_later(nodes):
    loser, keeper = nodes
    remove_months(loser)
    wait_held(loser, len(ALL - REST))
    loser.stop()
    loser.order("confirm", files=len(ALL - REST))
    shutil.rmtree(loser.folder / "2026")
    loser.start()
    wait_held(loser, len(ALL))
    wait_heard(loser, keeper)
    assert keeper.files() == ALL


def test_a_refill_loses_no_upload_and_brings_back_no_deletion_of_the_other_node(nodes):
    loser, keeper = nodes
    remove_months(loser)
    wait_held(loser, len(ALL - REST))
    loser.store("own.jpg")
    (keeper.folder / "2026/9/0.jpg").unlink()
    wait("the deletion has arrived", lambda: "2026/9/0.jpg" not in loser.files())

    device = loser.status.device
    loser.order("refill")
    wait("it begins anew", lambda: loser.status.device not in ("", device))
    connect(nodes)
    wait_files(nodes, ALL - {"2026/9/0.jpg"} | {"own.jpg"})
    assert [(node.status.held, node.status.conflicts) for node in nodes] == [(None, 0)] * 2


def test_a_hold_ends_when_the_files_are_put_back(nodes):
    loser, keeper = nodes
    (loser.folder / "2026").rename(loser.folder.parent / "away")
    wait_held(loser, len(ALL))
    (loser.folder.parent / "away").rename(loser.folder / "2026")
    wait("the hold ends", lambda: loser.is_connected and not loser.status.held)
    exchange(loser, keeper, "new.jpg")
    wait_heard(loser, keeper)
    assert keeper.files() == loser.files() == ALL | {"new.jpg"}
    assert [node.status.conflicts for node in nodes] == [0, 0]


def test_renames_and_ordinary_deletions_need_nobody(nodes):
    first, second = nodes
    (first.folder / "2026").rename(first.folder / "old")
    names = {name.replace("2026", "old") for name in ALL}
    wait_files(nodes, names)
    wait("the empty directories are gone", lambda: not (second.folder / "2026").exists())

    second.stop()
    (second.folder / "old").rename(second.folder / "2026")
    second.start()
    wait_files(nodes, ALL)

    os.unlink(first.folder / "2026/9/0.jpg")
    wait_files(nodes, ALL - {"2026/9/0.jpg"})
    for month in range(4):
        shutil.rmtree(first.folder / f"2026/{month}")
    exchange(first, second, "meanwhile.jpg")
    second.store("2026/0/new.jpg")
    wait_files(
        nodes, {name for name in ALL if name > "2026/4"} - {"2026/9/0.jpg"} | {"meanwhile.jpg", "2026/0/new.jpg"}
    )
    assert [node.status.held for node in nodes] == [None, None]


def test_a_directory_of_empty_files_is_renamed_and_a_small_folder_emptied_without_a_person(empty_nodes):
    first, _ = empty_nodes
    first.store(*(f"small/{number}" for number in range(19)))
    wait_files(empty_nodes, {f"small/{number}" for number in range(19)})
    shutil.rmtree(first.folder / "small")
    wait_files(empty_nodes, set())

    (first.folder / "a").mkdir()
    for number in range(50):
        (first.folder / f"a/{number}").touch()
    wait_files(empty_nodes, {f"a/{number}" for number in range(50)})
    (first.folder / "a").rename(first.folder / "b")
    wait_files(empty_nodes, {f"b/{number}" for number in range(50)})


def test_a_file_with_the_longest_name_is_replaced_deleted_and_brought_back(empty_nodes):
    first, second = empty_nodes
    name = f"a/{'图' * 83}12.jpg"
    exchange(first, second, name)
    (first.folder / name).write_text("newer")

    def has_newer():
        with suppress(FileNotFoundError):
            return (second.folder / name).read_text() == "newer"

    wait("it is replaced", has_newer)
    (first.folder / name).unlink()
    wait_files(empty_nodes, set())
    wait("nothing is lacking", lambda: not (second.status.lacking or second.status.failures))

    [version] = second.order("kept", since_s=0, below="", after="")["files"]
    assert second.order("undelete", versions={name: version["kept_at"]})["restored"] == 1
    wait_files(empty_nodes, {name})
    assert (first.folder / name).read_text() == name
