# SPDX-License-Identifier: Apache-2.0
"""Puts the filter and the VIPs on this host when farmd starts, and takes them away when it leaves."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from farmd.base.errors import FarmError, KernelError
from farmd.base.log import log
from farmd.cluster.engine.config_store import KeyedConfig
from farmd.cluster.filter.control import Filter, purge
from farmd.config.farm.values import FarmConfig
from farmd.daemon.network.clients.connections import OldConnections
from farmd.daemon.network.local_routes import before_vips
from farmd.daemon.runtime.configs import LocalConfigs, with_interfaces
from farmd.host.frames import reach
from farmd.host.net import addresses, interfaces
from farmd.host.vips import answering, changes, local_routes, other_interfaces, setup
from farmd.host.vips.local_routes import WayOut
from farmd.model.cluster.nodes import Role
from farmd.model.cluster.view import NO_CONFIG
from farmd.model.network.interfaces import InterfaceFacts


def set_up(config: FarmConfig, configs: LocalConfigs) -> tuple[Filter, tuple[InterfaceFacts, ...]]:
    """Remove retired VIPs, attach the filter, then add the new VIPs. Return the filter and the client interfaces.

    Until an engine renews its lease the filter drops everything for a VIP, so adding the VIPs to this host afterwards
    cannot make it answer beside the farm. If `configs` has a newer configuration that waits, the filter is prepared for
    that one too. The VIPs are also closed on other interfaces.
    """
    facts = interfaces.present(config.interfaces)
    setup.retire(config)
    filter_ = Filter.attach(config, configs.current.ring.hash_key, facts, in_force=configs.serving)
    # A full disk may have lost the text that is in force. `waits` is then False although farm.toml differs.
    if configs.waits or configs.serving not in (None, NO_CONFIG, configs.newest.id):
        write_ahead(configs.newest, filter_, facts, config)
    recalled = reach.with_saved_virtual_mac(config)  # Not earlier: the virtual MAC goes into the configuration's id.
    if recalled != config:
        filter_.follow_interfaces(recalled, configs.current.ring.hash_key, facts)
    if failure := other_interfaces.close(config):
        text = f"clients can bypass the filter through interfaces other than {', '.join(config.interfaces)}"
        log(config.me.name, "host.open", f"{text}: {failure}. Install nftables")
    before_vips(recalled)
    with suppress(KernelError):  # `HostController` tries again each second, and reports a failure.
        setup.apply(recalled, facts)
    return filter_, facts


def set_up_unfiltered(config: FarmConfig) -> tuple[None, tuple[InterfaceFacts, ...]]:
    """Set up the VIPs of a host that needs no filter: remove those it must not have, and add the others.

    Returns None in place of the filter that `set_up` returns, and the client interfaces. `BalancerFence` removes an old
    filter and loads the fence.
    """
    facts = interfaces.present(config.interfaces)
    setup.retire(config)
    before_vips(config)
    with suppress(KernelError):  # `HostController` tries again.
        setup.apply(config, facts)
    other_interfaces.open_again()
    return None, facts


def clear_host(config: FarmConfig) -> None:
    """Reset all client connections, and remove filter and VIPs, after this node has left its cluster.

    The node may join another cluster with the same VIPs. Failures are at most logged.
    """
    with suppress(FarmError, OSError):  # The resets can be sent only while this host has the VIPs.
        OldConnections(config).end_all()
    purge_or_log(config)


def purge_or_log(config: FarmConfig) -> None:
    """Remove the VIPs and the filter from this host, and only log a failure."""
    try:
        purge_host(config)
    except FarmError as error:
        log(config.me.name, "host.failed", str(error))  # Do not fail: after `leave`, a restart would join the farm.


def purge_host(config: FarmConfig) -> None:
    """Remove the VIPs, the filter, and farmd's routes and nftables rules for the VIPs from this host.

    Does nothing on a witness that has no record of changes to the host. Raises FarmError.
    """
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


def write_ahead(newest: KeyedConfig, filter_: Filter, facts: Sequence[InterfaceFacts], current: FarmConfig) -> None:
    """Prepare this host and its filter for the configuration `newest`, which a view may put in force at any moment.

    `current` is the configuration in force now, and `facts` are the client interfaces.

    Raises KernelError.
    """
    config = with_interfaces(newest.config)
    with suppress(KernelError):  # A failure is reported once `newest` is in force.
        setup.prepare(config, facts)
    places = addresses.places()  # A floating VIP may go back to keepalived, which has put it on an interface.
    homes = addresses.VIP_HOMES
    retired = [vip for vip in current.vips if vip in current.shared_vips or homes.issuperset(places.get(vip, ()))]
    filter_.stage(
        config, newest.ring.hash_key, facts, retired=retired, vips_at=reach.with_saved_virtual_mac(config).virtual_mac
    )
