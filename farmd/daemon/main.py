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
from farmd.access.authenticator import Authenticator
from farmd.base.clock import refuse_time_namespace
from farmd.base.errors import ConfigError, FarmError, KernelError, Refused
from farmd.base.log import log, log_libraries
from farmd.base.places import DEFAULT_CONFIG
from farmd.base.service_manager import tell_systemd
from farmd.cluster.engine.config_store import ConfigStore, KeyedConfig
from farmd.cluster.engine.settings.fingerprint import fingerprint
from farmd.config import excerpt
from farmd.config.farm import reader
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig, Member, ServerConfig
from farmd.daemon.admin.certificate import ServerCertificate
from farmd.daemon.admin.load import ServerLoad
from farmd.daemon.admin.openid import OpenIdDesk
from farmd.daemon.admin.operations import Errands
from farmd.daemon.admin.scheduler import PlannedOrders
from farmd.daemon.admin.support import SupportDesk
from farmd.daemon.admin.upgrade import PackageUpgrade
from farmd.daemon.admin.users import People
from farmd.daemon.changes.coordinator import ConfigurationKeeper
from farmd.daemon.changes.former_ports import note_ports
from farmd.daemon.changes.host_rules import host_faults, refuse_wrong_card
from farmd.daemon.changes.routes import ConfigurationApi
from farmd.daemon.changes.rules import check_start
from farmd.daemon.local_farm import LocalFarm, write_ahead
from farmd.daemon.membership.join import ClusterAdmission
from farmd.daemon.mirrors.manager import Mirrors
from farmd.daemon.mirrors.names import ServerNames
from farmd.daemon.mirrors.orphans import LostFarm
from farmd.daemon.network.local_routes import before_vips
from farmd.daemon.network.old_connections import OldConnections
from farmd.daemon.runtime.configs import (
    LocalConfigs,
    check_nobody_dropped,
    install,
    load_files,
    reloaded,
    with_interfaces,
)
from farmd.daemon.runtime.peers import ClusterNodes
from farmd.daemon.server import Daemon, Ending
from farmd.filter.control import Filter, purge
from farmd.host.frames import reach
from farmd.host.launch import PlainProcesses, SystemdUnits
from farmd.host.net import interfaces
from farmd.host.vips import answering, changes, local_routes, other_interfaces, setup
from farmd.host.vips.local_routes import WayOut
from farmd.model.interfaces import InterfaceFacts
from farmd.model.nodes import Role
from farmd.model.view import NO_CONFIG
from farmd.revisions import folder
from farmd.revisions.archive import RevisionArchive
from farmd.revisions.files import FARM_KEY, ClusterFiles

EXIT_FAILED = 1
EXIT_CONFIG = 9
"""As farmctl's: the configuration is invalid and nothing was changed."""

_LOADING_S = 300
"""Seconds that systemd's watchdog gives the next farmd, which may have to load its code on a busy server."""
_LEFT = "--has-left-the-farm"
"""farmd restarts with this option after `farmctl leave`, under systemd or for its mirrors, and stays out of the farm. A
start without the option joins again.
"""
_ORDERED = "--as-ordered"
"""farmd restarts with this option after the files were applied or reloaded, or a view put them in force."""
_LAST_WORDS = {
    Ending.STOPPED: "stopped; the engine serves on. After 30 s other nodes take this node's new clients; "
    "after 90 s it may leave the farm, which ends its connections",
    Ending.LEFT: "this node has left the farm",
    Ending.RELOAD: "starting again with the configuration as it is now",
}
_DESCRIPTION = """The daemon of this server: its part in the farm, its mirrors.

Without a farm.toml, or with one that has only a [node] table, the server is in no farm.

SIGTERM ends this process only: the filter stays attached and the engine serves on, so that farmd can be restarted under
traffic. If farmd is not back after 30 seconds, the other nodes take this node's new clients. A minute later this node
leaves the farm, which ends its connections.

SIGHUP (or `farmctl reload`) makes farmd read farm.toml again. A change outside of [node] comes into force when all
nodes have it. To take the server out of the farm use `farmctl leave`."""


def main() -> None:
    """Entry point of the console script `farmd`."""
    arguments = _parse(sys.argv[1:])
    log_libraries("farmd")
    try:
        if arguments.purge:
            _purge(_load(arguments)[0].config)
            return
        server = reader.without_farm(arguments.config)
        # A truncated file names no farm either. So believe it only after `farmctl leave`, or if the file is gone.
        if arguments.config.exists() and folder.archive_of(arguments.config).used():
            server = None
        if arguments.check:
            _check(arguments.config, server)
        elif server is None:
            _serve_in_a_farm(arguments)
        else:
            with suppress(OSError):
                RevisionArchive(server.state_dir).set_used(None)
            _run(_daemon(arguments, server))
    except ConfigError as error:
        sys.stderr.write(excerpt.render(error) + "\n")
        sys.exit(EXIT_CONFIG)
    except FarmError as error:
        log("farmd", "farmd.failed", str(error))
        sys.exit(EXIT_FAILED)


def _check(path: Path, server: ServerConfig | None) -> None:
    """Print this server's name and farm. `server` is None unless this server is in no farm. Raises ConfigError."""
    if server is None:
        config = KeyedConfig.load(path).config
        text = f"this node is {config.me.name} of farm {config.farm}"
    else:
        text = f"{server.name} is in no farm"
    sys.stdout.write(f"{path}: valid; {text}\n")


def _serve_in_a_farm(arguments: argparse.Namespace) -> None:
    newest, files, told = _load(arguments)  # From here on, somebody may have edited the files on the disk.
    config = newest.config
    if config.filters:
        refuse_time_namespace()
    nodes = ClusterNodes(config, newest.ring)
    daemon = _daemon(arguments, config.server, nodes, config.members)
    if told:
        daemon.tell("configuration.edited", told)
    daemon.guard = Authenticator(newest.ring)
    daemon.guard.may_administer = nodes.may_administer
    daemon.add(nodes)
    daemon.add(People(config.state_dir, daemon.guard, nodes, daemon.tell))
    daemon.add(OpenIdDesk(arguments.config.parent, daemon.guard, daemon.tell))
    reload, examine = daemon.reload_revision, partial(_examine, now=config)
    keeper = ConfigurationKeeper(arguments.config, config.state_dir, daemon.tell, reload, nodes.post, examine)
    _add_cluster_parts(daemon, config, keeper, nodes)
    waits = False
    if arguments.has_left_the_farm:
        daemon.left = config
        if arguments.as_ordered:
            folder.note_used(config, files)  # Else the next start would take these files for an unapplied edit.
        # Only now: `_load` must first judge an edit from before the leave. Each reboot begins with a leave.
        keeper.archive.note_left()
    else:
        configs = LocalConfigs.make(newest)
        waits, config = configs.waits, configs.current.config
        filter_: Filter | None = None
        facts: tuple[InterfaceFacts, ...] = ()
        try:
            if config.me.role is Role.NODE:
                config = with_interfaces(config)
                filter_, facts = _set_up(config, configs) if config.filters else _set_up_unfiltered(config)
            else:
                _purge_or_log(config)  # This witness may have been a node.
        except FarmError:
            # Another server may have a revision that fixes this. Fetch it for the next farmd.
            asyncio.run(keeper.catch_up([member for member in config.members if member != config.me]))
            if edit := _undo_edit(newest.config, keeper.archive):
                daemon.tell("configuration.edited", edit)
            raise
        daemon.farm = LocalFarm(configs, config, filter_, facts, daemon, nodes)
        folder.note_used(newest.config, files)
        note_ports(newest.config)
        daemon.farm.when_in_force(partial(keeper.reloaded.update, reloaded(configs, keeper.archive, files)))
        keeper.heard = daemon.farm.heard
    daemon.add(ConfigurationApi(keeper, newest.config, daemon.why_held_up, is_in_force=not waits, view=daemon.view))
    _run(daemon, lambda: _clear_host(newest.config))


def _add_cluster_parts(daemon: Daemon, config: FarmConfig, keeper: ConfigurationKeeper, nodes: ClusterNodes) -> None:
    daemon.add(ClusterAdmission(keeper, config, daemon.tell))
    daemon.add(ServerCertificate(config, daemon.tell))
    daemon.add(Errands(config, daemon.launcher))
    daemon.add(PlannedOrders(config, nodes, lambda: daemon.guard.accounts, daemon.tell))


def _load(arguments: argparse.Namespace) -> tuple[KeyedConfig, ClusterFiles | None, str]:
    """Load the configuration, with the files that it came from. Raises ConfigError.

    If the files hold an edit that is invalid, would take this server out of its farm or would end a mirror, go back to
    the files with which farmd last came up. The returned text then says what was done with the edit. Files that a
    reload has just checked are no such edit; if somebody has edited them since, they are the files to go back to.
    """
    path: Path = arguments.config
    archive = folder.archive_of(path)
    try:
        install(path, archive)
    except FarmError as error:
        log("farmd", "configuration.late", f"this server starts with its previous configuration: {error}")
    newest, files, checked = None, None, archive.take_checked() if arguments.as_ordered else None
    with suppress(FarmError):
        newest, files = load_files(path)
    if checked is not None:
        if newest is not None and files == checked:
            return newest, files, ""
        with suppress(OSError):
            archive.set_used(checked)
    try:
        if newest is None:
            newest, files = load_files(path)
        _check_edit(archive, newest)
        check_start(archive, newest.config, files)
    except FarmError as error:
        with suppress(FarmError):
            if edit := folder.go_back(path, archive):
                return *load_files(path), _with_reason(error, edit)
        if newest is None:
            raise
    return newest, files, ""


def _with_reason(error: FarmError, edit: str) -> str:
    """The event for an edit that farmd has put aside: first why, then where the edit is."""
    stop = "" if str(error).endswith((".", "?")) else "."
    return f"{error}{stop} {edit}"


def _check_edit(archive: RevisionArchive, newest: KeyedConfig) -> None:
    """Refused if `newest` would put this server in a farm of its own, or end a server's service."""
    config, used = newest.config, archive.used()
    with suppress(ConfigError):  # Another release of farmd wrote `used`.
        if used is None:
            return
        before = reader.parse(used.farm_toml, config.path)
        if fingerprint(before) != fingerprint(config):
            cause = "it has an edit that nobody has applied. That edit would take this server out of its farm"
            raise Refused(str(config.path), cause, "If you mean it, make the edit again, and see `farmctl diff`")
        refuse_wrong_card(config, before)
        # A stored text has passed these checks at an earlier reload.
        if (stored := ConfigStore(config.state_dir).find(newest.id, config)) is None:
            check_nobody_dropped(before, config)
        known = [used, *([applied.revision.files] if (applied := archive.newest()) else [])]
        rings = [KeyRing.parse(files.keys[FARM_KEY], config.key_file) for files in known]
        rings += [stored.ring] if stored else []  # A reload that waits for a view.
        if len(before.members) > 1 and not any(map(newest.ring.speaks_with, rings)):
            cause = "it has a key that nobody has applied. With that key this server could not talk to the others"
            step = "If the others have that key, put it back and run `farmctl reload`; otherwise run `farmctl rekey`"
            raise Refused(str(config.key_file), cause, step)


def _undo_edit(config: FarmConfig, archive: RevisionArchive) -> str:
    """Go back to the files with which farmd last came up, if they fit this host and `config` does not."""
    used = archive.used() or archive.left()
    with suppress(FarmError):
        if used and (faults := _examine(config)) and not _examine(reader.parse(used.farm_toml, config.path)):
            edit = folder.go_back(config.path, archive)
            return _with_reason(faults[0], edit) if edit else ""
    return ""


def _examine(config: FarmConfig, keeps_farmd_out: bool = True, now: FarmConfig | None = None) -> list[FarmError]:
    """Why this host could not serve with `config`: it cannot have an interface, address, VIP or directory.

    With `keeps_farmd_out`, only the interfaces are examined: farmd starts in spite of the other faults. The switch and
    the services are tested only for a change from `now`.
    """
    found: list[FarmError] = []
    try:
        if not keeps_farmd_out:
            found += host_faults(config, now or config)
        if config.me.role is Role.NODE:
            interfaces.facts(interfaces.for_clients(config))
    except KernelError as error:
        found.append(error)
    return found


def _daemon(
    arguments: argparse.Namespace,
    server: ServerConfig,
    nodes: ClusterNodes | None = None,
    members: tuple[Member, ...] = (),
) -> Daemon:
    """The daemon with everything that it runs on any server."""
    daemon = Daemon(server, arguments.config, SystemdUnits() if arguments.systemd else PlainProcesses())
    daemon.add(PackageUpgrade(server.state_dir, daemon.launcher, daemon.tell))
    daemon.add(SupportDesk(server.api_socket, arguments.config, server.name, nodes))
    daemon.add(ServerLoad(server.state_dir))
    mirrors = Mirrors(server.state_dir / "mirrors", daemon.launcher, daemon.tell)
    mirrors.servers = ServerNames(server.name, members)
    mirrors.tells_found = not arguments.has_left_the_farm  # After a leave, farmd has only restarted itself.
    daemon.add(mirrors)
    if nodes is None:
        daemon.add(LostFarm(server, mirrors))
    return daemon


def _run(daemon: Daemon, clear_host: Callable[[], None] = lambda: None) -> None:
    """Run the daemon, then exec its successor if it has one. Calls `clear_host` if the node has left its farm."""
    ending = asyncio.run(_serve(daemon))
    if ending is Ending.LEFT:
        if not daemon.has_successor:
            RevisionArchive(daemon.server.state_dir).note_left()
        clear_host()
    if daemon.is_stopped or not daemon.has_successor:
        return
    words = [word for word in sys.argv[1:] if word not in (_LEFT, _ORDERED)]
    if ending is Ending.RELOAD:
        words.append(_ORDERED)
        if daemon.checked is not None:
            with suppress(OSError):  # The next daemon then checks the files as at any start.
                RevisionArchive(daemon.server.state_dir).note_checked(daemon.checked)
    if ending is Ending.LEFT or (daemon.left is not None and not daemon.joins_again):
        words.append(_LEFT)
    tell_systemd(f"WATCHDOG_USEC={_LOADING_S * 1_000_000}")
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
    for inner in (_LEFT, _ORDERED):
        parser.add_argument(inner, action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--version", action="version", version=f"farmd {__version__}")
    return parser.parse_args(argv)


async def _serve(daemon: Daemon) -> Ending:
    loop = asyncio.get_running_loop()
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


def _set_up(config: FarmConfig, configs: LocalConfigs) -> tuple[Filter, tuple[InterfaceFacts, ...]]:
    """Remove retired VIPs, attach the filter, then add the new VIPs.

    Until an engine renews its lease the filter drops everything for a VIP, so adding the VIPs to this host afterwards
    cannot make it answer beside the farm.
    """
    facts = interfaces.present(config.interfaces)
    setup.retire(config)
    filter_ = Filter.attach(config, configs.current.ring.hash_key, facts, in_force=configs.serving)
    # A full disk may have lost the text that is in force. `waits` is then False although farm.toml differs.
    if configs.waits or configs.serving not in (None, NO_CONFIG, configs.newest.id):
        write_ahead(configs.newest, filter_, facts, config)
    now = reach.recall(config)  # Not earlier: the virtual MAC goes into the configuration's id.
    if now != config:
        filter_.follow(now, configs.current.ring.hash_key, facts)
    if trouble := other_interfaces.close(config):
        text = f"clients can bypass the filter through interfaces other than {', '.join(config.interfaces)}"
        log(config.me.name, "host.open", f"{text}: {trouble}. Install nftables")
    before_vips(now)
    with suppress(KernelError):  # `HostKeeper` tries again each second, and reports a failure.
        setup.apply(now, facts)
    return filter_, facts


def _set_up_unfiltered(config: FarmConfig) -> tuple[None, tuple[InterfaceFacts, ...]]:
    """Remove VIPs that this host must not have, and add those it must have.

    `BalancerFence` removes an old filter and loads the fence.
    """
    facts = interfaces.present(config.interfaces)
    setup.retire(config)
    before_vips(config)
    with suppress(KernelError):  # `HostKeeper` tries again.
        setup.apply(config, facts)
    other_interfaces.open_again()
    return None, facts


def _clear_host(config: FarmConfig) -> None:
    """Remove filter and VIPs after this node has left its farm: it may join another farm with the same VIPs."""
    with suppress(FarmError, OSError):  # The resets can be sent only while this host has the VIPs.
        OldConnections(config).end_all()
    _purge_or_log(config)


def _purge_or_log(config: FarmConfig) -> None:
    try:
        _purge(config)
    except FarmError as error:
        log(config.me.name, "host.failed", str(error))  # Do not fail: after `leave`, a restart would join the farm.


def _purge(config: FarmConfig) -> None:
    if config.me.role is not Role.NODE and not (config.run_dir / changes.FILE).exists():
        return
    facts: tuple[InterfaceFacts, ...] = ()
    with suppress(KernelError):  # If the interfaces are gone, nothing is left to undo on them.
        facts = interfaces.present(interfaces.for_clients(config))
    # VIPs first: without the filter this host would answer for them.
    local_routes.follow((), WayOut((), (), None))
    setup.remove(config, facts)
    answering.forget(config)
    purge(config.pin_dir)
    other_interfaces.open_again()
