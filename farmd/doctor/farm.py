# SPDX-License-Identifier: Apache-2.0
"""Rules about this node's part in the farm: VIPs, port, keys, peers. Pure."""

from __future__ import annotations

import errno
import os

from farmd.base.errors import DaemonUnreachable, FarmError
from farmd.doctor.facts import KeyFacts, PeerFacts, PortFacts, VipFacts
from farmd.doctor.finding import Finding, fail, of_error, ok, warn
from farmd.host.firewall.control import FirewallData
from farmd.model import mirror_warnings
from farmd.model.answers import MirrorData, ProblemData
from farmd.model.nodes import ENGINE
from farmd.model.rules import Address

_WELL = ("up", "draining", "drained")
_ON_ITS_WAY = ("joining", "left")


def vip_place(facts: VipFacts, attached: bool) -> Finding:
    """A VIP belongs on lo alone; `attached`: the filter is there, so farmd has put it there."""
    elsewhere = [name for name in facts.on if name != "lo"]
    if elsewhere:
        name = elsewhere[0]
        return fail(
            "vip-place",
            f"{facts.address} is on {name}, so this node answers ARP for it with its own MAC and takes all clients",
            f"Remove it there: ip address flush dev {name} to {facts.address}",
        )
    if facts.on and not attached:
        return fail(
            "vip-place",
            f"{facts.address} is on lo, but no filter is attached, so this node answers every client",
            "Start farmd, or remove all VIPs from this server: farmd --purge",
        )
    if attached and not facts.on:
        return fail(
            "vip-place",
            f"{facts.address} is not on lo, so the kernel drops the packets that the filter accepts",
            f"Restart farmd, or: ip address add {facts.address}/{facts.address.max_prefixlen} dev lo",
        )
    return ok(
        "vip-place",
        f"{facts.address} is on lo" if facts.on else f"{facts.address} is not on lo yet; farmd adds it when it starts",
    )


def nat(ipvs_untracked: bool) -> Finding:
    """farmd knows connections that NAT forwards from the kernel's connection tracking. IPVS may run without that."""
    if ipvs_untracked:
        return warn(
            "nat",
            "IPVS does not track connections here, so a drain, a new weight or a node that comes back cuts them",
            "Set net.ipv4.vs.conntrack=1 in /etc/sysctl.d, then run `sysctl --system`. "
            "The firewall also needs a rule that uses connection tracking, such as `ct state invalid counter`",
        )
    return ok("nat", "connections that NAT forwards are kept when clients move to other nodes")


def vip_conflict(facts: VipFacts) -> Finding:
    """Nobody but the farm may answer for a VIP, and the farm answers with its virtual MAC."""
    if facts.claimed_by:
        macs = ", ".join(sorted(mac.hex(":") for mac in facts.claimed_by))
        return fail(
            "vip-conflict",
            f"another host has {facts.address} too, and takes its clients: its MAC is {macs}",
            f"Find it by its MAC in the switch's address table, and remove {facts.address} from it",
        )
    return ok("vip-conflict", f"no other host has {facts.address}")


def gateway(address: Address, interface: str, answers: bool) -> Finding:
    """In profile `available` a node goes on without its peer only if the gateway answers."""
    if answers:
        return ok("gateway", f"{address} answers on {interface}")
    return warn(
        "gateway",
        f"{address} does not answer on {interface}: if the other server fails, this one stops serving, too",
        "Check `gateway` in farm.toml against `ip route`, then the router and the cable",
    )


def port(facts: PortFacts) -> Finding:
    """Heartbeats need their UDP port on every address of this member."""
    place = f"{facts.address} UDP port {facts.port}"
    if facts.error == 0:
        return ok("port", f"{place} is free")
    if facts.error == errno.EADDRNOTAVAIL:
        return fail(
            "port",
            f"farm.toml gives this server the address {facts.address}, but no interface has it",
            "Give an interface this address, or correct farm.toml",
        )
    holder = facts.holder
    if holder is not None and holder.is_engine:
        return ok("port", f"{place} is used by farmd's engine (pid {holder.pid})")
    if facts.error == errno.EADDRINUSE:
        who = f"{holder.command} (pid {holder.pid})" if holder else "another process"
        return fail("port", f"{place} is used by {who}", "Stop that process, or set another `port` in every farm.toml")
    return fail("port", f"{place} cannot be used: {os.strerror(facts.error)}", "Run the doctor, and farmd, as root")


def firewall(data: FirewallData) -> Finding:
    """By the rules that farmd can read. Only another server sees what really gets through."""
    if data["closed"]:
        return warn(
            "firewall",
            f"{data['firewall']} has no rule for {', '.join(data['closed'])}",
            "Run `farmctl firewall --open`",
        )
    if data["firewall"]:
        return ok("firewall", f"{data['firewall']} has a rule for each port that this server needs")
    return ok("firewall", "neither firewalld, ufw nor nftables closes ports")


def as_in_status(name: str, problem: ProblemData) -> Finding:
    """Repeat what farmd has found. Only another server sees this one's firewall, and only farmd asks the store."""
    return fail(name, problem["text"], problem["next_step"])


def key_file(facts: KeyFacts) -> Finding:
    """A process that can read the key can speak as any member."""
    if facts.mode is None:
        return fail(
            "key-file",
            f"{facts.path} does not exist",
            f"Copy it from another member, or for a new farm: farmctl keygen {facts.path}",
        )
    if facts.mode & 0o077:
        return fail(
            "key-file", f"{facts.path} has mode {facts.mode:04o}: others can read it", f"chmod 600 {facts.path}"
        )
    if facts.problem:
        return fail("key-file", f"{facts.path} is unusable: {facts.problem}", "Copy it again from another member")
    return ok("key-file", f"{facts.path} can be used, mode {facts.mode:04o}")


def peer(facts: PeerFacts) -> Finding:
    """Whether farmd hears the peer. If farmd does not run: whether the peer's addresses answer."""
    addresses = ", ".join(map(str, facts.silent))
    if facts.state in _WELL:
        return ok("peer", f"{facts.name} is {facts.state}")
    if facts.state in _ON_ITS_WAY:
        step = f"If it should serve, run `farmctl status` on {facts.name}"
        return warn("peer", f"{facts.name} is {facts.state}", step)
    if facts.state is not None and not facts.silent:
        return fail(
            "peer",
            f"{facts.name} is {facts.state}: its addresses answer, but its farmd is not heard",
            f"Check on {facts.name} that farmd runs, with the same key and farm.toml, and that no firewall drops UDP",
        )
    if facts.silent:
        step = f"Check that {facts.name} is switched on and in the same network: cable, VLAN, bridge"
        return fail("peer", f"{facts.name} does not answer at {addresses}", step)
    if facts.unasked:
        where = ", ".join(map(str, facts.unasked))
        step = f"Start farmd on both nodes and run the doctor again, or try `ping {facts.unasked[0]}`"
        return warn(
            "peer", f"{facts.name} was not checked: {where} is behind a router, and farmd does not run here", step
        )
    return ok("peer", f"{facts.name} answers at all its addresses (farmd does not run here)")


def silent_daemon(error: FarmError, *, has_run: bool) -> Finding:
    """farmd is needed here, and asking it ended with `error`. Before its first start that is not a failure."""
    if not isinstance(error, DaemonUnreachable) or error.subject == ENGINE:
        return of_error("farmd", error)
    if not has_run:
        return warn("farmd", "farmd has not been started here yet", "Run `systemctl start farmd`")
    step = "Run `systemctl start farmd`. If that does not help, see `journalctl -u farmd`"
    return fail("farmd", f"farmd does not answer on {error.subject}", step)


def unasked_mirror(name: str) -> Finding:
    """Doctor asks mirrors through farmd."""
    return warn("mirror", f"mirror {name} was not checked: farmd does not answer", "Run the doctor again when it does")


def miswritten_mirror(name: str, error: FarmError) -> Finding:
    """A mirror runs on with a mistake in its mirror.toml, so nobody would notice before the next boot."""
    return warn("mirror", f"mirror {name} would not start again: {error.subject}: {error.cause}", error.next_step)


def data_outside(name: str, folders: list[str]) -> Finding:
    """The copy of a mirror that is in sync is useless if the application also needs data outside of it."""
    problem = mirror_warnings.outside(name, folders)
    return warn("mirror", problem["text"], problem["next_step"])


def mirror(status: MirrorData) -> Finding:
    """Whether applications can use a mirror, and whether a failover would lose nothing."""
    name, look = f"mirror {status['name']}", f"See `farmctl mirror status {status['name']}` on both nodes"
    if trouble := status.get("cover_trouble"):
        step = "Stop the programs that use it, then run `farmctl mirror cover`"
        return fail("mirror", f"{name}: {trouble}; {status['why']}", step)
    if status["role"] == "stopped" and not status["wanted"]:
        problem = mirror_warnings.stopped(status["name"])
        return warn("mirror", problem["text"], problem["next_step"])
    if not status["serving"]:
        return fail("mirror", f"{name}: {status['why']}", look)
    if not status["in_sync"]:
        return warn("mirror", f"{name} has only one current copy: {status['why']}", look)
    return ok("mirror", f"{name} is {status['role']}, in sync")
