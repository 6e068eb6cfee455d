# SPDX-License-Identifier: Apache-2.0
"""The engine process: runs the membership core over UDP and the kernel, and does nothing else.

It alone writes bitmaps and lease. If it is late, its node loses the lease. So its loop uses no disk, name service or
HTTP, and starts no process but its successor (`succession`) and its deputy (`deputy`).
Commands of the core are executed strictly in order: "release, then promise" makes the farm exclusive. If a command
fails, the lease is closed and the engine ends: the kernel may be behind what peers were told.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import secrets
import signal
import sys
import traceback
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from farmd import __version__
from farmd.base.clock import boot_ns, suspended_ns
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.engine import ENGINE_FAILED, UNKNOWN_ENGINE_CALL
from farmd.base.findings.finding import Finding
from farmd.base.forked import in_child
from farmd.base.log import log
from farmd.base.net.rpc import LineServer
from farmd.base.net.rpc_format import Message
from farmd.cluster.engine import calls
from farmd.cluster.engine.alarm import Alarm
from farmd.cluster.engine.config_store import EngineStart, KeyedConfig
from farmd.cluster.engine.filter_controls import FilterControls, FilterWriter
from farmd.cluster.engine.kernel.announcer import Announcer, Whereabouts
from farmd.cluster.engine.kernel.directed import Directed
from farmd.cluster.engine.kernel.half_open import HalfOpenTeller
from farmd.cluster.engine.kernel.listener_guard import ListenerGuard
from farmd.cluster.engine.kernel.reachability import ServiceWatch, service_interfaces
from farmd.cluster.engine.kernel.replayer import Replayer
from farmd.cluster.engine.longest_pauses import LongestPauses
from farmd.cluster.engine.net.receiver import Receiver
from farmd.cluster.engine.net.second_farm import open_transport
from farmd.cluster.engine.net.transport import Transport
from farmd.cluster.engine.net.wire import Channel, Opened
from farmd.cluster.engine.offers import Offers
from farmd.cluster.engine.pauses import watch_pauses
from farmd.cluster.engine.promise_file import PromiseFile
from farmd.cluster.engine.realtime import OverloadGuard, go_realtime
from farmd.cluster.engine.report import EngineReport, PeerReport, SentMaps
from farmd.cluster.engine.settings.engine_config import TRAFFIC_WANTED, UNWRITTEN, VOTE_WANTED, EngineConfig, name_in
from farmd.cluster.engine.settings.fingerprint import fingerprint
from farmd.cluster.engine.stopping import GentleStop
from farmd.cluster.engine.succession import OPTION, hand_over, receive_handover
from farmd.cluster.engine.unattended import Unattended
from farmd.cluster.protocol.core import Node
from farmd.cluster.protocol.handover import Handover
from farmd.cluster.protocol.values.binary import read_voter_set, voter_set_text
from farmd.cluster.protocol.values.commands import (
    Announce,
    Command,
    Event,
    GuardClients,
    Halt,
    Happened,
    Remember,
    ReplaySyns,
    Send,
    TellHalfOpen,
    WantVote,
    WriteBitmaps,
    WriteLease,
    WriteRoutes,
    WriteTables,
)
from farmd.cluster.protocol.values.messages import ClusterMessage, HalfOpen, Macs, TrafficReports, heartbeat_in
from farmd.cluster.protocol.values.requests import Leave, Request
from farmd.cluster.protocol.values.settings import FAR_NS
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.model.cluster.nodes import BootId, NodeId
from farmd.model.cluster.unavailability import Unavailability
from farmd.model.cluster.view import NO_BALLOT, ConfigId
from farmd.model.network.rules import Protocol

_SUSPEND_TOLERANCE_NS = 50_000_000
"""Jiffies stand still in a suspend and BOOTTIME goes on; below this the two clocks just drift."""
_DECIDING = (
    calls.RequestView,
    calls.ForgetHeld,
    calls.ConfirmWritten,
    calls.WithdrawOffer,
    calls.OfferConfigs,
    calls.TiebreakerVote,
    calls.SetGateway,
)
"""The daemon's calls after which the core may decide something."""


class Engine:
    """Runs the membership core: feeds it messages, time and the daemon's calls, and executes its commands."""

    def __init__(
        self,
        config: FarmConfig,
        ring: KeyRing,
        controls: FilterControls,
        transport: Transport,
        start: EngineStart | None = None,
        handover: Handover | None = None,
    ) -> None:
        """Set up the membership core and its helpers.

        `controls` change the kernel's filter. `start` has the configurations and the voter set from the disk; without
        it, the engine begins with `config` alone. `handover` is the state of the engine that this one replaces, if any.
        """
        now = boot_ns()
        self._config, self._fingerprint = config, fingerprint(config)
        self._filter, self._tables = FilterWriter(controls.bitmaps), controls.tables
        self._put_in_place, self._transport = controls.put_in_place, transport
        self._boot, start = BootId(secrets.randbits(64)), start or EngineStart()
        self._sent_maps = SentMaps()
        newest, *older = start.configs or (EngineConfig.of(config, ring.hash_key),)
        before = older[0].settings if older else None
        self._is_successor = handover is not None
        self._promises = PromiseFile(config.run_dir)
        self._node = Node(
            newest.settings,
            self._boot,
            now,
            controls.bitmap_of,
            voter_set=start.voter_set,
            older=before,
            handover=handover,
            promised_until_ns=self._promises.read(now),
        )
        self._configs = {engine_config.settings.config_id: engine_config for engine_config in (newest, *older)}
        self._channel = Channel(ring, config.farm, config.me.id, self._boot, frozenset())
        self._alive_ns, self._suspended_ns = now, suspended_ns()
        self._missed_ns, self._due_ns = watch_pauses(), FAR_NS
        self._pauses = LongestPauses(now, newest.settings.timing.heartbeat_ns)
        self._alarm = Alarm(self._wake)
        names = service_interfaces(config)
        self._service = ServiceWatch(names, transport.ask, config, now, lambda: self._node.view)
        name = partial(name_in, self._configs.values())
        self._offers = Offers(self._node, self._configs, transport, self._channel, self._notice_stall, self._execute)
        self._receiver = Receiver(
            transport,
            self._channel,
            name,
            self._notice_stall,
            self._deliver,
            self._service.heard,
            self._offers.answered,
            self._schedule_wakeup,
        )
        self._may_ask_for_traffic = False
        self._traffic: dict[NodeId, calls.HeardTraffic] = {}
        self._directed = None
        if controls.bitmaps is not None and controls.routes is not None:
            self._directed = Directed(config, controls.bitmaps, controls.routes, names, transport.ask, self._send)
        places = Whereabouts(config.shared_vips, names if config.filters else (), config.shared_mac)
        self._announcer = Announcer(places, self._filter.has_lease, lambda: self._node.speaks)
        self._replayer = None if controls.syns is None else Replayer(controls.syns, self._emit)
        self._syns = controls.syns
        self._half_open = HalfOpenTeller(partial(self._send, to=None))
        self._listeners = None
        if controls.guard is not None:
            self._listeners = ListenerGuard(controls.guard, self._mark_unavailable, self._emit, self._replayer)
        self._reach, self._wants_vote = (True, False), False
        self._stop = asyncio.Event()
        self._surprise: Exception | None = None
        self._warnings: tuple[Finding, ...] = ()
        self._overload = OverloadGuard(now, partial(log, config.me.name, "engine.slow"))
        self._server = LineServer(config.engine_socket, self._answer)
        self._gentle = GentleStop(
            self._node, config.me.id, self._configs, self._request, lambda: self._server.is_called
        )
        self._unattended = Unattended(
            self._server,
            self._node,
            config.me.id,
            self._configs,
            self._mark_unavailable,
            self._leave,
            self._emit,
            controls,
        )

    async def run(self) -> None:
        """Run the engine until the core halts, then close the filter. Re-raises the error that ended it, if any."""
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(self._on_exception)
        if self._directed is not None:
            self._directed.forget_routes()
        if self._is_successor:
            self._wake()  # A successor may have a new filter: write bitmaps and lease at once.
        else:
            self._filter.close()
        if self._directed is not None:
            self._directed.prepare(self._configs.values())
        self._put_in_place()
        await self._server.start()
        self._unattended.watch()
        self._receiver.listen()
        loop.add_signal_handler(signal.SIGTERM, self._gentle.begin)
        loop.add_signal_handler(signal.SIGINT, self._leave)
        self._warnings = go_realtime()
        for warning in self._warnings:
            log(self._config.me.name, "engine.slow", str(warning))
        if (
            not self._is_successor
        ):  # Its start is not a stall: it had no lease to keep. But what has come meanwhile is old.
            self._transport.drop_backlog()
            self._alive_ns = boot_ns()
        self._wake()
        self._announcer.remind()
        if self._listeners is not None:
            self._listeners.start()
        try:
            await self._stop.wait()
        finally:
            self._announcer.stop()
            if self._directed is not None:
                self._directed.stop()
            if self._listeners is not None:
                self._listeners.stop()
            self._filter.close()
            self._receiver.close()
            await self._server.close()
            self._transport.close()
        if self._surprise is not None:
            raise self._surprise

    # Events for the core ----------------------------------------------------------------------------------------

    def _wake(self) -> None:
        """Handle the timer: read waiting datagrams, update overload and reachability, and tick the core."""
        now = self._catch_up()
        self._overload.poll(now)
        self._node.set_overloaded(bool(self._overload.warnings(now)))
        reach = self._service.usable(now) and not self._unattended.is_unfit, self._service.deaf
        if reach != self._reach:
            self._reach = reach
            self._execute(self._node.service(now, *reach))
        self._execute(self._node.tick(now))

    def _catch_up(self) -> int:
        """Give the core the heartbeats that wait in the sockets, before it decides anything; return the current time.

        A stall of this process is reported to the core first. An error while reading ends the engine.
        """
        self._notice_stall()
        try:
            self._receiver.read()
        except Exception as error:  # It must end the engine, and not only a daemon's call.
            self._fail(error)
        return boot_ns()

    def _deliver(self, now: int, arrived_ns: int, opened: Opened) -> None:
        """Pass a decrypted message to the core, and carry out the core's commands.

        Traffic reports, half-open connections and MAC addresses go to their helpers instead. `now` and `arrived_ns` are
        the current time and that of the datagram's arrival.
        """
        sender, _, message = opened
        if (heartbeat := heartbeat_in(message)) is not None and self._node.expects_each_heartbeat(sender):
            self._pauses.heard(sender, heartbeat.line or heartbeat.boot, arrived_ns)
        if isinstance(message, TrafficReports):
            self._traffic[sender] = calls.HeardTraffic(sender, arrived_ns, message.packed)
            if message.wants_reply and self._may_ask_for_traffic:
                self._may_ask_for_traffic = False  # Events would pile up while no daemon listens.
                self._server.publish({"type": TRAFFIC_WANTED, "text": "", "data": {}})
        elif isinstance(message, HalfOpen):
            if self._syns is not None:
                self._syns.mark_answered_elsewhere(message.connections, arrived_ns)
        elif not isinstance(message, Macs):
            if commands := self._node.receive(now, sender, message, arrived_ns):
                self._carry_out(commands)
        elif self._directed is not None:
            self._directed.learn(sender, message)

    def _notice_stall(self) -> int:
        """Detect a stall, suspend or VM pause of this process, report it to the core, and return the current time.

        A suspend also ends the lease. After a long pause the datagrams that wait in the sockets are out of date, and
        are discarded (rule 8 in `core`).
        """
        now, suspended = boot_ns(), suspended_ns()
        pause, self._alive_ns = now - self._alive_ns, now
        slept, self._suspended_ns = suspended - self._suspended_ns, suspended
        missed_ns = self._missed_ns()
        late_ns = max(0, min(pause, now - self._due_ns))
        self._pauses.woke(late_ns + missed_ns)
        if missed_ns:
            self._execute(self._node.paused(now, missed_ns))
            if missed_ns > self._node.view.lease_ns // 2:
                self._transport.drop_backlog()
        if slept > _SUSPEND_TOLERANCE_NS:
            self._filter.renew(0)  # The bitmaps stay as the core knows them: the next renewal opens them again.
        if late_ns > self._node.view.lease_ns // 2 or slept > _SUSPEND_TOLERANCE_NS:
            self._transport.drop_backlog()
            now = self._alive_ns = boot_ns()
            self._execute(self._node.stalled(now, pause))
        return now

    def _leave(self) -> None:
        """Ask the core to take this node out of the cluster at once, after which the engine halts."""
        self._request(Leave())

    def _request(self, request: Request) -> None:
        """Give the core `request`, such as a drain or leave, and execute the resulting commands."""
        self._execute(self._node.request(self._catch_up(), request))

    def _on_exception(self, _: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Handle an uncaught error of the event loop. In a callback it ends the engine; otherwise it is only logged.

        Errors outside callbacks concern only the connection to a daemon.
        """
        error = context.get("exception")
        if "handle" in context and isinstance(error, Exception):
            self._fail(error)
        else:
            log(self._config.me.name, "engine.line", f"{context['message']}: {error!r}")

    def _fail(self, surprise: Exception) -> None:
        """End the lease and stop the engine, because of the unexpected error `surprise`.

        If the lease cannot be written, it expires by itself.
        """
        if self._surprise is None:
            self._surprise = surprise
            self._stop.set()
            with suppress(Exception):
                self._filter.renew(0)
            text = f"the engine failed and ends; a new engine is started: {surprise!r}"
            self._server.publish({"type": "engine.failed", "text": text, "data": {}})

    # The core's commands ----------------------------------------------------------------------------------------

    def _execute(self, commands: list[Command]) -> None:
        self._carry_out(commands)
        self._schedule_wakeup()

    def _schedule_wakeup(self) -> None:
        """Set the alarm for the time that the core asks for, and let routine datagrams wait if the core allows it."""
        if not self._stop.is_set():
            self._due_ns = self._node.next_wakeup_ns()
            self._alarm.set(self._due_ns)
            self._receiver.doze(self._alive_ns, may=self._node.may_doze)

    def _carry_out(self, commands: list[Command]) -> None:
        """Carry out the core's `commands` in order, after recording how long its promises last.

        Does nothing once the engine is stopping.
        """
        if self._stop.is_set():
            return
        self._promises.record_promises(boot_ns(), self._node.view.lease_ns)
        for command in commands:
            match command:
                case Send():
                    for datagram in self._channel.seal(command.message, is_routine=command.is_routine):
                        self._transport.send(
                            datagram, command.to, command.astray, command.without, is_extra=command.is_extra
                        )
                case WriteLease():
                    self._filter.renew(command.deadline_ns)
                case WriteBitmaps(bitmaps):
                    self._filter.write(bitmaps)
                case ReplaySyns() if self._replayer is not None:
                    self._replayer.begin(command)
                case TellHalfOpen(groups):
                    self._tell_half_open(groups)
                case GuardClients() if self._listeners is not None:
                    self._listeners.set_relievable_groups(command)
                case WriteTables(config_id):
                    self._write_tables(config_id)
                case Remember():
                    self._server.publish({"type": UNWRITTEN, "text": "", "data": {}})
                case WantVote(wanted):
                    self._wants_vote = wanted
                    self._server.publish({"type": VOTE_WANTED, "text": "", "data": {}})
                case WriteRoutes() if self._directed is not None:
                    self._directed.write(command)
                case Announce():
                    self._announcer.announce()
                case Happened(event):
                    self._emit(event)
                case Halt():
                    self._stop.set()

    def _mark_unavailable(self, group: int, cause: Unavailability, count: int, *, is_commanded: bool = False) -> None:
        """Tell the core that `count` rules of `group` cannot be served on this node for `cause`; 0 clears the cause.

        `is_commanded` says that an administrator has caused the change. The core's commands are carried out.
        """
        self._execute(self._node.mark_unavailable(self._catch_up(), group, cause, count, is_commanded=is_commanded))

    def _emit(self, event: Event) -> None:
        log(self._config.me.name, event.type, event.text)
        self._server.publish({"type": event.type, "text": event.text, "data": dict(event.data)})

    def _send(self, message: ClusterMessage, to: NodeId | None) -> None:
        for datagram in self._channel.seal(message):
            self._transport.send(datagram, to)

    def _tell_half_open(self, groups: frozenset[int]) -> None:
        """Send all peers this node's half-open TCP connections for the rules of `groups`."""
        if self._tables is not None and (config := self._configs.get(self._tables.active)) is not None:
            rules = [rule for rule in config.rules if rule.group in groups and rule.protocol is Protocol.TCP]
            self._half_open.tell(rules, config.settings.timing.heartbeat_ns // 10)

    def _write_tables(self, config_id: ConfigId) -> None:
        """Switch the filter to the tables of `config_id`, and update the helpers that depend on the configuration."""
        config = self._configs[config_id]
        self._pauses.set_interval(boot_ns(), config.settings.timing.heartbeat_ns)
        if self._tables is not None:
            self._announcer.adopt_virtual_mac(self._configs.get(self._tables.active), config)
            self._tables.publish(config_id, () if self._listeners is None else self._listeners.listened(config.rules))
        if self._listeners is not None:  # Deferred: `set_rules` may call the core, whose commands still run.
            asyncio.get_running_loop().call_soon(self._listeners.set_rules, config.rules, len(config.settings.groups))

    # The daemon's calls -----------------------------------------------------------------------------------------

    def _answer(self, what: str, arguments: Message) -> Message | Awaitable[Message]:
        """Answer the daemon's call named `what`. An error other than FarmError also ends the engine."""
        try:
            return self._dispatch_call(what, arguments)
        except FarmError:
            raise
        except Exception as error:
            self._fail(error)
            raise ENGINE_FAILED.error(cause=repr(error)) from error

    def _dispatch_call(self, what: str, arguments: Message) -> Message | Awaitable[Message]:
        call = calls.EngineCall[Any].decode(arguments, what)
        if isinstance(call, calls.StartSuccessor):
            return hand_over(self._export_state, call.path)
        self._unattended.record_daemon_call(call)
        now = self._catch_up() if isinstance(call, _DECIDING) else boot_ns()
        match call:
            case calls.GetReport():
                report = self._sent_maps.shorten(self._report(now), call.known_maps)
                return call.reply(calls.VersionedReport(report, __version__, self._sent_maps.number))
            case calls.TakePauses():
                return call.reply(self._pauses.take(now))
            case calls.ExchangeTraffic():
                self._catch_up()
                self._may_ask_for_traffic = True
                reports = TrafficReports(call.packed, call.wants_reply)
                self._execute([Send(None, reports, is_routine=not call.wants_reply)] if call.packed else [])
                return call.reply(list(self._traffic.values()))
            case calls.RequestView():
                self._execute(self._node.request(now, call.request, is_lasting=call.is_lasting))
            case calls.SetConnections() if call.ballot == str(self._node.view.ballot):
                self._node.report_connections(call.established, call.held)
            case calls.ForgetHeld() if call.ballot == str(self._node.view.ballot):
                for group, bitmap in enumerate(call.bitmaps):
                    self._execute(self._node.forget_held(now, group, bitmap))
            case calls.Pulse() | calls.SetConnections() | calls.ForgetHeld():
                pass  # The answer proves that we live. What was counted under an older view is counted again.
            case calls.SetHealth():
                self._node.set_last_resort(call.group, call.is_last_resort)
                self._mark_unavailable(
                    call.group, Unavailability.NOT_WELL, call.is_unavailable, is_commanded=call.is_commanded
                )
            case calls.SetSilent() if self._listeners is not None:
                self._listeners.examine(call.rules)
            case calls.SetUnanswered() if self._listeners is not None:
                self._listeners.set_unanswered(call.rules)
            case calls.GetUnwritten():
                voter_set = self._node.config_status.unwritten
                return call.reply(None if voter_set is None else voter_set_text(voter_set))
            case calls.ConfirmWritten():
                self._execute(self._node.remembered(now, read_voter_set(call.voter_set)))
            case calls.WithdrawOffer():
                self._execute(self._offers.withdraw(now))
                return call.reply(self._node.config_status.tables)
            case calls.OfferConfigs():
                self._offer(now, call)
            case calls.TiebreakerVote():
                if call.until_ns is not None:
                    self._execute(self._node.vote(now, call.until_ns, call.store or ""))
                return call.reply(calls.VoteIntent(self._wants_vote, self._boot))
            case calls.SetGateway():
                is_flooded = self._receiver.is_besieged(now)
                self._execute(self._node.gateway(now, call.is_reachable, call.asked_ns, is_flooded))
            case calls.SetHost():
                self._service.host_serves = call.serves
                self._wake()
            case calls.AnnounceVips(is_claimed=True):
                self._announcer.contradict(spokesman_only=bool(call.spokesman_only))
            case calls.AnnounceVips():
                self._announcer.announce()
            case calls.SetVips():
                self._announcer.configure(places := Whereabouts(call.vips, call.interfaces, call.mac or None))
                self._service.names, self._unattended.expected = places.interfaces, places
                if self._directed is not None:
                    self._directed.configure(call.interfaces)
            case _:
                raise UNKNOWN_ENGINE_CALL.error(what=what)
        return {}

    def _export_state(self) -> Handover | None:
        """Halt the core, close the sockets, and return the state for a successor; None if that is not possible now."""
        handover = None if self._stop.is_set() else self._node.export_state()
        if handover is not None:
            self._receiver.close()
            self._transport.close()  # The successor needs the port.
        return handover

    def _offer(self, now: int, offer: calls.OfferConfigs) -> None:
        """Adopt the configurations and keys that the daemon offers after farm.toml or the key file has changed.

        Raises KernelError if a port or an address cannot be bound.
        """
        ring = KeyRing.parse(offer.keys, self._config.key_file)
        commands = self._offers.offer(now, offer.configs, is_undo=offer.is_undo)
        self._channel.rekey(ring)
        self._receiver.listen()
        if self._directed is not None:
            self._directed.prepare(offer.configs)
        self._execute(commands)

    def _report(self, now: int) -> EngineReport:
        status = self._node.status(now)
        return EngineReport(
            at_ns=now,
            pid=os.getpid(),
            boot=self._boot,
            fingerprint=self._fingerprint,
            phase=status.phase,
            exclusive=status.exclusive,
            view=None if status.view.ballot == NO_BALLOT else status.view,
            started=status.started,
            view_since_ns=status.started_ns or now,
            deadline_ns=self._filter.deadline_ns,
            bitmaps=tuple(self._filter.bitmaps[: len(status.bitmaps)]),
            peers=tuple(map(PeerReport.of, status.peers)),
            founded=status.founded,
            last_resort=self._node.last_resort,
            voters=status.voters,
            is_asking=status.is_asking,
            losses=status.losses if any(status.losses) else (),
            is_stopping=self._gentle.has_begun,
            warnings=(
                *(*self._warnings, *self._overload.warnings(now)),
                *(*self._offers.warnings(), *self._receiver.warnings(status.peers)),
            ),
            missing={} if self._listeners is None else dict(self._listeners.missing),
            unanswered=None if self._listeners is None else frozenset(self._listeners.unanswered),
            dropped={str(why): count for why, count in self._channel.counters.items()}
            | {"send-errors": self._transport.send_errors},
        )


def main() -> None:
    """Run the engine process: load the configuration, take over from a predecessor if there is one, and serve."""
    parser = argparse.ArgumentParser(prog="farm-engine", description="The membership engine; started by farmd.")
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument(OPTION, dest="successor", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    try:
        newest = in_child(lambda: KeyedConfig.load(arguments.config))  # Its reader's memory would be locked for good.
        config, controls = newest.config, FilterControls.open(newest.config)
        start = EngineStart.read(newest, controls.tables)
        handover = None
        if arguments.successor is not None:
            go_realtime()
            handover = receive_handover(arguments.successor)
        start, config = start.without_taken_port(
            config
        )  # After `receive_handover`: the old engine has closed its ports.
        transport = open_transport(config, newest.ring, start.voter_set, is_successor=handover is not None)
        asyncio.run(Engine(config, newest.ring, controls, transport, start, handover).run())
    except Exception as error:
        log("engine", "engine.failed", str(error) if isinstance(error, FarmError) else traceback.format_exc())
        sys.exit(1)


if __name__ == "__main__":
    main()
