# SPDX-License-Identifier: Apache-2.0
"""An application starts on a clone of the secondary's replica, while the primary writes; nobody else notices."""

from __future__ import annotations

import asyncio
import filecmp
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count, takewhile
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from farmd.base.errors import FarmError, Refused
from farmd.base.files.handles import scoped
from farmd.base.net.rpc import Line
from farmd.base.net.rpc_format import answer_or_error, request_line
from farmd.base.privacy import unmarked
from farmd.config.mirror.reader import IMAGE_FILE, SOCKET, TRIAL_RESULT, TRIAL_RUNNING, TRIAL_WANTED
from farmd.mirror.connection.agent_calls import TrialRequest
from farmd.mirror.node import trial
from farmd.mirror.node.local.clone import DirectoryClone, ImageClone
from farmd.mirror.sandbox.job import SandboxJob
from tests.mirror.support.nodes import DEADLINE_S, MirrorNode, TwoNodes, begin, equal
from tests.mirror.support.power import Disk
from tests.mirror.support.sharing import Xfs

pytestmark = [pytest.mark.root, pytest.mark.lab]
rotates = pytest.mark.rotates(1, group="variants")

LOOK = """\
#!/bin/sh
read a <a; read b <b
echo mine >a
cat /proc/net/dev
touch /etc/farmd-trial || exit 3
(sleep 600 &)
echo "$a $b"
"""


@contextmanager
def counting(folder: Path) -> Iterator[list[float]]:
    """Somebody writes a number into `a`, then into `b`, again and again. How long each write took, in seconds."""
    took, ended = [0.0], threading.Event()

    def write() -> None:
        number = 0
        with (folder / "a").open("r+b", buffering=0) as a, (folder / "b").open("r+b", buffering=0) as b:
            while not ended.is_set():
                number += 1
                for file in (a, b):
                    began = time.monotonic()
                    os.pwrite(file.fileno(), b"%09d\n" % number, 0)
                    took.append(time.monotonic() - began)

    for name in ("a", "b"):
        (folder / name).write_text("000000000\n")
    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield took
    finally:
        ended.set()
        thread.join()


def want(node: MirrorNode, script: str, **environment: str) -> subprocess.Popen[bytes]:
    """What farmd does."""
    folder = node.state / "m"
    wanted = {"script": script, "within_s": 60, "environment": {"PATH": os.environ["PATH"], **environment}}
    (folder / TRIAL_WANTED).write_bytes(request_line("trial", 1, wanted))
    return tidy(node)


def tidy(node: MirrorNode) -> subprocess.Popen[bytes]:
    """The process as farmd starts it."""
    return subprocess.Popen([sys.executable, "-P", "-m", "farmd.mirror.node.trial", str(node.state / "m")])


def result(node: MirrorNode, process: subprocess.Popen[bytes]) -> dict[str, Any]:
    """What came of it; it leaves nothing else."""
    assert process.wait(DEADLINE_S) == 0
    assert not list(node.home.glob(".*.farmd-trial"))
    assert not (node.state / "m" / TRIAL_RUNNING).exists()
    told = answer_or_error(json.loads((node.state / "m" / TRIAL_RESULT).read_text()))
    return {"good": False, "said": f"{told.subject}: {told.cause}"} if isinstance(told, FarmError) else told


def test_a_clone_is_the_replica_at_one_moment_and_what_happens_to_it_stays_in_its_room() -> None:
    with TwoNodes("mtr") as nodes:
        begin(nodes)
        with counting(nodes.one.data) as took:
            for _ in range(3):
                told = result(nodes.two, want(nodes.two, LOOK))
                assert told["good"], (told, (nodes.two.state / "m/trial.log").read_text())
                a, b = map(int, unmarked(told["said"]).split())
                assert 0 < b <= a <= b + 1, "each number is in `a` before it is in `b`"
            assert max(took) < DEADLINE_S / 10, "the primary's writes go on"
        seen = (nodes.two.state / "m/trial.log").read_text()
        assert re.findall(r"(\w+):", seen) == ["lo"], "there is no other network"
        assert not Path("/etc/farmd-trial").exists()
        equal(nodes)

        # Killed at any moment, it leaves a clone that the next run throws away.
        process = want(nodes.two, "#!/bin/sh\nexec sleep 600\n")
        place = nodes.two.home / ".data.farmd-trial"
        end = time.monotonic() + DEADLINE_S
        while not (place / "farmd-clone/a").exists():
            assert time.monotonic() < end
            time.sleep(0.01)
        process.send_signal(signal.SIGKILL)
        process.wait()
        assert place.exists()
        told = result(nodes.two, tidy(nodes.two))
        assert (told["good"], told["said"]) == (False, "the drill: it was interrupted")

        told = result(nodes.two, want(nodes.two, "no first line with #!"))
        assert re.fullmatch(r"the sandbox cannot run the script: /run/farmd/trial: Exec format error", told["said"])

        # It ends when the replica is no standby in sync any more.
        process = want(nodes.two, "#!/bin/sh\ntouch begun; exec sleep 600\n")
        nodes.two.wait("the script runs", lambda _: (place / "farmd-clone/begun").exists())
        nodes.one.ctl("swap")
        assert "the standby is needed" in result(nodes.two, process)["said"]

        # A primary is not tried.
        assert "not in sync with a primary" in result(nodes.two, want(nodes.two, LOOK))["said"]


@pytest.mark.parametrize("is_late", [False, True], ids=["between two rounds", "before the sandbox starts"])
@pytest.mark.parametrize(
    "attack",
    [
        "cd .data.farmd-trial && ln -sfn $HOME/roots/file $(find . -name file)",
        "mv .data.farmd-trial away; mkdir -p .data.farmd-trial/farmd-clone; cd .data.farmd-trial;"
        "ln -s $HOME/roots/file .; ln -s $HOME/roots/file farmd-clone",
        "mv .data.farmd-trial away; mkdir .data.farmd-trial; ln -s $HOME/roots .data.farmd-trial/farmd-clone",
        "mv data away; ln -s $HOME/roots data",
    ],
    ids=["a file", "the folder", "the clone", "the directory"],
)
def test_the_owner_of_the_data_cannot_lead_a_trial_to_other_files(
    attack: str, is_late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That user also owns the folder above the directory, as PostgreSQL's user does on Debian."""

    def act() -> None:
        subprocess.run(["sh", "-c", attack], cwd=data.parent, user="nobody", env={"HOME": name}, check=False)

    async def two_rounds(_: Path, clones: list[DirectoryClone]) -> int:
        clones[0].copy_changes()
        with (data / "file").open("w") as file:
            if not is_late:
                act()
            file.write("the user's")
        clones[0].copy_changes()
        return 0

    async def sandbox(job, log, run=trial._run_sandbox):
        if is_late:
            act()
        return await run(job, log)

    with TemporaryDirectory() as name:
        top, data, roots = Path(name), Path(name, "home/data"), Path(name, "roots/file")
        top.chmod(0o755)
        for file in (data / "file", roots):
            file.parent.mkdir(parents=True)
            file.write_text("untouched")
        subprocess.run(["chown", "-R", "nobody", data.parent], check=True)
        monkeypatch.setattr(trial, "_clone_one_moment", two_rounds)
        monkeypatch.setattr(trial, "_run_sandbox", sandbox)
        monkeypatch.setattr(trial, "_watch", lambda *_, **__: asyncio.Event().wait())
        monkeypatch.setattr(Line, "connect", AsyncMock(return_value=Mock(listen=AsyncMock())))
        monkeypatch.setattr(trial, "backing", lambda *_: data)
        config: Any = SimpleNamespace(directories=[SimpleNamespace(path=str(data), image_bytes=0)])
        with suppress(FarmError, OSError):
            asyncio.run(
                trial._run_drill(top, config, SandboxJob(TrialRequest("#!/bin/sh\necho trial >file\n", 60, {})))
            )

        assert roots.read_text() == "untouched"


@pytest.mark.parametrize(("disk", "options"), [(Disk, "--image 128M"), (Xfs, "--image 128M"), (Disk, "")])
@rotates
def test_a_clone_has_all_that_was_synced_until_one_moment(disk: type[Disk], options: str) -> None:
    """Somebody writes each number to the next of 64 places in a file. A clone of two times has a gap in its numbers."""
    places, apart, ended = 64, 1 << 18, threading.Event()
    look = f"""#!/bin/sh
echo $(for n in $(seq 0 {places - 1}); do dd if=ring bs=10 count=1 skip=$((n * {apart}))B status=none; done | sort |
    sed -n '1p;$p')
echo mine >ring; sync ring
"""

    def write(fd: int, numbers: Iterable[int]) -> None:
        for number in takewhile(lambda _: not ended.is_set(), numbers):
            os.pwrite(fd, b"%09d\n" % number, number % places * apart)
            os.fdatasync(fd)

    with TwoNodes("mti", *options.split(), disks={2: "512M"}, disk=disk) as nodes:
        begin(nodes)
        (nodes.one.data / "ring").write_bytes(os.urandom(places * apart))
        with scoped(os.open(nodes.one.data / "ring", os.O_RDWR)) as fd, ThreadPoolExecutor(1) as writer:
            write(fd, range(places))
            writing = writer.submit(write, fd, count(places))
            try:
                for _ in range(3):
                    before = int(os.pread(fd, 10, 0)) - 1
                    told = result(nodes.two, want(nodes.two, look))
                    assert told["good"], told
                    oldest, newest = map(int, unmarked(told["said"]).split())
                    assert (newest - oldest, newest >= before) == (places - 1, True)
            finally:
                ended.set()
            writing.result()
        assert nodes.one.ctl("verify")["equal"], "what the trial wrote is not in the replica"
        assert f"{nodes.two.home}/.data" not in subprocess.check_output(["losetup"], text=True)


STAND_IN = """\
import time
from pathlib import Path
from farmd.base.drill_program import NodeVerdict, serve

HERE = Path(__file__).parent

def run(drill):
    (clone,) = map(Path, drill.clones.values())
    rows = (clone / "rows").read_text()
    (clone / "rows").write_text("the drill's")
    (HERE / "started").touch()
    while (HERE / "hang").exists():
        time.sleep(0.1)
    return NodeVerdict(True, rows)

def clean(drill):
    if (HERE / "stuck").exists():
        raise OSError("the engine hangs")
    (HERE / "started").unlink(missing_ok=True)

serve(lambda drill: "", run, clean)
"""


@pytest.mark.parametrize("options", ["", "--image 128M"])
def test_a_drill_program_gets_the_clone_and_owes_its_clean_up_until_that_succeeds(tmp_path, monkeypatch, options):
    def want_program():
        program = {"python_module": "stand_in", "module": tmp_path.name}
        wanted = {"script": "", "within_s": 60, "environment": {}, "program": program}
        (nodes.two.state / "m" / TRIAL_WANTED).write_bytes(request_line("trial", 1, wanted))
        return tidy(nodes.two)

    (tmp_path / "stand_in.py").write_text(STAND_IN)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    started = tmp_path / "started"
    with TwoNodes("mtp", *options.split(), disks={2: "512M"}) as nodes:
        begin(nodes)
        (nodes.one.data / "rows").write_text("42 rows")
        subprocess.run(["sync", "--file-system", nodes.one.data], check=True)
        assert (result(nodes.two, want_program())["said"], started.exists()) == ("42 rows", False)

        for name in ("hang", "stuck"):
            (tmp_path / name).touch()
        process = want_program()
        nodes.two.wait("the program runs", lambda _: started.exists())
        process.kill()
        process.wait()
        assert "the engine hangs" in result(nodes.two, tidy(nodes.two))["said"]
        assert started.exists()
        (tmp_path / "stuck").unlink()
        result(nodes.two, tidy(nodes.two))
        assert not started.exists()
        assert nodes.one.ctl("verify")["equal"]


@rotates
def test_what_changes_in_an_image_after_the_first_round_is_cloned_or_ends_the_trial() -> None:
    def clone(name: str, *, then: Callable[[], object]) -> Path:
        class Overtaken(ImageClone):
            def copy_changes(self) -> None:
                is_first = not (self.place / IMAGE_FILE).exists()
                super().copy_changes()
                if is_first:
                    then()

        async def with_agent():
            line = await Line.connect(two.state / "m" / SOCKET, "the agent")
            listening = asyncio.create_task(line.listen(lambda _: None))
            try:
                clones = [Overtaken(two.data, two.home / name)]
                await trial._clone_one_moment(trial._StreamControl(line, clones, is_primary=False), clones)
            finally:
                line.close()
                listening.cancel()

        asyncio.run(with_agent())
        return two.home / name / IMAGE_FILE

    def change() -> None:
        script = "rm gone; head -c 3M /dev/urandom >new; sync -f .; fstrim .; fsfreeze -f ."
        subprocess.run(["sh", "-ec", script], cwd=one.data, check=True)

    def resync() -> None:
        before = one.status()["last_resync"]
        one.api().order_mirror("m", "resync", {})
        one.wait("compared", lambda status: status["last_resync"] != before and status["in_sync"])

    with TwoNodes("mtz", "--image", "32M", disks={2: "128M"}) as nodes:
        one, two = nodes.nodes
        (one.data / "gone").write_bytes(os.urandom(5 << 20))
        begin(nodes)
        try:
            assert filecmp.cmp(clone("changed", then=change), two.data / IMAGE_FILE, shallow=False)
        finally:
            subprocess.run(["fsfreeze", "-u", one.data], check=False)
        with pytest.raises(Refused, match="a resync has changed it"):
            clone("compared", then=resync)
