# SPDX-License-Identifier: Apache-2.0
"""Breaks things on a farm, one after the other, and writes down what each story said.

`python -m tests.lab.storyfaults` does all of it and prints each story. `--only NAME` does some.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType

from farmd.base.errors import FarmError
from farmd.host import processes
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.netns import ProcessRole
from farmd.lab.plan import VIP, LabPlan
from farmd.model.storydata import StoryData
from farmd.status.stories.book import FIRST_MS
from farmd.status.stories.moments import utc_ms
from tests.lab.application import PORT, LabModule

NODE = "node2"
"""Where things break."""
_TOLD_S = 60.0
_WELL_S = 120.0

_WEB = f"""\
max_loop = 1000
script_timeout = "3s"
failover = "full: if (custom.queue == down) then restart();"
[[check]]
script = "check-queue"
name = "check-queue"
interval = "500ms"
timeout = "3s"
fall = 2
[[check]]
http = "http://{VIP}:{PORT}/"
name = "page"
status = 200
text = "node"
slower_than = "1500ms"
interval = "300ms"
timeout = "3s"
fall = 2
[[check]]
tcp = "{VIP}:{PORT}"
interval = "300ms"
timeout = "2s"
fall = 2
[[check]]
ping = "@GATEWAY@"
interval = "300ms"
timeout = "1s"
fall = 2
[[check]]
interface = "extra0"
interval = "500ms"
fall = 1
[[check]]
module = "db"
interval = "300ms"
fall = 1
"""
_EXTRA = "ip link add extra0 type veth peer name extra1; ip link set extra0 up; ip link set extra1 up"
_LOOK = """#!/bin/sh
[ -e @RUN@/hangs ] && exec sleep 60
[ -e @RUN@/why ] && { cat @RUN@/why; exit 1; }
exit 0
"""
_DB = """\
max_loop = 1
[[check]]
process = "dbworker"
arguments = "@RUN@"
"""
_DB_START = """#!/bin/sh
[ -e @RUN@/dbfull ] && { echo "no space left on /srv"; exit 1; }
@RUN@/dbworker &
"""
_DB_WORKER = """#!/bin/sh
while :; do sleep 5; done
"""
_JOB = f"""\
mode = "light"
max_loop = 1
[[vip]]
address = "{VIP}"
[[rule]]
port = 8082
[[check]]
process = "python3"
arguments = "http.server 8082 .*@RUN@"
"""
_JOB_START = """#!/bin/sh
[ -e @RUN@/jobbroken ] && { echo "the licence server says no"; exit 1; }
python3 -m http.server 8082 --directory @RUN@ 2>/dev/null &
"""


@dataclass(frozen=True)
class Fault:
    """Something that breaks, and what its story has to say."""

    name: str
    says: str
    """A regular expression."""
    inject: Callable[[World], object]
    heal: Callable[[World], object] = lambda _: None
    about: str = "web"


class World:
    """A farm of three with the modules `web` and `db`, which `web` needs, and `job`, which runs on one node."""

    def __init__(self, farm: Farm) -> None:
        self.farm, self.lab = farm, farm.lab
        for host in self.lab.plan.serving:
            self.sh(host.name, _EXTRA)
            self._add(host.name, "db", _DB, _DB_START, {"dbworker": _DB_WORKER})
            self._add(host.name, "job", _JOB, _JOB_START)
        gateway = self.lab.plan.client_hosts[0].addresses[0].ip
        self.web = LabModule(farm, _WEB.replace("@GATEWAY@", str(gateway)), {"check-queue": _LOOK})
        self.run = self.web.run_dir(NODE)
        self.job_node = ""

    def _add(
        self, node: str, name: str, text: str, start: str, programs: Mapping[str, str] = MappingProxyType({})
    ) -> None:
        """A module whose `start_both` finds `programs` in its own folder, @RUN@."""
        home = self.lab.plan.home(self.lab.plan.host(node))
        folder, run = home / "modules" / name, home / name
        (folder / "bin").mkdir(parents=True)
        run.mkdir()
        files = {folder / "module.toml": text, folder / "bin/start_both": start}
        for path, content in (files | {run / program: text for program, text in programs.items()}).items():
            path.write_text(content.replace("@RUN@", str(run)))
            path.chmod(0o755)

    def sh(self, node: str, script: str) -> None:
        """Run a shell script in the network of `node`."""
        done = self.lab.exec(node, ["sh", "-c", script], timeout=20)
        assert done.returncode == 0, done.stderr

    def signal(self, number: signal.Signals) -> None:
        """To nginx's first process."""
        os.kill(self.web.master(NODE), number)

    def configure(self, old: str, new: str) -> None:
        """Change nginx's configuration while it runs."""
        path = self.run / "nginx.conf"
        text = path.read_text()
        assert old in text
        path.write_text(text.replace(old, new))
        with contextlib.suppress(OSError, ValueError):  # It is being started again, and reads the file then.
            self.signal(signal.SIGHUP)

    def write(self, name: str, text: str = "") -> None:
        """A file that the scripts look at."""
        (self.run / name).write_text(text)

    def remove(self, *names: str) -> None:
        """Such files."""
        for name in names:
            (self.run / name).unlink(missing_ok=True)

    def kill_module(self, name: str, node: str = NODE) -> None:
        """All processes of `db` or `job` on a node, so that it has to start again."""
        processes.forget()
        for one in processes.every():
            if f"{self.run_of(name, node)}" in one.command:
                os.kill(one.pid, signal.SIGKILL)

    def kill_everywhere(self) -> None:
        """All of nginx on all nodes."""
        for node in self.web.nodes:
            self.web.kill(node)

    def run_of(self, name: str, node: str = NODE) -> Path:
        """Where `db` or `job` has its files."""
        return self.lab.plan.home(self.lab.plan.host(node)) / name

    def find_job(self) -> str:
        """The node where `job` runs. It is `job_node` until the next call."""
        self.job_node = next(node for node in self.web.nodes if self.lab.api(node).module("job").data["serving"])
        return self.job_node

    def break_job(self) -> None:
        """It ends there, and cannot start again."""
        node = self.find_job()
        (self.run_of("job", node) / "jobbroken").touch()
        self.kill_module("job", node)

    def mend_job(self) -> None:
        """It may run there again."""
        (self.run_of("job", self.job_node) / "jobbroken").unlink()
        self.order("start", "job", self.job_node)

    def order(self, verb: str, module: str = "web", node: str = NODE, **body: str) -> None:
        """As farmctl, or a script, does."""
        self.lab.api(node).order_module(module, verb, body)

    def kill(self, *parts: ProcessRole) -> None:
        """kill -9 of farmd's processes on the node."""
        namespace = self.lab.plan.host(NODE).namespace
        for one in netns.processes(namespace):
            if one.part in parts:
                netns.send_signal(namespace, one, signal.SIGKILL)

    def freeze(self, seconds: float) -> None:
        """Nothing of farmd runs on the node for so long."""
        self.lab.freeze(NODE)
        time.sleep(seconds)
        self.lab.thaw(NODE)

    def fill_disk(self) -> None:
        """Not one more byte can be written to the folder of the modules' state and logs."""
        folder = self.lab.plan.home(self.lab.plan.host(NODE)) / "state" / "modules"
        self.lab.kill_daemon(NODE)
        script = """
tar -C $0 -c . > $0.tar
mount -t tmpfs -o size=1M tmpfs $0
tar -C $0 -x < $0.tar
rm $0.tar
! cat /dev/zero > $0/rest
"""
        subprocess.run(["sh", "-ec", script, folder], check=True, stderr=subprocess.DEVNULL)
        self.lab.start(NODE)
        self.farm.wait("farmd is back", lambda: self.web.data(NODE)["serving"])

    def clear_disk(self) -> None:
        """As it was before."""
        self.lab.kill_daemon(NODE)
        folder = self.lab.plan.home(self.lab.plan.host(NODE)) / "state" / "modules"
        subprocess.run(["umount", "--lazy", folder], check=True)
        self.lab.start(NODE)

    def ailing(self) -> list[str]:
        """What does not run, has no clients, or is still being told."""
        nodes = [host.name for host in self.lab.plan.serving]
        every = [(node, one) for node in nodes for one in self.lab.api(node).modules().data["modules"]]
        found = [
            f"{one['name']} on {node} is {one['state']} ({one['readiness']}): {one['waits_for']}"
            for node, one in every
            if one["readiness"] != "Ready" or one["waits_for"]
        ]
        found += [f"story: {one['text']}" for one in self.stories().values() if not one["is_over"]]
        return found if self.web.whole() else [*found, "web has not all its shares"]

    def wait_well(self) -> None:
        """Until everything runs and every node has clients. Raises FarmError with what is not so."""
        try:
            self.farm.wait("everything is fine", lambda: not self.ailing(), seconds=_WELL_S)
        except FarmError as error:
            raise FarmError("the farm", "; ".join(self.ailing()), error.next_step) from error

    def stories(self, *nodes: str) -> dict[str, StoryData]:
        """As these nodes know them; without names, all that answer."""
        found: dict[str, StoryData] = {}
        for node in nodes or [host.name for host in self.lab.plan.serving]:
            with contextlib.suppress(FarmError):
                found |= {one["id"]: one for one in self.lab.api(node).stories().data["stories"]}
        return found


def _both(*steps: Callable[[World], object]) -> Callable[[World], None]:
    def act(world: World) -> None:
        for step in steps:
            step(world)

    return act


def _file(name: str, text: str = "") -> tuple[Callable[[World], object], Callable[[World], object]]:
    """A file that the scripts look at, and its end."""
    return lambda w: (w.run / name).write_text(text), lambda w: (w.run / name).unlink(missing_ok=True)


def _shell(command: str, undo: str) -> tuple[Callable[[World], object], Callable[[World], object]]:
    return lambda w: w.sh(NODE, command), lambda w: w.sh(NODE, undo)


def _dropped(hook: str, match: str) -> tuple[Callable[[World], object], Callable[[World], object]]:
    """A firewall rule on the node."""
    chain = f"nft add chain ip faults x '{{type filter hook {hook} priority 0;}}'"
    return _shell(
        f"nft add table ip faults; {chain}; nft add rule ip faults x {match} drop", "nft delete table ip faults"
    )


def _nginx(old: str, new: str) -> tuple[Callable[[World], object], Callable[[World], object]]:
    """A change of nginx's configuration while it runs."""
    return lambda w: w.configure(old, new), lambda w: w.configure(new, old)


_PAGE = 'return 200 "node2\\n"'
_START_ALL = lambda w: w.lab.start(NODE)  # noqa: E731
_KILL_WEB = lambda w: w.web.kill(NODE)  # noqa: E731

FAULTS = (
    Fault("nginx is killed", "no process nginx", _KILL_WEB),
    Fault("only nginx' first process is killed", "no process nginx", lambda w: w.signal(signal.SIGKILL)),
    Fault("nginx is ended by hand", "no process nginx", lambda w: w.signal(signal.SIGTERM)),
    Fault(
        "the disk with farmd's state is full, and nginx is killed",
        "no process nginx.*healthy again",
        _both(World.fill_disk, _KILL_WEB),
        World.clear_disk,
    ),
    Fault("nginx hangs (SIGSTOP)", "no answer|took", lambda w: w.web.freeze(NODE)),
    Fault("the page says 500", "answered 500", *_nginx(_PAGE, _PAGE.replace("200", "500"))),
    Fault("the page is another one", "does not contain", *_nginx(_PAGE, _PAGE.replace("node2", "closed"))),
    Fault("the page is slow", "took|no answer", *_nginx("access_log off;", "access_log off; limit_rate 100;")),
    Fault("nginx listens on another port", "nothing listens", *_nginx(f"listen {PORT}", "listen 8099")),
    Fault("a firewall rule drops requests", "no answer", *_dropped("input", f"tcp dport {PORT}")),
    Fault("a script says what is wrong", "900 orders wait", *_file("why", "900 orders wait")),
    Fault("a checking script hangs", "check-queue gave no answer", *_file("hangs")),
    Fault(
        "nginx is killed and cannot start for a while",
        "no process nginx",
        _both(_file("broken")[0], _KILL_WEB, lambda _: time.sleep(2), _file("broken")[1]),
    ),
    Fault(
        "nginx is killed, and its start hangs",
        "no process nginx",
        _both(_file("slow")[0], _KILL_WEB, lambda _: time.sleep(4), _file("slow")[1]),
    ),
    Fault(
        "nginx' configuration has an error, and it is killed",
        "no process nginx",
        _both(_nginx("access_log off;", "acces_log off;")[0], _KILL_WEB),
        _nginx("access_log off;", "acces_log off;")[1],
    ),
    Fault(
        "nginx is killed on all servers",
        "no process nginx",
        World.kill_everywhere,
    ),
    Fault("the gateway does not answer", "no answer|cannot be reached", *_dropped("output", "icmp type echo-request")),
    Fault(
        "an interface is switched off",
        "extra0 is switched off",
        *_shell("ip link set extra0 down", "ip link set extra0 up"),
    ),
    Fault(
        "an interface is gone",
        "no interface extra0",
        *_shell("ip link del extra0", _EXTRA),
    ),
    Fault(
        "a module that it needs is stopped",
        "module db is",
        lambda w: w.order("stop", "db"),
        lambda w: w.order("start", "db"),
    ),
    Fault(
        "a module that it needs breaks for good",
        "no space left",
        _both(lambda w: (w.run_of("db") / "dbfull").touch(), lambda w: w.kill_module("db")),
        _both(lambda w: (w.run_of("db") / "dbfull").unlink(), lambda w: w.order("start", "db")),
    ),
    Fault(
        "that module itself",
        "no space left",
        _both(lambda w: (w.run_of("db") / "dbfull").touch(), lambda w: w.kill_module("db")),
        _both(lambda w: (w.run_of("db") / "dbfull").unlink(), lambda w: w.order("start", "db")),
        about="db",
    ),
    Fault(
        "a script orders a restart",
        "the queue stands still",
        lambda w: w.order("restart", cause="the queue stands still"),
    ),
    Fault(
        "a script orders a stop",
        "the licence is over",
        lambda w: w.order("stop", cause="the licence is over"),
        lambda w: w.order("start"),
    ),
    Fault(
        "a failover rule fires",
        "custom.queue is down",
        lambda w: w.order("resources", resource="custom.queue", state="down"),
        lambda w: w.order("resources", resource="custom.queue", state="up"),
    ),
    Fault("a person stops it", "ordered it", lambda w: w.order("stop"), lambda w: w.order("start")),
    Fault("a person restarts it", "restarted, because .* ordered it", lambda w: w.order("restart")),
    Fault(
        "a person ends it by force",
        "by force, because .* ordered it",
        lambda w: w.order("forcestop"),
        lambda w: w.order("start"),
    ),
    Fault(
        "a job that runs on one server cannot start there any more",
        "job ((moved to|over,) .* gave it up|on .* was left stopped).*the licence server says no",
        World.break_job,
        World.mend_job,
        "job",
    ),
    Fault(
        "the server of that job is lost",
        "job moved to .* (fell silent|were ended)",
        lambda w: w.lab.kill(w.find_job()),
        lambda w: w.lab.start(w.job_node),
        "job",
    ),
    Fault(
        "a person stops that job where it runs",
        "job (moved to|on) .* ordered it",
        lambda w: w.order("stop", "job", w.find_job()),
        lambda w: w.order("start", "job", w.job_node),
        "job",
    ),
    Fault(
        "farmd and its engine are killed",
        "farmd and its engine were ended on node2|node2 fell silent",
        lambda w: w.lab.kill(NODE),
        _START_ALL,
        NODE,
    ),
    Fault("the engine is killed", "engine of node2 ended", lambda w: w.kill(ProcessRole.ENGINE), about=NODE),
    Fault(
        "the engine hangs (SIGSTOP)",
        "engine of node2 (hung|ended)|node2 fell silent",
        lambda w: w.lab.freeze(NODE, [ProcessRole.ENGINE]),
        about=NODE,
    ),
    Fault("the server stands still for 3 s", "node2 was frozen", lambda w: w.freeze(3), about=NODE),
    Fault(
        "its cable is pulled",
        "node2 ran on, but lost contact with the others|clients could not reach",
        lambda w: w.lab.link_down(NODE),
        lambda w: w.lab.link_up(NODE),
        NODE,
    ),
    Fault(
        "the switch cuts it off",
        "node2 ran on, but lost contact with the others",
        lambda w: w.lab.split([["node1"], [NODE]]),
        lambda w: w.lab.heal(),
        NODE,
    ),
    Fault(
        "it is heard by nobody",
        "node2",
        _both(lambda w: w.lab.cut(NODE, "node1"), lambda w: w.lab.cut(NODE, "node3")),
        lambda w: w.lab.heal(),
        NODE,
    ),
    Fault(
        "a firewall drops heartbeats",
        "node2 ran on, but lost contact with the others",
        *_dropped("input", "udp dport 4804"),
        NODE,
    ),
    Fault(
        "two of three servers are gone",
        "heard no majority",
        _both(lambda w: w.lab.kill(NODE), lambda w: w.lab.kill("node3")),
        _both(lambda w: w.lab.start(NODE), lambda w: w.lab.start("node3")),
        "node1",
    ),
    Fault(
        "somebody removes the virtual IP",
        "something else had changed this host",
        lambda w: w.sh(NODE, f"ip address del {VIP}/32 dev lo"),
        about=NODE,
    ),
)
"""In the order of the table."""


def _is_old(story: StoryData) -> bool:
    """It goes on for so long that it has been told."""
    return time.time() * 1000 - utc_ms(story["at"]) > FIRST_MS + 1000


def run(world: World, fault: Fault) -> str:
    """Inject it, wait for its story, mend it. What the story said, once a lost server has told its part."""
    before = set(world.stories())
    fault.inject(world)
    found: list[StoryData] = []

    def told() -> bool:
        fresh = [one for ident, one in world.stories().items() if ident not in before]
        found[:] = [one for one in fresh if one["about"] == fault.about and (one["is_over"] or _is_old(one))]
        return bool(found)

    try:
        world.farm.wait(f"there is a story of: {fault.name}", told, seconds=_TOLD_S)
    finally:
        fault.heal(world)
    if not found[0]["silent"]:
        return found[0]["text"]

    def complete() -> bool:
        fresh = [one for ident, one in world.stories("node1").items() if ident not in before]
        found[:] = [one for one in fresh if one["about"] == fault.about and not one["silent"]]
        return bool(found)

    world.farm.wait(f"all servers have told their part of: {fault.name}", complete, seconds=_WELL_S)
    return found[0]["text"]


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", action="append", default=[])
    arguments = parser.parse_args()
    chosen = [one for one in FAULTS if not arguments.only or any(word in one.name for word in arguments.only)]
    lab = Lab(LabPlan(name=f"s{os.getpid() % 10**5}", nodes=3, clients=1, console=True))
    wrong = 0
    try:
        lab.up()
        farm = Farm(lab)
        farm.wait_serving([host.name for host in lab.plan.serving], seconds=180)
        world = World(farm)
        print("| what broke | what the story said |\n|---|---|", flush=True)
        for fault in chosen:
            try:
                world.wait_well()
                text = run(world, fault)
            except (FarmError, AssertionError) as error:
                text = str(error)
            right = re.search(fault.says, text) is not None
            wrong += not right
            print(f"| {fault.name} | {text}{'' if right else ' **WRONG**'} |", flush=True)
    finally:
        lab.down()
    sys.exit(wrong > 0)


if __name__ == "__main__":
    main()
