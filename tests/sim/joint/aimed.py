# SPDX-License-Identifier: Apache-2.0
"""Short histories that aim at one safeguard each. In storms chance alone would take long to find them."""

from __future__ import annotations

from tests.sim.joint.history import JointHistory
from tests.sim.joint.server import STORE, Server
from tests.sim.world import SECOND


def _agent_hangs(server: Server, for_s: float) -> None:
    assert server.agent is not None
    server.agent.process.freeze(int(for_s * SECOND))


def _goes_on_alone(history: JointHistory) -> Server:
    """The secondary is switched off, and misses commits. Returns the primary."""
    primary = history.primary
    primary.other.power_off()
    history.wait(2)
    history.commits(primary)
    return primary


def power_cut(history: JointHistory) -> None:
    """The secondary does not wait until its mirror misses the primary."""
    lost = history.primary
    lost.power_off()
    history.commits(lost.other, within_s=3)


def cut_off(history: JointHistory) -> None:
    """The primary runs on and hears nobody, until its mirror has missed the other one."""
    lost = history.primary
    history.cut(lost.host.id)
    history.commits(lost.other)
    history.wait(6)
    history.settle()


def link_cut(history: JointHistory) -> None:
    """The two lose each other, and both reach the tiebreaker."""
    history.cut(*(server.host.id for server in history.world.pair))
    history.wait(5)
    history.commits(*history.world.pair)
    history.settle()


def all_cables_out(history: JointHistory) -> None:
    """Until the primary steps down. The register may have granted its claim, and nobody has heard that."""
    primary, world = history.primary, history.world
    primary.replica.world.notice(primary.replica)
    history.wait(history.random.uniform(0.0, 0.06))
    for server in world.servers:
        history.cut(server.host.id)
    history.wait(primary.mirror.hold_s + 6)
    history.settle()


def daemons_hang(history: JointHistory) -> None:
    """farmd and the agent of the primary hang, and its engine is well. farmd wakes after the takeover."""
    lost = history.primary
    assert lost.farmd is not None
    lost.farmd.freeze(18 * SECOND)
    _agent_hangs(lost, 22)
    history.commits(lost.other, within_s=18)
    history.wait(7)
    history.settle()


def farmd_wakes_as_secondary(history: JointHistory) -> None:
    """The primary is replaced while its farmd hangs. Its replica is secondary before farmd hears of that."""
    lost = history.primary
    assert lost.farmd is not None
    lost.farmd.freeze(9 * SECOND)
    lost.has_slow_disk = True
    history.cut(lost.host.id)
    history.commits(lost.other)
    history.world.network.cut.clear()
    history.wait(9)


def _is_replaced_unawares(history: JointHistory) -> Server:
    """The primary is cut off and replaced while its agent hangs. Returns the old primary."""
    lost = history.primary
    _agent_hangs(lost, 8)
    history.cut(lost.host.id)
    history.commits(lost.other)
    return lost


def view_is_forgotten(history: JointHistory) -> None:
    """The new primary's engine starts anew, and meets only the old primary, which still has the old view."""
    lost, world = _is_replaced_unawares(history), history.world
    world.network.cut.clear()
    history.cut(world.servers[2].host.id)
    world.fail(lost.other.host)
    history.wait(5)
    history.settle()


def blink_without_farmd(history: JointHistory) -> None:
    """All leases end for a moment while the primary's farmd hangs. Its database serves again without farmd."""
    primary, world = history.primary, history.world
    assert primary.farmd is not None
    primary.farmd.freeze(8 * SECOND)
    for server in world.servers:
        history.cut(server.host.id)
    history.until(lambda: not primary.answers, "the lease does not end", 1)
    world.network.cut.clear()
    history.until(lambda: primary.answers, "nobody commits", 2)


def engine_restarts_without_register(history: JointHistory) -> None:
    """The store is away, so the secondary has to say that it has not taken over."""
    primary = history.primary
    history.cut(STORE)
    history.world.fail(primary.other.host)
    history.until(lambda: not primary.answers, "the lease does not end", 1)
    history.commits(primary, within_s=10)


def farmd_starts_as_secondary(history: JointHistory) -> None:
    """The primary is replaced while its farmd is away. The next farmd finds the application, and a silent engine."""
    lost, world = history.primary, history.world
    assert lost.farmd is not None
    lost.farmd.freeze(60 * SECOND)
    history.cut(lost.host.id)
    history.commits(lost.other)
    world.network.cut.clear()
    history.until(lambda: world.steps.roles() is not None, "the replicas do not get in sync", 20)
    world.stall(lost.host.id, 3 * SECOND)
    lost.crash(lost.farmd)
    lost.start_farmd()
    history.until(lambda: not lost.service.runs, "the old application waits for the engine", 0.5)


def agent_is_late(history: JointHistory) -> None:
    """That is no reason to end the application."""
    primary = history.primary
    _agent_hangs(primary, 2)
    for _ in range(25):
        history.wait(0.1)
        assert primary.service.runs, "the application was ended"


def swap(history: JointHistory) -> None:
    primary = history.primary
    primary.order(lambda daemon: daemon.module.swap())
    history.commits(primary.other, within_s=3)


def lost_during_handover(history: JointHistory) -> None:
    """The secondary is lost while the application stops for a swap. The primary goes on, also with a new farmd."""
    primary = history.primary
    primary.order(lambda daemon: daemon.module.swap())
    history.wait(0.01)
    primary.replica.world.notice(primary.replica)
    _goes_on_alone(history)
    primary.crash(primary.farmd)
    history.wait(4)
    history.commits(primary)


def back_again(history: JointHistory) -> None:
    """A primary is replaced while its application runs, and is given the module again."""
    cut_off(history)
    history.wait(4)
    swap(history)


def old_replica_starts_first(history: JointHistory) -> None:
    """After a power cut of everything the newest replica comes last."""
    newest = _goes_on_alone(history)
    for server in history.world.servers:
        server.power_off()
        if server is not newest:
            server.power_on()
    history.wait(7)
    newest.power_on()
    history.commits(newest, within_s=15)


def old_replica_gets_the_vote(history: JointHistory) -> None:
    """The two start without their link, and the one with the newest replica reaches the store later."""
    newest = _goes_on_alone(history)
    newest.power_off()
    history.cut(newest.host.id)
    for server in history.world.pair:
        server.power_on()
    history.until(lambda: newest.other.host.deadline_ns > history.world.now_ns, "nobody gets the vote")
    history.world.network.cut -= {(newest.host.id, STORE), (STORE, newest.host.id)}
    history.commits(newest, within_s=15)


def stopped_with_newest_replica(history: JointHistory) -> None:
    """The module is stopped where its newest data are, and that server's agent starts anew."""
    newest = _goes_on_alone(history)
    newest.order(lambda daemon: daemon.keeper.command("stop"))
    history.wait(1)
    newest.crash(newest.agent_process)
    newest.other.power_on()
    history.commits(newest.other, within_s=20)


def fails_where_it_must_run(history: JointHistory) -> None:
    """For a while the application does not start, and the module is stopped on the other server."""
    primary = history.primary
    primary.other.order(lambda daemon: daemon.keeper.command("stop"))
    history.wait(2)
    primary.service.is_broken = True
    primary.service.end()
    history.wait(5)
    primary.service.is_broken = False
    history.commits(primary, within_s=15)


def given_back_while_farmd_hangs(history: JointHistory) -> None:
    """The primary is replaced while its farmd hangs, so its application runs on. A person wants to hand back."""
    lost = history.primary
    assert lost.farmd is not None
    lost.farmd.freeze(14 * SECOND)
    history.cut(lost.host.id)
    history.commits(lost.other)
    history.world.network.cut.clear()
    history.wait(5)
    lost.other.order(lambda daemon: daemon.module.swap())
    history.wait(9)
    swap(history)  # farmd has woken, and has ended the application.


def primary_runs_out(history: JointHistory) -> None:
    """The primary can start no process. The standby takes over, and gets a standby again afterwards."""
    lost = history.primary
    lost.lacks_processes = True
    history.commits(lost.other, within_s=8)
    lost.lacks_processes = False
    history.settle()


def needs_no_processes(history: JointHistory) -> None:
    """An application that passes its check serves on."""
    primary = history.primary
    primary.service.forks, primary.lacks_processes = False, True
    history.wait(6)
    history.commits(primary, within_s=1)


def runs_out_and_loses_its_agent(history: JointHistory) -> None:
    """The shortage is over before the standby's patience. The last primary still lets it go first."""
    lost = history.primary
    lost.service.forks, lost.lacks_processes = False, True
    history.wait(1.5)
    lost.crash(lost.agent_process)
    lost.lacks_processes = False
    history.commits(lost.other, within_s=12)
    history.settle()


def both_run_out(history: JointHistory) -> None:
    """Neither server is better off, so the application is left running, and serves when the shortage ends."""
    primary = history.primary
    started_ns = primary.service.files_ns
    primary.lacks_processes = primary.other.lacks_processes = True
    history.wait(20)
    primary.lacks_processes = primary.other.lacks_processes = False
    assert primary.service.files_ns == started_ns, "the application was ended"
    history.commits(primary, within_s=6)


def standby_runs_out(history: JointHistory) -> None:
    """The primary dies meanwhile. The standby takes over as soon as it can."""
    lost = history.primary
    lost.other.lacks_processes = True
    history.wait(2)
    lost.power_off()
    history.wait(4)
    lost.other.lacks_processes = False
    history.commits(lost.other, within_s=6)


def outlives_the_handover(history: JointHistory) -> None:
    """The application cannot even be killed. Its server is needed again when the shortage ends."""
    first = history.primary
    first.service.outlives_kill = first.lacks_processes = True
    history.commits(first.other, within_s=8)
    history.wait(2)
    first.other.power_off()
    first.lacks_processes = False
    history.commits(first, within_s=10)
