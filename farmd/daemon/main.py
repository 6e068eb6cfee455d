# SPDX-License-Identifier: Apache-2.0
"""`farmd`: reads farm.toml, sets the node up, and runs the daemon."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from farmd import __version__
from farmd.base import libc
from farmd.base.clock import refuse_time_namespace
from farmd.base.errors import ConfigError, FarmError
from farmd.base.log import log, log_libraries
from farmd.base.places import DEFAULT_CONFIG, DEFAULT_SOCKET
from farmd.base.service_manager import notify_systemd
from farmd.base.threads import reserve_threads
from farmd.client import start_failure_file
from farmd.cluster.engine.config_store import KeyedConfig
from farmd.cluster.filter.control import Filter
from farmd.config import excerpt
from farmd.config.farm import reader
from farmd.config.farm.values import Member, ServerConfig
from farmd.control.access.authenticator import Authenticator
from farmd.control.revisions import folder
from farmd.control.revisions.archive import RevisionArchive
from farmd.daemon.accounts.access_lists import AccessLists
from farmd.daemon.accounts.certificate import ServerCertificate
from farmd.daemon.accounts.openid import OpenIdRoutes
from farmd.daemon.accounts.sessions import Sessions
from farmd.daemon.accounts.users import Users
from farmd.daemon.changes.coordinator import ChangeCoordinator
from farmd.daemon.changes.files import reloaded_files
from farmd.daemon.changes.former_ports import record_mirror_ports
from farmd.daemon.changes.routes import ConfigurationRoutes
from farmd.daemon.changes.startup import examine, load_at_start, undo_unfit_edit
from farmd.daemon.local_farm import LocalFarm
from farmd.daemon.membership.join import ClusterAdmission
from farmd.daemon.membership.lockout import RemovalWatch
from farmd.daemon.membership.lost_members import LostMembers
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.mirrors.orphans import OrphanedMirrors
from farmd.daemon.mirrors.status import ServerNames
from farmd.daemon.modules.add_and_remove.removals import ModuleRemovals
from farmd.daemon.modules.file_agents.upload_agents import FormerUploadFolders
from farmd.daemon.modules.on_mirrors.restores import RestoreRoutes
from farmd.daemon.modules.stand_down import StandDown, stop_without_daemon
from farmd.daemon.network.private_ports import PrivatePorts
from farmd.daemon.network.probes.peer_watch import PeerWatch
from farmd.daemon.network.probes.survey import SurveyRoutes
from farmd.daemon.network.proxying.proxied_servers import FormerProxiedServers
from farmd.daemon.network.setup import clear_host, purge_host, purge_or_log, set_up, set_up_unfiltered
from farmd.daemon.planned_work.console_jobs import ConsoleJobRoutes
from farmd.daemon.planned_work.operations import Operations
from farmd.daemon.planned_work.patching import Patching
from farmd.daemon.planned_work.scheduler import Scheduler
from farmd.daemon.planned_work.upgrade import PackageUpgrade
from farmd.daemon.planned_work.uploads import Uploads
from farmd.daemon.reports.load import ServerLoad
from farmd.daemon.reports.support import SupportRoutes
from farmd.daemon.runtime.configs import LocalConfigs, with_interfaces
from farmd.daemon.runtime.context import Ending
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.server import Daemon
from farmd.host.firewall import private
from farmd.host.launch import PlainProcesses, SystemdUnits
from farmd.model.cluster.nodes import Role
from farmd.model.network.interfaces import InterfaceFacts

EXIT_FAILED = 1
EXIT_CONFIG = 9
"""The exit code, the same as farmctl's, for an invalid configuration. Nothing was changed."""

_LOADING_S = 300
"""Seconds that systemd's watchdog gives the next farmd, which may have to load its code on a busy server."""
_LEFT = "--has-left-the-farm"
"""farmd restarts with this option after `farmctl node leave`, under systemd or for its mirrors, and stays out of
the cluster. A start without the option joins again.
"""
_ORDERED = "--as-ordered"
"""farmd restarts with this option after the files were applied or reloaded, or a view put them in force."""
_LAST_WORDS = {
    Ending.STOPPED: "stopped; the engine serves on. After 30 s other nodes take this node's new clients; "
    "after 90 s it may leave the cluster, which ends its connections",
    Ending.LEFT: "this node has left the cluster",
    Ending.RELOAD: "starting again with the configuration as it is now",
}
_DESCRIPTION = """The daemon of this node: its part in the cluster, its mirrors.

Without a farm.toml, or with one that has only a [node] table, the server is in no cluster.

SIGTERM ends this process only: the filter stays attached and the engine serves on, so that farmd can be restarted under
traffic. If farmd is not back after 30 seconds, the other nodes take this node's new clients. A minute later this node
leaves the cluster, which ends its connections.

SIGHUP (or `farmctl node reload`) makes farmd read farm.toml again. A change outside of [node] comes into force when all
nodes have it. To take the node out of the cluster use `farmctl node leave`."""


def main() -> None:
    """Run the `farmd` command: serve as the daemon, or only check the configuration or purge the host."""
    arguments = _parse(sys.argv[1:])
    log_libraries("farmd")
    try:
        if arguments.purge:
            purge_host(load_at_start(arguments.config, as_ordered=arguments.as_ordered)[0].config)
            with suppress(OSError):  # A node without nft has no rules.
                private.write(private.table_text([], []))
            return
        server = reader.without_farm(arguments.config)
        # A truncated file names no farm either. So believe it only after `farmctl node leave`, or if the file is gone.
        if arguments.config.exists() and folder.archive_of(arguments.config).used():
            server = None
        if arguments.check:
            _check_config(arguments.config, server)
        elif server is None:
            _serve_in_a_farm(arguments)
        else:
            with suppress(OSError):
                RevisionArchive(server.state_dir).set_used(None)
            daemon = _make_daemon(arguments, server)
            daemon.add(PrivatePorts(server.api_socket.parent, daemon.emit))
            _run(daemon)
    except ConfigError as error:
        sys.stderr.write(excerpt.render(error) + "\n")
        _record_start_failure(arguments, excerpt.render(error))
        sys.exit(EXIT_CONFIG)
    except FarmError as error:
        log("farmd", "farmd.failed", str(error))
        _record_start_failure(arguments, str(error))
        sys.exit(EXIT_FAILED)


def _record_start_failure(arguments: argparse.Namespace, why: str) -> None:
    """Write `why` farmd failed to start into a file beside its socket, where farmctl looks if no farmd answers.

    Does nothing with `--check` or `--purge`, or if the socket's path is unknown.
    """
    if arguments.check or arguments.purge:
        return
    socket = DEFAULT_SOCKET if arguments.systemd else None
    with suppress(FarmError):
        socket = reader.load(arguments.config).api_socket
    if socket is not None:
        with suppress(OSError):
            start_failure_file(socket).write_text(f"{why}\n", errors="replace")


def _check_config(path: Path, server: ServerConfig | None) -> None:
    """Print that the configuration at `path` is valid, with this server's name and cluster, or raise ConfigError.

    `server` is the already parsed configuration of a server that is in no cluster; for None, `path` is loaded.
    """
    if server is None:
        config = KeyedConfig.load(path).config
        text = f"this node is {config.me.name} of cluster {config.farm}"
    else:
        text = f"{server.name} is in no cluster"
    sys.stdout.write(f"{path}: valid; {text}\n")


def _serve_in_a_farm(arguments: argparse.Namespace) -> None:
    arguments.has_left_the_farm |= folder.archive_of(arguments.config).is_removed(arguments.config)
    newest, files, put_aside = load_at_start(arguments.config, as_ordered=arguments.as_ordered)
    # From here on, somebody may have edited the files on the disk.
    config = newest.config
    if config.filters:
        refuse_time_namespace()
    nodes = ClusterNodes(config, newest.ring)
    daemon = _make_daemon(arguments, config.server, nodes, config.members)
    if put_aside:
        daemon.emit("configuration.edited", put_aside)
    daemon.guard = Authenticator(newest.ring, nodes.may_administer)
    daemon.add(nodes)
    daemon.add(users := Users(config.state_dir, daemon.guard, nodes, daemon.emit))
    daemon.add(sessions := Sessions(config.state_dir, daemon.guard, nodes, daemon.emit))
    daemon.add(AccessLists(config, (users.accounts, sessions.sign_outs), daemon.guard, daemon.heard))
    daemon.add(OpenIdRoutes(arguments.config.parent, config.state_dir, daemon.guard, nodes, daemon.emit))
    reload, faults = daemon.reload_revision, partial(examine, now=config, has_left=arguments.has_left_the_farm)
    coordinator = ChangeCoordinator(
        arguments.config, config.state_dir, daemon.emit, reload, nodes.post, faults, daemon.heard
    )
    daemon.add(removals := ModuleRemovals(config, nodes, daemon.emit))
    coordinator.before_missed_changes, coordinator.after_change = removals.note_missed, removals.record
    daemon.add(ClusterAdmission(coordinator, config, daemon.emit))
    daemon.add(ServerCertificate(config, daemon.emit))
    daemon.add(PeerWatch(config, nodes, daemon.heard, daemon.emit, has_farm_web=arguments.systemd))
    operations = Operations(config, daemon.launcher, nodes, daemon.heard, coordinator.between_changes, daemon.emit)
    coordinator.refuse_during_operation = operations.refuse_change
    daemon.running_operations = lambda: [record.ident for record in operations.book.open if record.is_running]
    coordinator.running_operations = daemon.running_operations
    daemon.add(operations)
    daemon.add(Uploads(config.state_dir, config.me.name, operations))
    daemon.add(ConsoleJobRoutes(config, daemon.launcher, operations))
    daemon.add(PackageUpgrade(config.state_dir, operations, daemon.emit))
    daemon.add(Patching(config, daemon.launcher, operations))
    daemon.add(RestoreRoutes(config.state_dir, daemon.launcher))
    daemon.add(Scheduler(config, nodes, lambda: daemon.guard.accounts, daemon.emit))
    daemon.add(private_ports := PrivatePorts(config.api_socket.parent, daemon.emit))
    waits = False
    if arguments.has_left_the_farm:
        daemon.left = config
        if arguments.as_ordered:
            folder.note_used(config, files)  # Else the next start would take these files for an unapplied edit.
        # Only now: `load_at_start` must first judge an edit from before the leave. Each reboot begins with a leave.
        coordinator.archive.record_left()
        daemon.add(stand_down := StandDown(config, daemon))
        daemon.add(RemovalWatch(config, stand_down.forget_cluster))
    else:
        removals.make_up_for_missed()
        configs = LocalConfigs.make(newest)
        waits, config = configs.waits, configs.current.config
        private_ports.follow(config, newest.config)  # Before any VIP is added, and any module starts.
        filter_: Filter | None = None
        facts: tuple[InterfaceFacts, ...] = ()
        try:
            if config.me.role is Role.NODE:
                config = with_interfaces(config)
                filter_, facts = set_up(config, configs) if config.filters else set_up_unfiltered(config)
            else:
                purge_or_log(config)  # This witness may have been a node.
        except FarmError:
            # Another server may have a revision that fixes this. Fetch it for the next farmd.
            asyncio.run(coordinator.catch_up([member for member in config.members if member != config.me]))
            if edit := undo_unfit_edit(newest.config, coordinator.archive):
                daemon.emit("configuration.edited", edit)
            raise
        daemon.farm = LocalFarm(configs, config, filter_, facts, daemon, nodes, private_ports)
        if not waits:
            daemon.add(LostMembers(config, daemon.farm.report, daemon.farm.absences, coordinator))
        folder.note_used(newest.config, files)
        record_mirror_ports(newest.config)
        daemon.farm.when_in_force(
            partial(coordinator.reloaded.update, reloaded_files(configs, coordinator.archive, files))
        )
    daemon.add(
        ConfigurationRoutes(
            coordinator, newest.config, daemon.why_held_up, is_in_force=not waits, view=daemon.view, call=nodes.call
        )
    )
    _run(daemon, lambda: clear_host(newest.config))


def _make_daemon(
    arguments: argparse.Namespace,
    server: ServerConfig,
    nodes: ClusterNodes | None = None,
    members: tuple[Member, ...] = (),
) -> Daemon:
    """Create the daemon with the controllers that every server has, whether or not it is in a cluster.

    `nodes` calls the cluster's other nodes and `members` lists them all; outside a cluster leave both out.
    """
    daemon = Daemon(server, arguments.config, SystemdUnits() if arguments.systemd else PlainProcesses())
    daemon.add(SupportRoutes(server.api_socket, arguments.config, server.name, nodes))
    daemon.add(SurveyRoutes())
    daemon.add(ServerLoad(server.state_dir))
    is_news = not arguments.has_left_the_farm  # After a leave, farmd has only restarted itself.
    folder_, names = server.state_dir / "mirrors", ServerNames(server.name, members)
    mirrors = Mirrors(folder_, daemon.launcher, daemon.emit, names, slack=server.slack, emits_found=is_news)
    daemon.add(mirrors)
    if nodes is None:
        daemon.add(PackageUpgrade(server.state_dir, None, daemon.emit))
        daemon.add(OrphanedMirrors(server, mirrors))
        daemon.add(FormerProxiedServers(server.state_dir, daemon.emit))
        daemon.add(FormerUploadFolders(server.state_dir))
    return daemon


def _run(daemon: Daemon, on_left: Callable[[], None] = lambda: None) -> None:
    """Run `daemon` until it ends; if it is to restart, replace this process with a new farmd and never return.

    `on_left` is called first if the node has left its cluster.
    """
    libc.call("malloc_trim", 0)  # Loading the filter has used many megabytes, which malloc would keep.
    with suppress(OSError):
        start_failure_file(daemon.server.api_socket).unlink()
    ending = asyncio.run(_serve(daemon))
    if ending is Ending.LEFT:
        if not daemon.has_successor:
            RevisionArchive(daemon.server.state_dir).record_left()
        on_left()
        if not (daemon.has_successor or daemon.is_stopped):
            stop_without_daemon(_parse(sys.argv[1:]).config)
    if daemon.is_stopped or not daemon.has_successor:
        return
    words = [word for word in sys.argv[1:] if word not in (_LEFT, _ORDERED)]
    if ending is Ending.RELOAD:
        words.append(_ORDERED)
        if daemon.checked is not None:
            with suppress(OSError):  # The next daemon then checks the files as at any start.
                RevisionArchive(daemon.server.state_dir).store_checked(daemon.checked)
    if ending is Ending.LEFT or (daemon.left is not None and not daemon.joins_again):
        words.append(_LEFT)
    notify_systemd(f"WATCHDOG_USEC={_LOADING_S * 1_000_000}")
    os.execv(sys.executable, [sys.executable, "-P", "-m", "farmd.daemon", *words])


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="farmd", description=_DESCRIPTION, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--config", type=Path, default=DEFAULT_CONFIG, help="default: %(default)s")
    parser.add_argument("--check", action="store_true", help="check farm.toml and the keys, change nothing")
    parser.add_argument("--purge", action="store_true", help="remove the filter and the VIPs, then exit")
    parser.add_argument(
        "--systemd",
        action="store_true",
        help="start engine and mirrors as systemd units (farm-engine, farm-mirror@NAME), not as plain processes",
    )
    for hidden_option in (_LEFT, _ORDERED):
        parser.add_argument(hidden_option, action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--version", action="version", version=f"farmd {__version__}")
    return parser.parse_args(argv)


async def _serve(daemon: Daemon) -> Ending:
    loop = asyncio.get_running_loop()
    reserve_threads()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, daemon.stop)
    reloads: list[asyncio.Task[None]] = []
    loop.add_signal_handler(signal.SIGHUP, lambda: reloads.append(loop.create_task(_reload(daemon))))
    ending = await daemon.run()
    loop.remove_signal_handler(signal.SIGTERM)  # From here on, SIGTERM must kill the process before it restarts.
    has_no_engine = ending is Ending.STOPPED and daemon.farm is None
    log(daemon.server.name, "farmd.ended", "stopped" if has_no_engine else _LAST_WORDS[ending])
    return ending


async def _reload(daemon: Daemon) -> None:
    with suppress(FarmError):  # The error is logged as an event; there is no caller to answer.
        await daemon.reload_edit()
