# SPDX-License-Identifier: Apache-2.0
"""Two real agents with the real Syncthing: each name is copied or reported, and none counts as lag."""

import os
import random
import shutil
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import pytest

from farmd.base.files.upload_names import NameFault
from farmd.base.findings.catalogue.upload_folders import UPLOAD_FILES_FAIL, UPLOAD_NAMES_UNSENT, UPLOADS_CONFLICT
from farmd.config.upload_folders import UploadFolder
from farmd.files.upload_folders import review
from farmd.files.upload_folders.kept import MOST_VERSIONS
from farmd.files.upload_folders.records import AgentState
from tests.support.upload_agents import UploadNode, connect, wait

pytestmark = [pytest.mark.root, pytest.mark.long]

ODD = (
    *("Case.jpg", "case.jpg", "new\nline", "end\n", "return\r", "back\\slash", " spaces ", "tab\t", "dot.", "-rf"),
    *(
        "*.jpg",
        "what?",
        "[a",
        "{a,b}",
        "图[图]\n图 ",
        "\ufffd",
        "caf\u00e9",
        "#include x",
        "!not",
        "(?i)x",
        "%41+&=",
        "~",
    ),
    *("a/.stignore", "a/.stfolder", "a/.stversions/b", "a/lost+found", "x.y~20270101-120000", "CON", "a:b"),
    *(f"{'n' * length}.jpg" for length in (141, 142, 235, 236, 251)),
)
UNSENT = {
    "cafe\u0301.jpg": NameFault.DECOMPOSED,
    "caf\udce9.jpg": NameFault.NOT_UTF8,
    "~syncthing~a.jpg": NameFault.RESERVED,
    ".syncthing.a.jpg.tmp": NameFault.RESERVED,
    "a.sync-conflict-20270101-120000-ABCDEFG.jpg": NameFault.RESERVED,
}


@pytest.fixture
def nodes():
    network = f"127.{random.randrange(1, 255)}.{random.randrange(255)}"
    top = tempfile.mkdtemp()  # A socket's path must be short.
    nodes = [UploadNode(Path(top, f"node{number}"), f"{network}.{number}") for number in (1, 2)]
    try:
        for node in nodes:
            node.start()
        connect(nodes)
        yield nodes
    finally:
        for node in nodes:
            node.stop(kill=True)
            print(node.name, node.log.read_text(errors="replace")[-3000:], ascii(node.status)[:3000], sep="\n")
        subprocess.run(["rm", "-rf", top], check=True)  # Too deep for Python.


def store(node, text, *names):
    for name in names:
        for folder in reversed((node.folder / name).parents):
            folder.mkdir(exist_ok=True)
        (node.folder / name).write_text(text)


def text_of(node, name):
    with suppress(FileNotFoundError):
        return (node.folder / name).read_text()
    return None


def wait_text(node, text, *names):
    wait(f"{node.name} has {text!r}", lambda: all(text_of(node, name) == text for name in names))


def exchange(sender, receiver):
    """Upload a file, and wait until it has arrived."""
    store(sender, "plain", name := f"plain{time.time_ns()}")
    wait_text(receiver, "plain", name)


def codes(node):
    folder = UploadFolder("site", "", node.folder)
    return {finding.kind.code for finding in review.troubles(folder, node.name, node.status, {})}


def wait_no_lag(nodes):
    """Wait until the gates have no reason to close."""

    def has_no_lag(status):
        return status.state is AgentState.RUNNING and status.lacking_since_s is None

    wait("no node lags", lambda: all(has_no_lag(node.status) for node in nodes), seconds=40)


def kept_versions(node):
    return {file["name"]: file["kept_at"] for file in node.order("kept", since_s=0, below="", after="")["files"]}


def test_odd_names_are_copied_when_closed_replaced_deleted_kept_and_brought_back(nodes):
    first, second = nodes
    store(first, "rest", *(f"rest/{number}" for number in range(1000)))  # So the deletion needs no person.
    store(first, "", *(f"new/{name}" for name in ODD))
    wait_text(second, "", *(f"new/{name}" for name in ODD))
    names = [*ODD, *(f"new/{name}" for name in ODD)]
    store(first, "old", *names)
    wait_text(second, "old", *names)
    for name in names:
        (first.folder / name).unlink()
    wait_text(second, None, *names)
    wait_no_lag(nodes)

    versions = kept_versions(second)
    assert versions.keys() == set(names)
    assert second.order("undelete", versions={name: versions[name] for name in ODD})["failures"] == []
    wait_text(first, "old", *ODD)
    wait("nothing is reported", lambda: not (codes(first) or codes(second)))


def test_an_open_file_with_an_odd_name_waits_and_hides_no_other(nodes):
    first, second = nodes
    unshielded = "图[图]\n图 "  # Syncthing's patterns fail for a range beside a letter of several bytes.
    names = [f"new/{name}" for name in ODD if name != unshielded]
    draft = first.folder.parent / "draft"
    files = []
    for name in [*names, f"new/{unshielded}", "new/cafe\u0301", "new/\udce9"]:
        (draft / name).parent.mkdir(parents=True, exist_ok=True)
        files.append((draft / name).open("w"))
    alike = ["new/a.jpg", "new/whats", "new/new_line", "new/back_slash", "new/x"]
    for name in alike:
        (draft / name).write_text("alike")
    (draft / "new").rename(first.folder / "new")
    wait_text(second, "alike", *alike)
    exchange(first, second)
    assert [name for name in names if text_of(second, name) is not None] == []

    for file in files:
        file.write("whole")
        file.close()
    wait_text(second, "whole", *names)


def test_a_name_that_syncthing_does_not_send_stays_and_is_reported_until_it_is_renamed(nodes):
    first, second = nodes
    store(first, "mine", *UNSENT)
    for name in UNSENT:
        os.utime(first.folder / name, (1, 1))  # Syncthing's scan would delete an old temporary file.
    wait("they are reported", lambda: first.status.unsent == UNSENT)
    first.stop()
    first.start()
    wait("they are reported again", lambda: first.status.unsent == UNSENT and first.is_connected)
    exchange(first, second)
    assert (codes(first), codes(second)) == ({UPLOAD_NAMES_UNSENT.code}, set())

    renamed = {name: "a.jpg" if name.startswith(".") else f"{number}.jpg" for number, name in enumerate(UNSENT)}
    for name, better in renamed.items():
        (first.folder / name).rename(first.folder / better)
    wait_text(second, "mine", *renamed.values())
    wait("nothing is reported", lambda: not codes(first))


@pytest.mark.parametrize("text", ["*\n", "#include missing\n"])
def test_an_upload_that_replaces_the_ignore_file_stops_nothing(nodes, text):
    first, second = nodes
    store(second, text, ".syncthing..stignore.tmp/in-the-way", "../upload")
    (second.folder.parent / "upload").rename(second.folder / ".stignore")
    exchange(first, second)
    exchange(second, first)
    wait("both are reported", lambda: second.status.unsent_count == 2)
    assert [text_of(second, name) for name in second.status.unsent if name.endswith(".stignore")] == [text]
    wait_no_lag(nodes)


def test_a_change_that_a_name_keeps_out_is_reported_and_is_no_lag(nodes):
    first, second = nodes
    store(first, "old", "album/a.jpg")
    wait_text(second, "old", "album/a.jpg")
    store(second, "mine", "album/cafe\u0301.jpg", ".syncthing.b.jpg.tmp/in-the-way")
    shutil.rmtree(first.folder / "album")
    store(first, "new", "b.jpg")

    wait("both changes fail", lambda: len(second.status.failures) == 2)
    wait_no_lag(nodes)
    assert codes(second) == {UPLOAD_NAMES_UNSENT.code, UPLOAD_FILES_FAIL.code}
    assert (text_of(second, "album/a.jpg"), text_of(second, "album/cafe\u0301.jpg")) == (None, "mine")


def test_two_nodes_that_take_one_name_at_once_lose_no_file_and_do_not_lag(nodes):
    first, second = nodes
    names = [f"{'n' * length}.jpg" for length in (1, 220, 251)]
    for node in nodes:
        node.stop()
    store(first, "loser", *names, "both/a.jpg")
    for name in (*names, "both/a.jpg", "both"):
        os.utime(first.folder / name, (1, 1))
    store(second, "winner", *names, "both")
    for node in nodes:
        node.start()

    wait_text(first, "winner", *names)
    wait("the losers are reported", lambda: first.status.conflicts == len(names))
    wait_no_lag(nodes)
    assert UPLOADS_CONFLICT.code in codes(first)
    assert {path.read_text() for path in Path(first.status.kept_in, "conflicts").iterdir()} == {"loser"}
    assert text_of(first, "both/a.jpg") == "loser"


def test_deep_paths_are_copied_or_reported_and_stop_nothing(nodes):
    first, second = nodes
    deep = "/".join(["图" * 80] * 15)
    names = [f"{deep}/{number}" for number in range(150)]
    store(first, "old", *names, deepest := "d/" * 99 + "a.jpg", "e/" * 1050 + "a.jpg")
    wait_text(second, "old", *names, deepest)
    beyond = "for n in 1 2 3; do mkdir $0; cd -P $0; done; touch a.jpg"
    subprocess.run(["bash", "-ec", beyond, "b" * 250], cwd=first.folder / deep, check=True)
    wait("both are reported", lambda: list(first.status.unsent.values()) == [NameFault.TOO_LONG] * 2)
    first.stop()
    first.start()
    wait("both are reported again", lambda: first.status.unsent_count == 2 and first.is_connected)

    for name in names:
        os.utime(first.folder / name, (1, 1))
    (first.folder / deepest).unlink()
    wait("the times arrive", lambda: all((second.folder / name).stat().st_mtime == 1 for name in names))
    wait_text(second, None, deepest)
    wait_no_lag(nodes)
    assert deepest in kept_versions(second)
    assert codes(first) == {UPLOAD_NAMES_UNSENT.code}
    assert not (second.folder / ("e/" * 101)).exists()


def test_the_deletion_of_a_file_named_like_a_pattern_costs_no_other_its_version(nodes):
    first, second = nodes
    store(first, "old", "*.jpg")
    wait_text(second, "old", "*.jpg")
    kept = Path(second.status.kept_in, "kept")
    kept.mkdir(exist_ok=True)
    for number in range(MOST_VERSIONS + 5):
        (kept / f"{number}~{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}.jpg").touch()

    (first.folder / "*.jpg").unlink()
    wait_text(second, None, "*.jpg")
    exchange(first, second)
    assert len(kept_versions(second)) == MOST_VERSIONS + 6
