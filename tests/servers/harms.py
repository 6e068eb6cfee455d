# SPDX-License-Identifier: Apache-2.0
"""What can happen to two real servers and their modules of mode `mirror`, whatever the applications are.

Each harm gets the node that is primary, and takes its cause away again before it returns.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from farmd.cluster.engine.unattended import FAREWELL_S, GRACE_S
from farmd.lab.farm import Farm, event_ns
from farmd.lab.lab import Lab
from tests.servers.database import NODES, PAIR, SERVES, get_power, lose_power, must, other, state, wait_state

_FILLED = "/var/lib/filled"


@dataclass(frozen=True, slots=True)
class Victims:
    """Modules that are harmed together."""

    lab: Lab
    units: Mapping[str, str]
    """By module, the unit of its application."""

    @property
    def agents(self) -> list[str]:
        """The units of their mirrors."""
        return [f"farm-mirror@{name}" for name in self.units]

    @property
    def daemons(self) -> list[str]:
        """All units of farmd that they need."""
        return ["farmd", "farm-engine", *self.agents]

    def each(self) -> list[Victims]:
        """One module at a time."""
        return [Victims(self.lab, {name: unit}) for name, unit in self.units.items()]

    def signal(self, node: str, signal: str, *units: str) -> None:
        """Send it to all processes of these units."""
        must(self.lab, node, "systemctl", "kill", f"--signal={signal}", *units)

    def order(self, node: str, verb: str) -> None:
        """`farmctl module VERB` for each."""
        for name in self.units:
            must(self.lab, node, "farmctl", "module", verb, name)

    def wait(self, node: str, *wanted: str) -> None:
        """Until each has had one of these states there."""
        for name in self.units:
            wait_state(self.lab, node, wanted, name=name)

    def wait_in_order(self, primary: str) -> None:
        """Until both nodes do their part."""
        self.wait(primary, "PRIM (Ready)")
        self.wait(other(primary), "SECOND (Ready)")


def _power(it: Victims, node: str) -> None:
    """The primary loses its power."""
    lose_power(it.lab, node)
    it.wait(other(node), "ALONE (Ready)")
    get_power(it.lab, node)


def _secondary(it: Victims, node: str) -> None:
    """The secondary loses its power."""
    lose_power(it.lab, other(node))
    it.wait(node, "ALONE (Ready)")
    get_power(it.lab, other(node))


def _both(it: Victims, node: str) -> int:
    """Both lose their power, and get it back."""
    return _black_out(it.lab, node, other(node))


def _all(it: Victims, node: str) -> int:
    """The same, and the tiebreaker with them: nothing is left but what the disks have."""
    return _black_out(it.lab, node, other(node), NODES[2])


def _black_out(lab: Lab, *nodes: str) -> int:
    """Returns when the power came back."""
    lose_power(lab, *nodes)
    for each in nodes:
        lab.link_up(each, 0)
    on_ns = time.monotonic_ns()
    for each in nodes:
        lab.server(each).power_on()
    for each in nodes:
        lab.server(each).wait_up()
    return on_ns


def _disk(it: Victims, node: str) -> None:
    """The primary's only disk dies, and its server goes on. Later somebody switches it off and on."""
    it.lab.server(node).lose_disk()
    it.wait(other(node), "ALONE (Ready)")
    lose_power(it.lab, node)
    get_power(it.lab, node)


def _other_disk(it: Victims, node: str) -> None:
    """The same on the secondary."""
    it.lab.server(other(node)).lose_disk()
    it.wait(node, "ALONE (Ready)")
    lose_power(it.lab, other(node))
    get_power(it.lab, other(node))


def _cable(it: Victims, node: str) -> None:
    """The primary's cable is pulled, and plugged in again."""
    it.lab.link_down(node, 0)
    it.wait(other(node), "ALONE (Ready)")
    it.lab.link_up(node, 0)


def _cables(it: Victims, node: str) -> None:
    """For ten seconds neither hears the other one or any voter."""
    for each in PAIR:
        it.lab.link_down(each, 0)
    time.sleep(10)
    for each in PAIR:
        it.lab.link_up(each, 0)


def _deaf(it: Victims, node: str) -> None:
    """The primary hears nobody, and everybody hears it."""
    for each in NODES:
        if each != node:
            it.lab.cut(each, node)
    it.wait(other(node), "ALONE (Ready)")
    it.lab.heal()


def _mute(it: Victims, node: str) -> None:
    """Nobody hears the primary, and it hears everybody."""
    for each in NODES:
        if each != node:
            it.lab.cut(node, each)
    it.wait(other(node), "ALONE (Ready)")
    it.lab.heal()


def _vote(it: Victims, node: str) -> None:
    """The tiebreaker is away, and the application is handed over in the planned way meanwhile."""
    lose_power(it.lab, NODES[2])
    _swap(it, node)
    it.wait_in_order(other(node))
    get_power(it.lab, NODES[2])


def _full(it: Victims, node: str) -> None:
    """The secondary's disk is full for ten seconds."""
    _fill(it.lab, other(node))
    time.sleep(10)
    free = must(it.lab, other(node), "df", "--output=avail", _FILLED).split()[-1]
    assert free == "0", f"the disk of {other(node)} did not stay full: {free} KiB are free"
    must(it.lab, other(node), "rm", _FILLED)


def _full_here(it: Victims, node: str) -> None:
    """The primary's disk is full, until the other node has the module."""
    _fill(it.lab, node)
    it.wait(other(node), "ALONE (Ready)")
    must(it.lab, node, "rm", _FILLED)


def _fill(lab: Lab, node: str) -> None:
    take = f"fallocate -l $(df --output=avail -B1 /var/lib | tail -n 1) {_FILLED}; cat /dev/zero >> {_FILLED}"
    said = lab.server(node).run(["sh", "-c", take]).stderr
    assert "cat: write error: No space left" in said, f"the disk of {node} did not fill: {said}"


def _frozen(it: Victims, node: str) -> None:
    """Its daemons hang while its application runs on; then they wake."""
    it.signal(node, "STOP", *it.daemons)
    it.wait(other(node), "ALONE (Ready)")
    it.signal(node, "CONT", *it.daemons)


def _engine_alone(it: Victims, node: str) -> None:
    """Its farmd and its mirror hang, as on a server that swaps. Its engine, which is locked in memory, goes on."""
    it.signal(node, "STOP", "farmd", *it.agents)
    it.wait(other(node), "ALONE (Ready)")


def _killed(it: Victims, node: str) -> None:
    """The application is killed, and nothing else."""
    _kill(it.lab, node, "all", *it.units.values())


def _kill(lab: Lab, node: str, whom: str, *units: str) -> None:
    """kill -9 of `all` processes of these units, or of the `main` one; returns when systemd has seen them end."""

    def main_pids() -> set[str]:
        return set(must(lab, node, "systemctl", "show", "--value", "--property=MainPID", *units).split())

    before = main_pids()
    assert "0" not in before
    must(lab, node, "systemctl", "kill", f"--kill-whom={whom}", "--signal=KILL", *units)
    Farm(lab).wait("they have ended", lambda: before.isdisjoint(main_pids()), seconds=60)


def _hung(it: Victims, node: str) -> None:
    """The application hangs: its processes are there, and do nothing."""
    it.signal(node, "STOP", *it.units.values())


def _mirror(it: Victims, node: str) -> None:
    """The mirror's agent on the primary is killed."""
    _signal_agent(it, node, "KILL")


def _agent(it: Victims, node: str) -> None:
    """The mirror's agent on the primary hangs, and its application does not: clients commit until farmd ends both."""
    _signal_agent(it, node, "STOP")


def _signal_agent(it: Victims, node: str, signal: str) -> None:
    must(it.lab, node, "systemctl", "kill", "--kill-whom=main", f"--signal={signal}", *it.agents)
    unaware = set(it.units)

    def has_seen() -> bool:
        unaware.difference_update([name for name in unaware if state(it.lab, node, name) != "PRIM (Ready)"])
        return not unaware

    # Until then it still says that it serves, though the other node may get the module.
    Farm(it.lab).wait("farmd sees that", has_seen, seconds=60)


def _engine(it: Victims, node: str) -> None:
    """The primary's membership engine hangs, and nothing else."""
    since_ns = time.time_ns()
    it.signal(node, "STOP", "farm-engine")
    # Until then it may still say that it serves, though the other node may get the module.
    _wait_told(it.lab, node, since_ns, "the membership engine runs")


def _farmd(it: Victims, node: str) -> None:
    """farmd is stopped on the primary, for longer than an engine waits for it.

    An application that has files open stays there. Samba has none between two clients, so the other server gets it.
    """
    must(it.lab, node, "systemctl", "stop", "farmd")
    time.sleep(GRACE_S + FAREWELL_S + 15)
    must(it.lab, node, "systemctl", "start", "farmd")
    for one in it.each():
        has_moved = "samba" in one.units and state(it.lab, other(node), "samba").startswith(SERVES)
        one.wait_in_order(other(node) if has_moved else node)


def _headless(it: Victims, node: str) -> None:
    """farmd and the engine have ended on the primary. Its mirror and its application go on, without clients."""
    must(it.lab, node, "systemctl", "stop", "farmd", "farm-engine")
    it.wait(other(node), *SERVES)
    must(it.lab, node, "systemctl", "start", "farmd")


def _stopped(it: Victims, node: str) -> None:
    """Somebody stops it on the primary. The other server gets it, and does not give it back."""
    it.order(node, "stop")
    it.wait(other(node), "PRIM (Ready)")
    for name in it.units:
        refused = it.lab.server(other(node)).run(["farmctl", "switchover", name])
        assert f"stopped on {node}" in refused.stderr, refused
    it.order(node, "start")


def _directories(it: Victims, node: str) -> list[str]:
    return [directory for name in it.units for directory in it.lab.api(node).mirror(name).data["copies"]]


def _wait_told(lab: Lab, node: str, since_ns: int, words: str) -> int:
    """Until the node has an event with these words. Returns the time of the last such event."""

    def times_ns() -> list[int]:
        events = Farm(lab).events(node, after=-300)
        return [event_ns(one) for one in events if event_ns(one) >= since_ns and words in one["text"]]

    Farm(lab).wait(f"{node} says: {words}", lambda: bool(times_ns()), seconds=60)
    return max(times_ns())


def _use_other_replica(it: Victims, node: str) -> None:
    """Only an application that runs on the secondary's replica shows what that replica lacks."""
    it.wait_in_order(node)
    _swap(it, node)


def _unmounted(it: Victims, node: str) -> None:
    """An administrator unmounts the primary's directories, lazily if they are busy, then the standby's guard mounts."""
    unmount = 'for each; do umount "$each" || umount -l "$each"; done'
    for each, words in ((node, "was unmounted by somebody"), (other(node), "was unguarded")):
        for one in it.each():
            paths, at_ns = _directories(one, each), time.time_ns()
            must(it.lab, each, "sh", "-c", unmount, "sh", *paths)
            # The agent may notice some directories a second later than others, and the module's state follows it.
            told_ns = max(_wait_told(it.lab, each, at_ns, f"{path} {words}") for path in paths)
            if each != node:
                _wait_told(it.lab, each, told_ns, "this replica is up to date")
    _use_other_replica(it, node)


def _early(it: Victims, node: str) -> None:
    """The application is started on the standby: by hand, at boot, or by hand after an `umount` of the guard mounts."""
    lab, there, units = it.lab, other(node), it.units.values()

    def is_ended() -> bool:
        return set(lab.server(there).run(["systemctl", "is-active", *units]).stdout.split()) <= {"inactive", "failed"}

    for directory in _directories(it, there):
        assert must(lab, there, "findmnt", "-no", "SOURCE", "-T", directory).split()[-1].startswith("farmd-cover")
    lab.server(there).run(["systemctl", "start", *units])  # A database fails; a file server starts without its files.
    Farm(lab).wait("none runs on the secondary", is_ended, seconds=60)
    must(lab, there, "systemctl", "enable", *units)
    lab.server(there).reboot()
    it.wait_in_order(node)
    Farm(lab).wait("none runs on the secondary after its boot", is_ended, seconds=60)
    must(lab, there, "systemctl", "disable", *units)
    for one, agent, unit in zip(it.each(), it.agents, units, strict=True):
        # The mirror would guard them again within a second, and so win the race at times.
        insist = f"""
            systemctl kill --kill-whom=main --signal=STOP {agent}
            umount "$@" && systemctl start {unit} || exit
            # Podman mounts its volumes long after that. If it found a guard mount, it would end without farmd's help.
            while systemctl -q is-active {unit} && systemctl cat {unit} | grep -q podman &&
                ! systemctl status {unit} | grep -q '[0-9] /bin/busybox sh'; do sleep 0.5; done
            systemctl kill --kill-whom=main --signal=CONT {agent} || echo farmd has ended it meanwhile
        """
        at_ns = time.time_ns()
        must(lab, there, "sh", "-c", insist, "sh", *_directories(one, there))
        _wait_told(lab, there, at_ns, f"had to stop {unit}")
    _use_other_replica(it, node)


def _swap(it: Victims, node: str) -> None:
    """It is handed over in the planned way."""
    for name in it.units:
        must(it.lab, node, "farmctl", "switchover", name)


def _drill(it: Victims, node: str) -> None:
    """It goes to the other node and back, and a person reads how long clients had to wait."""
    for name in it.units:
        said = must(it.lab, node, "farmctl", "module", "drill", name, "--yes")
        assert "clients waited" in said, said
        sys.stderr.write(said)


HARMS: dict[str, Callable[[Victims, str], int | None]] = {
    "power": _power,
    "secondary": _secondary,
    "both": _both,
    "all": _all,
    "cable": _cable,
    "cables": _cables,
    "deaf": _deaf,
    "mute": _mute,
    "vote": _vote,
    "full": _full,
    "full-here": _full_here,
    "disk": _disk,
    "other-disk": _other_disk,
    "frozen": _frozen,
    "engine-alone": _engine_alone,
    "killed": _killed,
    "hung": _hung,
    "mirror": _mirror,
    "agent": _agent,
    "engine": _engine,
    "farmd": _farmd,
    "headless": _headless,
    "stopped": _stopped,
    "unmounted": _unmounted,
    "early": _early,
    "swap": _swap,
    "drill": _drill,
}
"""By name. A harm may return from when on the pause counts (CLOCK_MONOTONIC, nanoseconds)."""
MOVES = {"power", "cable", "deaf", "mute", "vote", "full-here", "disk", "frozen", "headless", "stopped", "unmounted"}
MOVES |= {"early", "swap"}
"""After these the other node is primary."""
