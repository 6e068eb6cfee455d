# SPDX-License-Identifier: Apache-2.0
"""A node for packets: the real filter, loaded in a namespace of its own and attached to one end of a cable."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from types import TracebackType
from typing import TypeVar

from farmd.base.clock import boot_ns
from farmd.cluster.filter import ingress, links
from farmd.cluster.filter.bitmaps import KernelBitmaps
from farmd.cluster.filter.control import TC_OBJECT, Filter, Probe, purge
from farmd.cluster.filter.kernel import Program, load, xdp_presence
from farmd.cluster.filter.reasons import REASONS, VERDICTS, Reason
from farmd.config.farm.values import AttachMode, FarmConfig
from farmd.model.cluster.bitmaps import Bitmaps
from farmd.model.cluster.buckets import ALL_BUCKETS
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Affinity, Protocol, Rule
from tests.native.buckets import bucket_of
from tests.unit import farms
from tests.unit.namespaces import Namespace

T = TypeVar("T")

NODE_MAC = "02:00:00:00:00:11"
CLIENT_MAC = "02:00:00:00:02:01"
VIRTUAL_MAC = farms.config().virtual_mac.hex(":")
VIP4, VIP6 = str(farms.VIP4), str(farms.VIP6)
CLIENT4, CLIENT6 = "10.77.0.201", "fd77::201"
NODE4, NODE6 = "10.77.0.11", "fd77::11"
STATES = ("own", "own+fresh", "held", "none")
KEY = farms.KEY

RULES = (
    Rule(1, "web", farms.VIP4, Protocol.TCP, 80, Affinity.CLIENT_IP, 0),
    Rule(2, "web6", farms.VIP6, Protocol.TCP, 80, Affinity.CLIENT_IP, 0),
    Rule(3, "api", farms.VIP4, Protocol.TCP, 8080, Affinity.CLIENT_IP_PORT, 1),
    Rule(4, "api6", farms.VIP6, Protocol.TCP, 8080, Affinity.CLIENT_IP_PORT, 1),
    Rule(5, "dns", farms.VIP4, Protocol.UDP, 53, Affinity.CLIENT_IP, 0),
    Rule(6, "dns6", farms.VIP6, Protocol.UDP, 53, Affinity.CLIENT_IP_PORT, 1),
)
TICK_S = 0.02
"""Longer than a tick of the kernel. A kept SYN has the time of the first one in its tick."""


def config(pin_dir: Path) -> FarmConfig:
    """The farm of these tests: TCP 80 by client-ip in group 0, TCP 8080 by client-ip-port in group 1, UDP 53."""
    return replace(farms.config(), rules=RULES, pin_dir=pin_dir)


class Rig:
    """Holds the lease and every bucket unless a test says otherwise. Leaving it as a context removes everything."""

    def __init__(self, name: str, mode: AttachMode = AttachMode.AUTO) -> None:
        self.pin_dir = Path(f"/sys/fs/bpf/farmd-test-{os.getpid()}-{name}")
        self.node, self.client = Namespace(), Namespace()
        self.node.wire("eth0", self.client, "eth0")
        self.node.ip(f"link set eth0 address {NODE_MAC}")
        self.client.ip(f"link set eth0 address {CLIENT_MAC}")
        self.config = replace(config(self.pin_dir), attach_mode=mode)
        self.facts = self.interface_facts("eth0")
        self.filter = self.attach()
        self.control = KernelBitmaps(self.pin_dir)
        self.attached = Program.get(self.pin_dir / "filter")
        self._twin_at_tc: Program | None = None
        self.reset()

    def __enter__(self) -> Rig:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.control.close()
        self.attached.close()
        if self._twin_at_tc:
            self._twin_at_tc.close()
        self.filter.close()
        self.run(purge, self.pin_dir)
        self.node.__exit__(None, None, None)
        self.client.__exit__(None, None, None)

    def run(self, call: Callable[..., T], *args: object, **kwargs: object) -> T:
        """What `call` returns on the node."""
        return self.node.run(call, *args, **kwargs)

    def interface_facts(self, name: str, kind: str = "veth") -> InterfaceFacts:
        """Facts of an interface of the node."""
        line = self.node.ip(f"-o link show {name}")
        index, mac = line.split(":")[0], line.split("link/ether ")[1].split()[0]
        return InterfaceFacts(name, int(index), mac_bytes(mac), kind, kind, 1500)

    def add_addresses(self) -> None:
        """Give the node the VIPs and the client its addresses, for real sockets."""
        for space, four, six in ((self.node, VIP4, VIP6), (self.client, CLIENT4, CLIENT6)):
            space.ip(f"addr add {four}/24 dev eth0")
            space.ip(f"addr add {six}/64 dev eth0 nodad")
        for client in (CLIENT4, CLIENT6):
            self.node.ip(f"neigh replace {client} lladdr {CLIENT_MAC} dev eth0")

    def attach(self, settings: FarmConfig | None = None) -> Filter:
        """Attach as the daemon does when it starts."""
        return self.run(Filter.attach, settings or self.config, KEY, [self.facts])

    def configure(self, **changes: object) -> None:
        """Put the rig's configuration in force, with these changes."""
        self.run(self.filter.configure, replace(self.config, **changes), KEY, [self.facts])

    def reset(self) -> None:
        """Back to a node that owns everything."""
        self.configure()
        self.hold_lease()
        self.state("own")

    def hold_lease(self, seconds: float = 3600) -> None:
        """Renew the lease."""
        self.control.renew(boot_ns() + round(seconds * 1e9))

    def state(self, name: str, *, buckets: int = ALL_BUCKETS, groups: tuple[int, ...] = (0, 1)) -> None:
        """Put `buckets` into one of `STATES`, and all others into none."""
        bitmaps = {
            "own": Bitmaps(own=buckets),
            "own+fresh": Bitmaps(own=buckets, fresh=buckets),
            "own+fresh+bereft": Bitmaps(own=buckets, fresh=buckets, bereft=buckets),
            "held": Bitmaps(held=buckets),
            "none": Bitmaps(),
        }[name]
        for group in (0, 1):
            self.control.write(group, bitmaps if group in groups else Bitmaps())

    def counted(self, rule: int, reason: str) -> int:
        """How many packets were counted so."""
        return self.filter.counters().get((rule, Reason(reason)), 0)

    def mode(self, ifindex: int = 0) -> AttachMode | None:
        """How the filter is attached to an interface, by default to the cable's."""
        return self.run(links.mode_of, self.pin_dir, ifindex or self.facts.ifindex)

    def program_on(self, ifindex: int, pin_dir: Path | None = None) -> int:
        """The number of the program that filters an interface, at either hook; 0: none."""
        return self.run(xdp_presence, ifindex).any or self.run(ingress.program_on, ifindex, pin_dir or self.pin_dir)

    def probe_at_tc(self, frame: bytes) -> Probe | None:
        """`Filter.probe` for the tc build. None if the frame is too short: Linux runs no tc program on that."""
        if len(frame) < 14 + {b"\x08\x00": 20, b"\x86\xdd": 40}.get(frame[12:14], 0):
            return None
        if self._twin_at_tc is None:
            loaded = load(TC_OBJECT, self.filter._loaded.maps, ("farm_explain",))
            self._twin_at_tc = loaded.programs.pop("farm_explain")
            loaded.close()
        run = self.run(self._twin_at_tc.run_xdp, frame, self.facts.ifindex, at_tc=True)
        return Probe(VERDICTS[run.result & 0xFF], run.frame, REASONS[run.result >> 8 & 0xFF], run.result >> 16)

    def classify(self, frame: bytes) -> Probe:
        """What the filter does with a frame; proves that both twins and the XDP program agree, and that it counts."""
        told = self.run(self.filter.probe, frame)
        assert self.probe_at_tc(frame) in (told, None)
        before = self.filter.counters()
        done = self.run(self.attached.run_xdp, frame, self.facts.ifindex)
        after = self.filter.counters()
        counted = {at: after[at] - before.get(at, 0) for at in after if after[at] != before.get(at, 0)}
        assert VERDICTS[done.result] == told.verdict
        assert done.frame == told.frame
        assert counted == ({(told.rule, told.reason): 1} if told.reason else {})
        return told


def bucket_bit(client: str, port: int = 0) -> int:
    """The bitmap with just the bucket of this client (and port, for client-ip-port), by the oracle in pure Python."""
    affinity = Affinity.CLIENT_IP_PORT if port else Affinity.CLIENT_IP
    return 1 << bucket_of(KEY, affinity, ip_address(client), port)


def mac_bytes(text: str) -> bytes:
    return bytes.fromhex(text.replace(":", ""))


def with_mac(frame: bytes, *, destination: str | None = None, source: str | None = None) -> bytes:
    """`frame` with other Ethernet addresses."""
    to = mac_bytes(destination) if destination else frame[:6]
    by = mac_bytes(source) if source else frame[6:12]
    return to + by + frame[12:]


def expect(rig: Rig, frame: bytes, reason: str | None, rule: int = 0) -> None:
    """Assert reason, rule and verdict, and the frame: readdressed to the node if accepted, else untouched."""
    told = rig.classify(frame)
    assert (told.reason, told.rule) == (Reason(reason) if reason else None, rule)
    if reason is None:
        assert (told.verdict, told.frame) == ("pass", frame)
    elif reason.startswith("accept-"):
        assert (told.verdict, told.frame) == ("pass", with_mac(frame, destination=NODE_MAC))
    else:
        assert (told.verdict, told.frame) == ("drop", frame)
