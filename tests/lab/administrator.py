# SPDX-License-Identifier: Apache-2.0
"""An administrator who does to a farm under load whatever one may do, in any order, while an observer watches the wire.

    python -m tests.lab.administrator --minutes 60

No SYN is ever answered by two nodes, and no connection ends but those of a server that was told to leave. After each
duty, and while a server is drained or removed, every new client and every connection is answered again. How long they
waited is printed, not judged. A run that fails prints its seed, and does the same again with `--seed`.
`tests.lab.wishes` has what he writes into farm.toml.
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar

import pytest

from farmd.base.errors import FarmError
from farmd.client import Client
from farmd.config.farm.keyring import KeyRing
from farmd.lab import probe
from farmd.lab.connections import Connections, Tally
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.netns import ProcessRole
from farmd.lab.observer import Observation, Observer
from farmd.lab.packets import Flow
from farmd.lab.plan import SERVICE_PORTS, VIP, LabPlan
from farmd.lab.probe import Prober
from tests.lab.builds import ROOT, another_layout, another_program, new_build, upgrade
from tests.lab.reloads import file_of, wait_in_force
from tests.lab.served import longest_wait_ms, unserved
from tests.lab.wishes import ADDRESSES, CHOICES, KEY_FILES, NODES, OTHER_MACS, PASSWORD_FILE, SOCKETS, UNAGREED, Wishes
from tests.promises import assert_clean
from tests.support.lab.neighbours import known_mac

PATIENCE_S = 90
UPGRADE = "another build"
_DISK = "64m"

Value = TypeVar("Value")
Agenda = Callable[[Sequence[str], random.Random], Iterable[str]]
"""Says which of the duties are done, and in which order."""


class Administrator:
    """`duties` is all that he does; each returns when the farm is as he wants it."""

    def __init__(self, farm: Farm, rng: random.Random, builds: Sequence[Path]) -> None:
        self.left: set[str] = set()
        """Servers that the last duty told to leave, so that their connections ended."""
        self.look: Callable[[], None] = lambda: None
        """He calls it where a duty rests half-way, and all clients must be served."""
        self._farm = farm
        self._random = rng
        self._builds = builds
        self._build = builds[0]
        self._texts = {node: file_of(farm, node).read_text() for node in NODES}
        self._wishes = Wishes()
        self.duties: dict[str, Callable[[], None]] = {
            **{duty: partial(self._choose, wish) for duty, (wish, _) in CHOICES.items()},
            "the virtual MAC": self._new_virtual_mac,
            "the API's socket": self._move_socket,
            "the hash key": self._new_hash_key,
            "a mistake in farm.toml": self._mistake,
            "a drain": self._drain,
            "farmd stopped and started": lambda: self._restart(self._farm.lab.stop),
            "farmd killed": lambda: self._restart(self._farm.lab.kill_daemon),
            "full disks": self._fill_disks,
            "a server removed and added": self._remove_and_add,
        }
        if len(builds) > 1:
            self.duties[UPGRADE] = self._upgrade
        self._write_keys(file_of(farm, "node1", KEY_FILES[0]).read_text())
        for node in NODES:
            file_of(farm, node, PASSWORD_FILE).write_text("secret")
        assert farm.lab.exec("node2", ["ip", "address", "add", f"{ADDRESSES[1]}/24", "dev", "eth0"]).returncode == 0

    def troubles(self) -> str:
        """What the nodes say that could explain a loss; a machine that stood still for longer than a lease is one."""
        kinds = {"engine.stalled", "engine.lost", "engine.replaced", "lease.lost", "member.failed"}
        said = []
        for node in self._present():
            with suppress(FarmError):
                said += [
                    f"{event['at']} {node}: {event['text']}"
                    for event in self._farm.events(node)
                    if event["type"] in kinds
                ]
                said += [f"{node} says now: {problem['text']}" for problem in self._farm.status(node)["problems"]]
        return "\n".join(said)

    def _other(self, now: Value, *choices: Value) -> Value:
        return self._random.choice([one for one in choices if one != now])

    def _choose(self, wish: str) -> None:
        choices = dict(CHOICES.values())[wish]
        self._change(**{wish: self._other(getattr(self._wishes, wish), *choices)})

    def _new_virtual_mac(self) -> None:
        """Delivery `directed` has none, so the farm goes back to `flood` with it."""
        delivery = "flood" if self._wishes.delivery == "directed" else self._wishes.delivery
        self._change(other_mac=not self._wishes.other_mac, delivery=delivery)
        self._farm.wait("client1 knows it", lambda: known_mac(self._farm, "client1", VIP) == self._wishes.virtual_mac)

    def _change(self, **values: object) -> None:
        self._edit(**values)
        self._reload(is_agreed=not values.keys() <= UNAGREED)

    def _edit(self, **values: object) -> None:
        self._wishes = replace(self._wishes, **values)  # type: ignore[arg-type]
        for node in NODES:
            with file_of(self._farm, node).open("r+") as file:  # In its place, as a full disk has no other.
                file.write(self._wishes.written(self._texts[node]))
                file.truncate()

    def _move_socket(self) -> None:
        """On one server, and back again: the lab looks for the socket at its first place."""
        farm, node = self._farm, self._random.choice(self._present())
        for old, new in (SOCKETS, SOCKETS[::-1]):
            file_of(farm, node).write_text(replace(self._wishes, socket=new).written(self._texts[node]))
            Client(file_of(farm, node, old)).reload()
            there = Client(file_of(farm, node, new))
            farm.wait(f"{node} answers at {new}", lambda api=there: bool(api.status()), seconds=PATIENCE_S)  # type: ignore[misc]
            self.look()
        farm.wait_serving(self._present(), seconds=PATIENCE_S)

    def _present(self) -> list[str]:
        return [node for node in NODES if node != self._wishes.absent]

    def _reload(self, *, is_agreed: bool = True) -> None:
        """One server after the other, in any order and at any pace. `is_agreed`: a view puts the change in force."""
        before = self._farm.status("node1")["config_hash"]
        last = {node: self._farm.last_event(node) for node in self._present()}
        for node in self._random.sample(self._present(), len(self._present())):
            self._farm.wait(f"{node} reloads", lambda node=node: bool(self._farm.lab.api(node).reload()))  # type: ignore[misc]
            time.sleep(self._random.choice((0, 0.2, 1)))
        if is_agreed:
            wait_in_force(self._farm, self._present(), before)
        else:
            self._farm.wait("farmd has started again everywhere", partial(self._have_started, last), seconds=PATIENCE_S)
        self._farm.wait_serving(self._present(), seconds=PATIENCE_S)

    def _have_started(self, last: dict[str, int]) -> bool:
        return all(self._farm.first_event(node, "filter.attached", after=event) for node, event in last.items())

    def _new_hash_key(self) -> None:
        ring = KeyRing.parse(file_of(self._farm, "node1", "farm.key").read_text(), Path("farm.key"))
        self._write_keys(replace(ring, hash_key=self._random.randbytes(16)).render())
        self._reload()

    def _write_keys(self, text: str) -> None:
        for node in NODES:
            for name in KEY_FILES:
                path = file_of(self._farm, node, name)
                path.touch(0o600)
                path.write_text(text)

    def _mistake(self) -> None:
        node = self._random.choice(self._present())
        path = file_of(self._farm, node)
        text = path.read_text()
        path.write_text(text.replace("affinity", "afinity", 1))
        with pytest.raises(FarmError, match="Did you mean"):
            self._farm.lab.api(node).reload()
        path.write_text(text)

    def _drain(self) -> None:
        node = self._random.choice(self._present())
        self._farm.lab.api("node1").drain(node)
        self._farm.wait(f"{node} is drained", lambda: self._farm.buckets("node1")[node] == 0, seconds=PATIENCE_S)
        self.look()
        self._farm.lab.api("node1").ready(node)
        self._farm.wait_serving(self._present(), seconds=PATIENCE_S)

    def _restart(self, end: Callable[[str], None]) -> None:
        farm, node = self._farm, self._random.choice(self._present())
        end(node)
        self._start_again(node)
        farm.wait_serving(self._present(), seconds=PATIENCE_S)

    def _start_again(self, node: str) -> None:
        """Start farmd when the last one has ended."""

        def ended() -> bool:
            (host,) = (one for one in self._farm.lab.status().hosts if one.host.name == node)
            return all(process.part is not ProcessRole.DAEMON for process in host.processes)

        self._farm.wait(f"farmd on {node} has ended", ended, seconds=PATIENCE_S)
        self._farm.lab.start(node)

    def _upgrade(self) -> None:
        """One server after the other, as `farmctl upgrade` does it. A restart goes back to the first build."""
        self._build = self._other(self._build, *self._builds)
        for node in self._present():
            upgrade(self._farm, node, self._build)
        self._farm.wait_serving(self._present(), seconds=PATIENCE_S)

    def _fill_disks(self) -> None:
        """Every server's disk is full, and the farm is used as ever."""
        ballast = self._farm.lab.plan.run_dir / "ballast"
        assert ballast.parent.is_mount(), "or this machine's own disk would be full"
        try:
            with suppress(OSError), ballast.open("wb", buffering=0) as file:
                while True:
                    file.write(bytes(1 << 16))
            for _ in range(2):  # The second change begins with a configuration that no disk has.
                self._choose("weight")
                self.look()
            self._restart(self._farm.lab.kill_daemon)
            self._drain()
        finally:
            ballast.unlink()

    def _remove_and_add(self) -> None:
        farm, node = self._farm, self._random.choice(NODES[1:])
        self.left.add(node)
        farm.lab.api(node).leave(within_s=1)
        farm.wait(f"{node} has left", lambda: farm.buckets("node1")[node] == 0, seconds=PATIENCE_S)
        self._change(absent=node)
        self.look()
        self._edit(absent="")
        for other in NODES:
            if other != node:
                farm.lab.api(other).reload()
        self._start_again(node)
        farm.wait_serving(NODES, seconds=PATIENCE_S)


@contextmanager
def small_disk() -> Iterator[Path]:
    """A folder for a lab, on a disk that can be filled."""
    path = Path(f"/run/farmd-{os.getpid()}")
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={_DISK},mode=755", "farmd", str(path)], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)
        path.rmdir()


def judge(since: Tally, seen: Observation, administrator: Administrator) -> None:
    """Nobody noticed anything but who was on a server that left, and no SYN was answered twice, else AssertionError."""
    ended = Counter(since.resets) + Counter(since.closes)
    lost = {node: count for node, count in ended.items() if node not in administrator.left}
    assert_clean(seen)
    assert (lost, since.strays) == ({}, 0), (since, seen)


def watch(duty: str, administrator: Administrator, plan: LabPlan, flows: Sequence[Flow], held: Connections) -> None:
    """Have one duty done under the observer's eyes. AssertionError if clients came to harm or get no answer."""
    before, began_s = held.tally(), time.monotonic()
    neglected: list[str] = []
    administrator.left.clear()
    with Observer(plan, moves=True, other_macs=OTHER_MACS) as observer:
        administrator.look = lambda: neglected.extend(unserved(observer, flows, held, PATIENCE_S))
        try:
            administrator.duties[duty]()
            administrator.look()
        except (AssertionError, FarmError):
            assert_clean(observer.observation())  # A time-out must not hide two answers.
            raise
    since, seen = held.tally().since(before), observer.observation()
    print(
        f"{duty}: {time.monotonic() - began_s:.1f} s, {seen.answered} of {seen.syns} SYNs answered, "
        f"{since.lost} connections lost; longest wait of a new client {longest_wait_ms(observer.asked()):.0f} ms, "
        f"of a connection since the storm began {since.longest_ms:.0f} ms",
        flush=True,
    )
    judge(since, seen, administrator)
    assert not neglected, f"{duty}: {'; '.join(neglected)}"


def probed_flows(plan: LabPlan) -> list[Flow]:
    """One from each client address to each port."""
    return [
        flow
        for port in SERVICE_PORTS
        for ipv6 in (False, True)
        for flow in probe.flows_of(plan, 1, vport=port, ipv6=ipv6)
    ]


def at_random(seconds: float) -> Agenda:
    """Any duty after any other, until the time is over."""

    def agenda(duties: Sequence[str], rng: random.Random) -> Iterator[str]:
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            yield rng.choice(duties)

    return agenda


def each_then_at_random(seconds: float) -> Agenda:
    """Each duty once, in any order and however long that takes; then as `at_random` for the rest of the time."""

    def agenda(duties: Sequence[str], rng: random.Random) -> Iterator[str]:
        end_s = time.monotonic() + seconds
        yield from rng.sample(duties, len(duties))
        yield from at_random(end_s - time.monotonic())(duties, rng)

    return agenda


def storm(seed: int, agenda: Agenda, builds: Sequence[Path] = (ROOT,)) -> None:
    """Build a farm, put it under load and do the duties. AssertionError or FarmError if a promise is broken."""
    rng = random.Random(seed)
    print(f"seed {seed}", flush=True)
    with small_disk() as folder:
        plan = LabPlan(name=f"a{os.getpid() % 10**6}", nodes=len(NODES), run_dir=folder)
        farm = Farm(Lab(plan))
        administrator: Administrator | None = None
        try:
            farm.lab.up()
            farm.wait_serving(NODES, seconds=PATIENCE_S)
            flows = probed_flows(plan)
            with Connections(plan, 200) as connections, Prober(plan, flows, 500, moves=True):
                administrator = Administrator(farm, rng, builds)
                for duty in agenda(list(administrator.duties), rng):
                    watch(duty, administrator, plan, flows, connections)
        except (AssertionError, FarmError):
            print("" if administrator is None else administrator.troubles())
            raise
        finally:
            farm.lab.down()


def main() -> None:
    """Until each duty is done and the time is over, or a promise is broken."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--duty", action="append", help="do only the duties that are named, once and in that order")
    options = parser.parse_args()
    changes = (another_program, another_layout) if not options.duty or UPGRADE in options.duty else ()
    agenda: Agenda = (lambda *_: options.duty) if options.duty else each_then_at_random(options.minutes * 60)
    with TemporaryDirectory() as another:
        builds = (ROOT, *(new_build(Path(another) / change.__name__, change) for change in changes))
        storm(options.seed, agenda, builds)
    print("nobody noticed anything")


if __name__ == "__main__":
    main()
