# SPDX-License-Identifier: Apache-2.0
"""Two nodes of a mirror as users have them: farmd and `farmctl mirror`, each in a network namespace, joined by a cable.

Here farmd takes mirrors over and passes orders on, but does not start a killed one again: the tests say when a node
comes back. `test_supervised.py` is about farmd's care.

Both share this machine's mounts: a killed node keeps its page cache, as after a crash of its processes. With
`disks` they have a file system of its own, whose power can fail. With `second` they replicate two directories, `data`
and `wal`, of which the second is on another file system.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

import pytest

from farmd.base.errors import DaemonUnreachable, TimedOut
from farmd.base.files.handles import scoped
from farmd.client import Client
from farmd.cluster.protocol.values.binary import voter_set_text
from farmd.config.mirror.reader import FILE, WANTED, load
from farmd.interfaces.cli.mirror.render import mirror_summary
from farmd.mirror.datapath import guard_mounts
from farmd.mirror.datapath.directories import guard_all
from farmd.mirror.datapath.guard_mounts import is_guarded
from farmd.mirror.datapath.mount_places import BACKING, fuse_point, mounts
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import first_voter_set
from farmd.registers.voter_disk import VOTER_SET_FILE
from tests import forkserver
from tests.mirror.support import far_link
from tests.mirror.support.logpair import live_journal
from tests.mirror.support.pair import stop
from tests.mirror.support.power import Disk
from tests.mirror.support.trees import differences
from tests.promises import never

DEADLINE_S = 60.0
_UNMUTATED = {"PYTHONPATH": os.environ.get("PYTHONPATH", "")}
"""Lets farmctl be forked also inside of `mutated`."""
_UNHEALTHY = 3
"""farmctl's exit code when `verify` finds something."""


class Failed(Exception):
    """farmctl's exit code and what it said."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(f"exit {code}: {text}")
        self.code, self.text = code, text


def _run(*command: str | Path) -> None:
    subprocess.run([str(word) for word in command], check=True, capture_output=True, timeout=30)


class MirrorNode:
    """One node."""

    def __init__(self, number: int, base: Path, tag: str) -> None:
        self.number = number
        self.netns = f"{tag}n{number}"
        self.address = f"10.93.0.{number}"
        self.home = base / f"node{number}"
        self.state = self.home / "state"
        """Its folder of mirrors. That of farmd is elsewhere, so that it has nothing open on a disk that loses power."""
        self.run = base / f"farmd{number}"
        self._farmd: forkserver.Process | None = None
        self.supervised = False
        """Whether farmd starts a killed node again, as it does for users."""
        self.disk: Disk | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self.second = base / f"second{number}"
        self.wal_disk: Disk | None = None
        self.several = False
        self.below = ""
        """A folder between the second file system and its directory."""

    @property
    def places(self) -> dict[str, Path]:
        """What it replicates, by name, as `create` is told."""
        only = {"data": self.home / "data"}
        return only | {"wal": self.second / self.below / "wal"} if self.several else only

    @property
    def directories(self) -> list[Path]:
        """What is in those directories now: as programs see them on the primary, else the replica below their guard
        mounts.

        If the agent is stopped, this mounts the replicas as the agent would.
        """
        folder = self.state / "m"
        end = time.monotonic() + DEADLINE_S
        while is_guarded(self.places["data"]) and not guard_mounts.own_mounts(folder):
            if not self.pids():
                guard_mounts.open_replicas(load(folder), folder)
                break
            # `stop` returns when the agent has unmounted, a moment before its process ends.
            assert time.monotonic() < end, "the agent runs without its mounts"
            time.sleep(0.01)
        below = self.backing
        return [
            (below / name if self.several else below) if is_guarded(place) else place
            for name, place in self.places.items()
        ]

    @property
    def replicas(self) -> list[Path]:
        """Each directory below `backing`, also on a primary."""
        return [self.backing / name if self.several else self.backing for name in self.places]

    @property
    def backing(self) -> Path:
        """Where its agent writes to the replica."""
        return mounts(self.state / "m") / BACKING

    @property
    def point(self) -> Path:
        """Where its agent mounts the FUSE file system."""
        return fuse_point(self.state / "m")

    @property
    def data(self) -> Path:
        """The first of them."""
        return self.directories[0]

    @property
    def wal(self) -> Path:
        """The second one."""
        return self.directories[1]

    def make_folders(self) -> None:
        """Its home, with the directory to replicate."""
        for folder in self.places.values():
            folder.mkdir(parents=True, exist_ok=True)
            for each in (folder, folder.parent):
                each.chmod(0o755)

    def start_farmd(self) -> None:
        """A farmd without a farm."""
        self.run.mkdir(exist_ok=True)
        self.state.mkdir(exist_ok=True)
        if not (self.run / "mirrors").is_symlink():
            (self.run / "mirrors").symlink_to(self.state)
        words = [f'name = "server{self.number}"', 'api_socket = "api.sock"', 'state_dir = "."']
        (self.run / "farm.toml").write_text("\n".join(["[node]", *words, ""]))
        command = ["farmd.daemon", "--config", str(self.run / "farm.toml")]
        with (self.run / "log").open("ab") as log:
            self._farmd = forkserver.start(*command, netns=self.netns, stdout=log, stderr=log)

    def wait_for_farmd(self) -> None:
        """Until it answers."""
        end = time.monotonic() + DEADLINE_S
        while not (self.run / "api.sock").exists():
            assert time.monotonic() < end, (self.run / "log").read_text()
            time.sleep(0.02)

    def kill_farmd(self) -> None:
        """kill -9; its mirrors go on."""
        if self._farmd is not None:
            self._farmd.kill()
            self._farmd.wait()
            (self.run / "api.sock").unlink(missing_ok=True)
            self._farmd = None

    def unguard(self) -> None:
        """As after a reboot: nothing that the mirror mounted is there any more. The node must be stopped."""
        guard_mounts.unguard(load(self.state / "m"), self.state / "m")
        (self.state / "m" / "covered-in").write_text("an earlier boot")

    def mount_second(self, kind: str, disk: Callable[[], Disk]) -> None:
        """A file system for its second directory: `tmpfs`, or `ext4` on a disk whose power can fail."""
        self.several = True
        if kind == "ext4":
            self.wal_disk = disk()
            self.wal_disk.make()
        else:
            self.second.mkdir()
            _run("mount", "-t", "tmpfs", "-o", "size=512m", "wal", self.second)

    def ctl(self, verb: str, *arguments: str, code: int = 0, within: tuple[str, ...] = ()) -> dict[str, Any]:
        """`farmctl VERB m --json` in the group of VERB, and its data; raises Failed if it does not exit with `code`.

        `within` runs the command, in a mount namespace of its own for one.
        """
        words = ["farmd.interfaces.cli", *command_for(verb), "m", "--json", *arguments]
        where = {"FARMCTL_SOCKET": str(self.run / "api.sock")} | _UNMUTATED
        done = forkserver.run(*words, netns=self.netns, within=within, env=where, timeout_s=120)
        if done.returncode != code:
            raise Failed(done.returncode, done.stderr + self.log())
        if verb == "start" and not self.supervised:
            (self.state / "m" / WANTED).unlink(missing_ok=True)
        answers_twice = verb == "resync" and "--dry-run" not in arguments
        first = done.stdout.partition("\n")[0] if answers_twice else done.stdout
        data: dict[str, Any] = json.loads(first)["data"] if first and code in (0, 3) else {}
        return (data.get("mirror", {}) if verb == "status" else data) | {"stderr": done.stderr}

    def refused(self, verb: str, *arguments: str) -> str:
        """The order is refused (exit 8); what is said."""
        return str(self.ctl(verb, *arguments, code=8)["stderr"])

    def status(self) -> dict[str, Any]:
        """As `farmctl status --verbose` has it."""
        status = self.api().mirror("m").data
        assert f"node {self.number}" in mirror_summary(status), "what a node says can be written for people"
        return status

    def api(self) -> Client:
        """What farmctl talks to, for whoever counts milliseconds."""
        return Client(self.run / "api.sock", 60.0)

    def wait(self, what: str, is_so: Callable[[dict[str, Any]], bool], within_s: float = DEADLINE_S) -> dict[str, Any]:
        """Poll the status until `is_so`."""
        end = time.monotonic() + within_s
        while not is_so(status := self.api().mirror("m").data):
            assert time.monotonic() < end, f"node {self.number} is not {what}: {status}\n{self.log()}"
            time.sleep(0.05)
        return status

    def wait_in_sync(self, within_s: float = DEADLINE_S) -> dict[str, Any]:
        """Until both replicas are equal, as this node sees it."""
        return self.wait("in sync", lambda status: bool(status["in_sync"]), within_s)

    def start(self, within: tuple[str, ...] = ()) -> None:
        """As `farmctl mirror start`, but as a child of the test, with its environment; `within` as in `ctl`."""
        enter = ["nsenter", f"--net=/run/netns/{self.netns}", *within]
        command = [*enter, sys.executable, "-m", "farmd.mirror.node", str(self.state / "m")]
        self.forget()
        options: dict[str, Any] = {"stdin": subprocess.DEVNULL, "start_new_session": True}
        with (self.state / "m/log").open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, **options)
        end = time.monotonic() + DEADLINE_S
        while True:
            with contextlib.suppress(DaemonUnreachable, TimedOut):
                if self.api().mirror("m").data["role"] not in ("starting", "stopped"):
                    return
            assert time.monotonic() < end, f"node {self.number} does not start: {self.log()}"
            time.sleep(0.02)

    def forget(self) -> None:
        """Its process, which has ended."""
        if self._process is not None:
            self._process.wait(DEADLINE_S)
        self._process = None

    def data_path_pid(self) -> int:
        """Its data path's process, which a primary has."""
        pid = self.api().mirror("m").data["data_path_pid"]
        assert pid is not None, "no data path"
        return int(pid)

    def pids(self) -> list[int]:
        """The process ids of this node's agent and its children."""
        if not (self.state / "m/lock").exists():
            return []
        pattern = f"farmd.mirror.node ({self.state}|{self.run}/mirrors)/m"
        found = subprocess.run(["pgrep", "-f", pattern], capture_output=True, text=True)
        main = [int(word) for word in found.stdout.split()]
        children: list[int] = []
        for pid in main:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # It has just ended.
                children += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
        return main + children

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Inside, its agent stands still, so it cannot mend one step of a fault before the next."""
        agent = self.pids()[0]
        stop(agent)
        try:
            yield
        finally:
            os.kill(agent, signal.SIGCONT)

    def wait_for_empty_log(self) -> None:
        """Until both disks have all that this primary has written."""

        def is_empty(status: dict[str, Any]) -> bool:
            log = live_journal(self.state / "m/journal", bytes.fromhex(status["mirror"]))
            return not (log.marks or log.everything)

        self.wait("rid of its marks", is_empty)

    def kill(self) -> None:
        """kill -9 of all of its processes at once."""
        pids = self.pids()
        assert pids, "the node does not run"
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        end = time.monotonic() + DEADLINE_S
        while any(_alive(pid) for pid in pids):
            assert time.monotonic() < end
            time.sleep(0.01)

    def lose_power(self) -> None:
        """All of its processes end and what was not synced is gone. Its database must have ended before."""
        assert self.disk is not None
        if self.pids():
            self.kill()
        for disk in filter(None, (self.disk, self.wal_disk)):
            disk.lose()

    def power_on(self) -> None:
        """Its disk is there again and guarded, as systemd does it; nothing of it runs."""
        assert self.disk is not None
        for disk in filter(None, (self.disk, self.wal_disk)):
            disk.mount()
        assert [error for _, error in guard_all(self.state)] == [None] * len(self.places)

    def end(self) -> None:
        """End farmd and the mirror's processes, as far as they run."""
        self.kill_farmd()
        if self.pids():
            self.kill()
        self.forget()

    def take_away(self) -> None:
        """Remove its mounts, its network namespace and its disks."""
        for _ in range(4):
            subprocess.run(["umount", "-l", *map(str, self.places.values())], capture_output=True, check=False)
        guard_mounts.close_replicas(self.state / "m")
        subprocess.run(["ip", "netns", "delete", self.netns], capture_output=True, check=False)
        try:
            if self.disk is not None:
                self.disk.unmount()
        finally:
            if self.several:
                self.wal_disk.unmount() if self.wal_disk else _run("umount", "-l", self.second)

    def log(self, most_chars: int = 3000) -> str:
        """The end of its log."""
        path = self.state / "m/log"
        return path.read_text(errors="replace")[-most_chars:] if path.exists() else ""


def command_for(verb: str) -> list[str]:
    """The words of farmctl's command that does this to a standalone mirror."""
    return {"status": ["status"], "promote": ["node", "promote"], "swap": ["switchover"]}.get(verb, ["mirror", verb])


def _alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except (FileNotFoundError, ProcessLookupError):
        return False


VOTERS = "voters:1=10.93.0.1:7901,2=10.93.0.1:7902,3=10.93.0.1:7903"
"""An arbiter for `TwoNodes`: three voters of a farm, each started by `start_witness`."""


class TwoNodes:
    """A mirror `m` that is created and started on both nodes; nobody is primary yet. Both see the arbiter's file."""

    def __init__(
        self,
        tag: str,
        *options: str,
        tls: bool = True,
        arbiter: str | None = None,
        disks: Mapping[int, str] | None = None,
        disk: Callable[[Path, Path, str], Disk] = Disk,
        peers: Mapping[int, str] | None = None,
        second: str = "",
        below: str = "",
        round_trip_ms: float = 0,
        **values: float,
    ) -> None:
        """`disks`: sizes, for nodes with a `disk` of their own; `peers`: where a node reaches its peer, if not
        directly; `second`: of which kind a second directory's file system is; `values` go into both mirror.toml.
        """
        tag = f"{tag}{os.getpid() % 100_000}"  # two runs on one machine do not meet
        self.tag, self._options, self._tls, self._arbiter = tag, options, tls, arbiter
        self._second = second
        self._round_trip_ms = round_trip_ms
        self._far_link = contextlib.ExitStack()
        self._disks, self._peers, self._values = disks or {}, peers or {}, values
        self._disk = disk
        self._witnesses: dict[int, subprocess.Popen[bytes]] = {}
        """By port."""
        self.base = Path(tempfile.mkdtemp(prefix=f"mirror-{tag}-", dir=os.environ.get("TMPDIR", "/var/tmp")))
        self.base.chmod(0o755)
        self.one, self.two = (MirrorNode(number, self.base, tag) for number in (1, 2))
        self.nodes = (self.one, self.two)
        self.one.below = self.two.below = below

    def __enter__(self) -> TwoNodes:
        try:
            self._plug_in()
            self._cable()
            for node in self.nodes:
                node.start_farmd()
            for node in self.nodes:
                node.wait_for_farmd()
            self._create()
            with ThreadPoolExecutor() as pool:
                list(pool.map(lambda node: node.ctl("start"), self.nodes))
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def _plug_in(self) -> None:
        for node in self.nodes:
            if node.number in self._disks:
                node.disk = self._disk(self.base / f"disk{node.number}", node.home, self._disks[node.number])
                node.disk.make()
            if self._second:
                place = (self.base / f"second{node.number}.image", node.second, "512M")
                node.mount_second(self._second, partial(self._disk, *place))
            node.make_folders()

    def _cable(self) -> None:
        for node in self.nodes:
            _run("ip", "netns", "add", node.netns)
        ends = [f"{self.tag}v{node.number}" for node in self.nodes]
        if self._round_trip_ms:
            fds = [self._far_link.enter_context(scoped(far_link.open_device(end))) for end in ends]
            self._far_link.enter_context(far_link.carrying(self._round_trip_ms, *fds))
        else:
            _run("ip", "link", "add", ends[0], "type", "veth", "peer", ends[1])
        for node, end in zip(self.nodes, ends, strict=True):
            mtu = ("mtu", str(far_link.MTU)) if self._round_trip_ms else ()
            _run("ip", "link", "set", end, "netns", node.netns, *mtu)
            _run("ip", "-n", node.netns, "addr", "add", f"{node.address}/24", "dev", end)
            _run("ip", "-n", node.netns, "link", "set", end, "up")
            _run("ip", "-n", node.netns, "link", "set", "lo", "up")

    def _create(self) -> None:
        identity: list[str] = []
        keys = self.base / "keys"
        arbiter = self._arbiter or f"file:{self.base}/register"
        if self._tls:
            self.one.ctl("keygen", "--out", str(keys))
        for node, other in ((self.one, self.two), (self.two, self.one)):
            place = [word for each in node.places.values() for word in ("--directory", str(each))]
            place += ["--number", str(node.number), "--arbiter", arbiter, *self._options]
            place += ["--listen", f"{node.address}:7800"]
            place += ["--peer", self._peers.get(node.number, f"{other.address}:7800")]
            place += ["--keys", str(keys / f"node-{node.number}")] if self._tls else ["--no-tls"]
            made = node.ctl("create", *place, *identity)
            identity = ["--id", made["mirror"]]
            path = node.state / "m" / FILE
            path.write_text("".join(f"{key} = {value}\n" for key, value in self._values.items()) + path.read_text())

    def start_witness(self, port: int = 7900) -> None:
        """The third machine, for `arbiter="witness:10.93.0.1:7900"`; here it lives in the first node's namespace.

        Or one of the farm's voters `VOTERS`.
        """
        folder = self.base / f"witness{port}/registers"
        folder.mkdir(parents=True, exist_ok=True)
        command = ["nsenter", f"--net=/run/netns/{self.one.netns}", sys.executable, "-m", "farmd.registers.server"]
        command += ["--listen", f"{self.one.address}:{port}", "--folder", str(folder)]
        command += ["--keys", str(self.base / "keys/witness")]
        if f":{port}" in VOTERS:
            folder.with_name(VOTER_SET_FILE).write_text(
                voter_set_text(first_voter_set(frozenset(map(NodeId, (1, 2, 3)))))
            )
        else:
            command.append("--alone")
        self._witnesses[port] = subprocess.Popen(command, stderr=subprocess.DEVNULL)

    def kill_witness(self, port: int = 7900) -> None:
        """If it runs."""
        if (witness := self._witnesses.pop(port, None)) is not None:
            witness.kill()
            witness.wait()

    def differences(self) -> list[str]:
        """What both replicas have unlike, in all directories, looked at from outside."""
        copies = zip(self.one.directories, self.two.directories, strict=True)
        return [each for one, two in copies for each in differences(one, two)]

    def cut(self) -> None:
        """Pull the cable."""
        _run("ip", "-n", self.one.netns, "link", "set", f"{self.tag}v1", "down")

    def deafen(self, node: MirrorNode, but: tuple[int, int] | None = None) -> None:
        """Nothing reaches `node` any more, `but` TCP from and to these ports; what it sends still arrives."""
        rules = "add table inet deaf; add chain inet deaf in { type filter hook input priority 0; policy drop; }"
        if but is not None:
            rules += f"; add rule inet deaf in tcp sport {but[0]} tcp dport {but[1]} accept"
        _run("ip", "netns", "exec", node.netns, "nft", rules)

    def mend(self) -> None:
        """Plug it in again, and let everybody hear."""
        for node in self.nodes:
            delete = ["ip", "netns", "exec", node.netns, "nft", "delete table inet deaf"]
            subprocess.run(delete, capture_output=True, check=False)
        _run("ip", "-n", self.one.netns, "link", "set", f"{self.tag}v1", "up")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            for node in self.nodes:
                with contextlib.suppress(OSError):  # Its disk may be dead.
                    error.add_note(f"---- the log of node {node.number}\n{node.log()}")
        with contextlib.ExitStack() as steps:  # The last one runs first, and each runs even if another has failed.
            for node in self.nodes:
                steps.callback(node.take_away)
            steps.callback(self._far_link.close)
            for node in self.nodes:
                steps.callback(node.end)
            for port in self._witnesses:
                steps.callback(self.kill_witness, port)
        if error is None:
            shutil.rmtree(self.base, ignore_errors=True)
        else:
            left = [str(node.places["data"]) for node in self.nodes]
            subprocess.run(["rm", "-rf", "--one-file-system", *left], check=False)


@contextlib.contextmanager
def mutated(folder: Path, lines: str) -> Iterator[None]:
    """Inside, all Python processes but farmctl run `lines` first: a safeguard taken away, or a death at a line."""
    (folder / "sitecustomize.py").write_text(lines)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
        yield


def begin(nodes: TwoNodes) -> tuple[MirrorNode, MirrorNode]:
    """Promote the first node, and wait until both replicas are equal. Returns the primary and the secondary."""
    nodes.one.ctl("promote", "--accept", "first", "--yes")
    nodes.one.wait_in_sync()
    nodes.two.wait_in_sync()
    return nodes.nodes


def fail_over(primary: MirrorNode, secondary: MirrorNode) -> None:
    """Kill the primary, and promote the secondary when it has noticed that."""
    primary.kill()
    status = secondary.wait("alone", lambda status: not status["peer"]["connected"])
    secondary.ctl("promote", *(("--accept", "second-primary") if status["arbiter"] == "operator" else ()))


def equal(nodes: TwoNodes, primary: MirrorNode | None = None) -> None:
    """Both replicas are equal, by `verify` and looked at from outside. Without `primary`: whoever is it."""
    if primary is None:
        primary = next(node for node in nodes.nodes if node.status()["role"] == "primary")
    for node in (primary, nodes.two if primary is nodes.one else nodes.one):
        node.wait_in_sync()
    try:
        primary.ctl("verify")
    except Failed as error:
        never(error.code == _UNHEALTHY and error.text, "verify finds that the replicas differ")
        raise
    never(nodes.differences(), "the replicas differ")
