# SPDX-License-Identifier: Apache-2.0
"""A primary clones its own replica for a backup, and compares the replicas gently, while a program writes."""

import os
import subprocess
import threading
from contextlib import contextmanager
from random import Random

import pytest

from farmd.base.net.codec import to_json
from farmd.base.net.rpc_format import request_line
from farmd.config.mirror.reader import SOCKET, TRIAL_WANTED
from farmd.mirror.connection.agent_calls import TrialRequest
from farmd.mirror.sandbox.job import BackupJob, SandboxJob
from tests.mirror.support.nodes import DEADLINE_S, TwoNodes, begin
from tests.mirror.support.trials import ask_agent_to_verify_gently, run_trial_process

pytestmark = [pytest.mark.root, pytest.mark.lab]

SLOTS, SLOT_BYTES = 700, 1 << 16
SEED = 116


@contextmanager
def numbering(folder):
    """Somebody writes rising numbers to places in a large file, each then into `last`, and syncs that."""
    ended = threading.Event()

    def write():
        places = Random(SEED)
        with (folder / "large").open("r+b", buffering=0) as large, (folder / "last").open("r+b", buffering=0) as last:
            for number in range(1, 10**9):
                os.pwrite(large.fileno(), b"%09d" % number, places.randrange(SLOTS) * SLOT_BYTES)
                os.fdatasync(large.fileno())
                os.pwrite(last.fileno(), b"%09d" % number, 0)
                os.fdatasync(last.fileno())
                if ended.is_set():
                    return

    (folder / "large").write_bytes(b"0" * SLOTS * SLOT_BYTES)
    (folder / "last").write_bytes(b"0" * 9)
    os.sync()
    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def numbers_after(count):
    places, numbers = Random(SEED), [0] * SLOTS
    for number in range(1, count + 1):
        numbers[places.randrange(SLOTS)] = number
    return numbers


def back_up(node, target):
    """Return the number of the last write in a backup, which must have exactly the writes up to that."""
    job = BackupJob(f'cp -r "$1" {target}', DEADLINE_S)
    wanted = SandboxJob(TrialRequest("", DEADLINE_S, {"PATH": os.environ["PATH"]}), backup=job, is_drill=False)
    (node.state / "m" / TRIAL_WANTED).write_bytes(request_line("trial", 1, to_json(wanted)))
    outcome = run_trial_process(node)
    assert outcome["good"], outcome
    large, last = (target / "large").read_bytes(), int((target / "last").read_bytes())
    numbers = [int(large[slot * SLOT_BYTES :][:9]) for slot in range(SLOTS)]
    assert numbers in (numbers_after(last), numbers_after(last + 1))
    return last


@pytest.mark.parametrize("options", [("--exclude", "*.pid"), ("--image", "128M")], ids=["files", "image"])
def test_the_backup_of_a_primary_is_its_replica_at_one_moment(options, tmp_path):
    with TwoNodes("mlp", *options) as nodes:
        one, two = begin(nodes)
        (one.data / "server.pid").touch()
        two.kill()
        one.wait("alone", lambda status: status["gate"] == "alone")
        with numbering(one.data):
            lasts = [back_up(one, tmp_path / "first"), back_up(one, tmp_path / "second")]
            two.start()  # Its resync freezes and thaws changes, too.
            lasts.append(back_up(one, tmp_path / "third"))
        assert 0 < lasts[0] < lasts[1] < lasts[2]
        assert (tmp_path / "first/server.pid").exists() == ("--image" in options)
        one.wait_in_sync()
        assert one.ctl("verify")["equal"]


def test_a_gentle_verify_finds_rot_in_large_and_in_busy_files_and_nothing_else():
    def differing():
        number = ask_agent_to_verify_gently(one.state / "m" / SOCKET)
        job = one.wait("done", lambda status: status["job"]["number"] == number and status["job"]["state"] != "running")
        findings = job["job"]["result"]["findings"]
        return {finding["path"] for finding in findings if finding["kind"] != "changing"}

    def rot(name, at):
        file = two.backing / name
        before = file.stat()
        subprocess.run(["dd", f"of={file}", "bs=1", f"seek={at}", "conv=notrunc,fsync"], input=b"x", check=True)
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))

    with TwoNodes("mgv") as nodes:
        one, two = begin(nodes)
        (one.data / "cold").write_bytes(b"0" * (40 << 20))
        with numbering(one.data):
            os.truncate(one.data / "last", 100)
            assert [differing() for _ in range(3)] == [set()] * 3
            assert one.status()["findings"] == []
            rot("cold", 30 << 20)
            rot("last", 50)
            assert differing() == {"cold", "last"}
        for node in (one, two):
            node.wait("told", lambda status: [item["code"] for item in status["findings"]] == ["replicas-differ"])
