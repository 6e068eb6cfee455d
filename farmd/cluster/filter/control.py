# SPDX-License-Identifier: Apache-2.0
"""The daemon's operations on the kernel filter: load, attach, configure, count, probe and remove."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Collection, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Self

from farmd.base.errors import KernelError
from farmd.base.findings.catalogue.interfaces import TOO_MANY_INTERFACES
from farmd.base.findings.catalogue.system import NO_SUCH_INTERFACE
from farmd.cluster.filter import bpffs, fence, links, tables, waiting
from farmd.cluster.filter._libbpf import lib
from farmd.cluster.filter.generations import Generations
from farmd.cluster.filter.kernel import Loaded, Map, Program, declared_maps, load, open_pin
from farmd.cluster.filter.limits import KernelLimits
from farmd.cluster.filter.links import Attachment
from farmd.cluster.filter.reasons import REASONS, VERDICTS, Reason, Verdict
from farmd.config.farm.config_id import config_id
from farmd.config.farm.values import AttachMode, ClusterConfig, Delivery, FarmConfig
from farmd.model.cluster.nodes import NodeId
from farmd.model.cluster.view import ConfigId
from farmd.model.network.interfaces import InterfaceFacts
from farmd.model.network.rules import Address, ClientConnection, RuleBook

OBJECT = Path(__file__).with_name("farm.bpf.o")
"""The XDP filter, the fence and their helper programs, for every supported kernel."""
PULL_OBJECT = OBJECT.with_name("farm_pull.bpf.o")
"""The XDP build for kernels that have `bpf_xdp_pull_data`. `ebpf/hook.h` says why it is a separate build."""
TC_OBJECT = OBJECT.with_name("farm_tc.bpf.o")
"""The filter for tc ingress."""
KERNEL_BTF = Path("/sys/kernel/btf/vmlinux")

PROGRAMS = ("farm_filter", "farm_explain", "farm_renew", "farm_replay", "farm_fence")
TC_PROGRAMS = ("farm_filter",)
FENCE_PROGRAMS = ("farm_fence", "farm_renew")
"""The programs that a node without a filter loads."""
_TC_FILTER, _TIE = "farm_filter_tc", "farm_tie"
_DAEMON_MAPS = frozenset(
    {"farm_meter", "farm_traffic", "farm_blocked", "farm_exempt", "farm_hosts", "farm_hints", "farm_limits"}
)
"""No engine opens these, and no bucket depends on them. So they can be made anew while the other maps stay."""
_ACTIVE = struct.Struct("=II")  # struct farm_active: generation, abi
_SHORTEST_FRAME = 14


@cache
def xdp_object() -> Path:
    """Return the path of the compiled XDP filter that suits the running kernel.

    The kernel's own table of names decides, not its version: vendors backport.
    """
    try:
        return PULL_OBJECT if b"\0bpf_xdp_pull_data\0" in KERNEL_BTF.read_bytes() else OBJECT
    except OSError:
        return OBJECT


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of running a frame through the filter: the verdict, the frame as it leaves, the reason (None: not for
    a VIP) and the index of the rule that it is counted under (0: none).
    """

    verdict: Verdict
    frame: bytes
    reason: Reason | None
    rule: int = 0


class Filter:
    """A loaded filter. It goes on filtering when this process ends, for as long as its lease is renewed."""

    def __init__(self, pin_dir: Path, loaded: Loaded, fresh_maps: bool, image: str) -> None:
        self._pin_dir = pin_dir
        self._loaded, self._image = loaded, image
        self._rules = 0
        self.generations = Generations(*(loaded.maps[f"farm_{name}"] for name in ("active", "tables", "guard")))
        self.limits = KernelLimits(loaded.maps["farm_limits"], loaded.maps["farm_exempt"])
        self._cpus = int(lib.libbpf_num_possible_cpus())
        self.fresh_maps = fresh_maps
        """Whether this start reset bitmaps, lease and counters, so that a running engine has to open the new maps."""
        self.attachments: tuple[Attachment, ...] = ()
        self._programs = links.FilterPrograms(loaded.programs["farm_filter"], loaded.programs[_TC_FILTER])
        self._has_waited = False

    @classmethod
    def attach(
        cls,
        config: FarmConfig,
        hash_key: bytes,
        interfaces: Sequence[InterfaceFacts],
        *,
        in_force: ConfigId | None = None,
        object_path: Path | None = None,
    ) -> Self:
        """Load the filter, write its tables, and attach it to `config.interfaces`. Raises KernelError.

        `in_force` is the id of the configuration that an engine now serves, if any: only the engine may change that.
        `hash_key` is the key of the bucket hash. `object_path` replaces the compiled XDP filter.

        Pins of an earlier run in `config.pin_dir` are reused: maps keep bitmaps, lease and counters, and links get the
        new program without a gap. If the maps' layout has changed and an engine serves, the old filter stays until the
        next engine activates the new one (`farmd.cluster.filter.waiting`).

        `interfaces` describes this namespace. Those that `config` does not name are ignored; if it names none, all are
        used.
        """
        chosen = choose_interfaces(config, interfaces)
        bpffs.prepare(config.pin_dir)
        path = object_path or xdp_object()
        pinned, why_fresh = _pinned_maps(config.pin_dir, path)
        image = hashlib.sha256(path.read_bytes() + TC_OBJECT.read_bytes()).hexdigest()
        programs = _pinned_programs(config.pin_dir, image) if pinned.keys() >= _DAEMON_MAPS else {}
        if programs:
            loaded = Loaded(pinned | {_TIE: open_pin(Map, config.pin_dir / fence.TIE)}, programs)
        else:
            loaded = load(path, pinned, PROGRAMS)
            for pinned_map in pinned.values():
                pinned_map.close()
            _add_tc_filter(loaded, config.pin_dir)
        new_filter = cls(config.pin_dir, loaded, not pinned, image)
        waits = new_filter.fresh_maps and in_force is not None
        waiting.forget(config.pin_dir)
        if new_filter.fresh_maps or in_force is None or in_force == config_id(config, hash_key):
            new_filter.configure(config, hash_key, chosen)
        if not programs:
            new_filter._pin(waiting.folder(config.pin_dir) if waits else config.pin_dir)
        new_filter._attach(config, chosen, why_fresh, waits=waits)
        new_filter._has_waited = waits
        return new_filter

    def configure(self, config: FarmConfig, hash_key: bytes, interfaces: Sequence[InterfaceFacts]) -> None:
        """Make the filter use `config` at once. Call this only while no engine serves another configuration."""
        table = self.stage(config, hash_key, interfaces)
        self.generations.publish(config_id(config, hash_key))
        # Update the inactive tables, too. If they have the same id, a new engine takes them for newer ones.
        self.generations.update_interfaces(table)

    def stage(
        self,
        config: FarmConfig,
        hash_key: bytes,
        interfaces: Sequence[InterfaceFacts],
        retired: Sequence[Address] = (),
        vips_at: bytes | None = None,
    ) -> bytes:
        """Write the tables of `config` beside the active ones, and return them. `generations.publish` activates them.

        Call this only while no engine can publish the tables that were staged before. The client limits of `config` are
        written too. `retired` are VIPs of the previous configuration, whose packets must still be dropped. `vips_at`
        replaces the virtual MAC of `config`.
        """
        table = tables.encode(config, hash_key, choose_interfaces(config, interfaces), retired, vips_at)
        self.generations.stage(table)
        # Limits are no part of a configuration's id, so the active tables may need the new ones, too.
        holders = self.generations.holding(config_id(config, hash_key))
        self.limits.write(config.limited_rules, holders, self.generations.number())
        self._rules = max(self._rules, *(rule.index for rule in config.rules), 0)
        return table

    def follow_interfaces(self, config: FarmConfig, hash_key: bytes, interfaces: Sequence[InterfaceFacts]) -> None:
        """Keep filtering on interfaces that are new, have changed their MAC, or have lost the filter.

        Also restores deleted pins, and detaches from interfaces that are no longer used. Raises KernelError.
        """
        if not self._pin_dir.is_dir() or not any(self._pin_dir.iterdir()):
            bpffs.prepare(self._pin_dir)
            self._pin(self._pin_dir)
            self._fence_loopback(config)
        chosen = choose_interfaces(config, interfaces)
        self.generations.update_interfaces(tables.encode(config, hash_key, chosen))
        present = {attachment.ifindex: attachment for attachment in self.attachments}
        for facts in chosen if config.attach_mode is AttachMode.AUTO else ():
            against = links.reasons_against(facts, self._pin_dir, directed=config.delivery is Delivery.DIRECTED)
            if facts.ifindex in present and present[facts.ifindex].mode in against:
                del present[facts.ifindex]  # For example, because its MTU has grown.
        self.attachments = tuple(present.get(facts.ifindex) or self._attach_one(config, facts) for facts in chosen)
        links.prune(self._pin_dir, frozenset(facts.ifindex for facts in chosen))

    def apply_deferred_modes(self, config: FarmConfig, interfaces: Sequence[InterfaceFacts]) -> None:
        """Make the changes of attach mode that were put off while this filter waited to replace the old filter.

        Call this once the filter is active. Raises KernelError.
        """
        has_waited, self._has_waited = self._has_waited, False
        modes = {attachment.ifindex: attachment.mode for attachment in self.attachments}
        for facts in interfaces if has_waited else ():
            if (
                facts.ifindex in modes
                and (attachment := self._attach_one(config, facts)).mode is not modes[facts.ifindex]
            ):
                self._replace_attachment(attachment)

    def attach_again(self, config: FarmConfig, facts: InterfaceFacts) -> AttachMode:
        """Reattach the filter to an interface on which it has missed frames, and return the new mode.

        With the attach mode `auto`, the next mode is tried. Raises KernelError.
        """
        failed = next(attachment.mode for attachment in self.attachments if attachment.ifindex == facts.ifindex)
        new_attachment = self._attach_one(config, facts, failed=failed)
        self._replace_attachment(replace(new_attachment, reason="frames had passed the filter unseen"))
        return new_attachment.mode

    def forget_lost(self, present: Collection[int]) -> bool:
        """Drop the record of each attachment that something else has removed, and return whether there was any.

        Only the interfaces whose indices are in `present` are examined.
        """
        before = self.attachments
        self.attachments = tuple(
            attachment
            for attachment in before
            if attachment.ifindex not in present or links.is_attached(self._pin_dir, attachment.ifindex)
        )
        return self.attachments != before

    def counters(self) -> dict[tuple[int, Reason], int]:
        """Return the nonzero packet counts by (rule index, reason), summed over all CPUs.

        Rule index 0 is VIP traffic that matches no rule.
        """
        counts = {}
        size = int(lib.FARM_REASONS)
        for rule in range(self._rules + 1):
            raw = self._loaded.maps["farm_counters"].read(rule, 8 * size * self._cpus)
            values = struct.unpack(f"={size * self._cpus}Q", raw)
            for number, reason in enumerate(REASONS):
                if reason is not None and (packets := sum(values[number::size])):
                    counts[rule, reason] = packets
        return counts

    def probe(self, frame: bytes, interface: str | None = None) -> Probe:
        """Return what the filter would do with `frame` (14 bytes at least) if it arrived on `interface`.

        The default is the first interface attached. Uses the attached program's twin, which is the same code on the
        same maps but counts nothing.
        """
        if len(frame) < _SHORTEST_FRAME:
            raise ValueError(f"an Ethernet frame has {_SHORTEST_FRAME} bytes at least, not {len(frame)}")
        ifindex_by_name = {attachment.interface: attachment.ifindex for attachment in self.attachments}
        ifindex = ifindex_by_name[interface] if interface is not None else next(iter(ifindex_by_name.values()), 0)
        run = self._loaded.programs["farm_explain"].run_xdp(frame, ifindex)
        return Probe(VERDICTS[run.result & 0xFF], run.frame, REASONS[run.result >> 8 & 0xFF], run.result >> 16)

    def take_connections(self, rules: RuleBook, *, keep: bool = False) -> list[ClientConnection]:
        """Return the open client connections that other nodes had for `rules`, which are rules of fenced groups.

        The filter then forgets these connections, unless `keep` is set.
        """
        return fence.take_connections(self._loaded.maps["farm_connections"], rules, keep=keep)

    def fence_applications(self, programs: fence.LocalPrograms) -> None:
        """Tell the fence the control groups of this server's applications, checks and farmd."""
        fence.write_local_programs(self._loaded.maps["farm_fenced"], programs)

    def mac_of(self, node: NodeId) -> bytes | None:
        """Return the MAC address of `node` on the first interface; None if unknown or delivery is not `directed`."""
        with self._loaded.maps["farm_macs"].memory() as macs:
            return bytes(macs[8 * node : 8 * node + 6]) if any(macs[8 * node : 8 * node + 6]) else None

    def detach(self) -> None:
        """Remove the filter's links, programs, maps and pins. VIP traffic then reaches the stack unfiltered."""
        self.close()
        purge(self._pin_dir)
        self.attachments = ()

    def close(self) -> None:
        """Release this process's handles to the filter, which keeps running unchanged."""
        self.generations.close()
        self._loaded.close()

    def _replace_attachment(self, made: Attachment) -> None:
        self.attachments = tuple(
            made if attachment.ifindex == made.ifindex else attachment for attachment in self.attachments
        )

    def _pin(self, folder: Path) -> None:
        """Pin all maps and programs in `folder`, and then record the digest of their object files there."""
        folder.mkdir(mode=0o700, exist_ok=True)
        (folder / waiting.IMAGE).unlink(missing_ok=True)
        for name, descriptor in (self._loaded.maps | self._loaded.programs).items():
            descriptor.pin(_pin_path(folder, name))
        (folder / waiting.IMAGE).symlink_to(self._image)

    def _attach(self, config: FarmConfig, interfaces: Sequence[InterfaceFacts], why_fresh: str, *, waits: bool) -> None:
        """Attach filter and fence to `interfaces`, detach them from all others, and record the attachments.

        `why_fresh` explains why the maps are new, if they are. With `waits`, an attached old filter stays for now.
        """
        self._fence_loopback(config, waits=waits)
        attachments, kept_ifindexes = [], frozenset(facts.ifindex for facts in interfaces)
        for facts in interfaces:
            try:
                attachment = self._attach_one(config, facts, waits=waits)
            except KernelError:  # Linux refuses XDP below an interface that has it, such as our former VLAN.
                links.prune(self._pin_dir, kept_ifindexes)
                attachment = self._attach_one(config, facts, waits=waits)
            if attachment.reattached and why_fresh:
                attachment = replace(attachment, reason=f"{attachment.reason}; {why_fresh}")
            attachments.append(attachment)
        links.prune(self._pin_dir, kept_ifindexes)
        self.attachments = tuple(attachments)

    def _fence_loopback(self, config: FarmConfig, *, waits: bool = False) -> None:
        """Attach the fence to lo if `config` has fenced groups, else detach it.

        With `waits`, lo is only marked, and gets the fence when the waiting filter is activated.
        """
        fence.mark_fence_only(self._pin_dir, [fence.LOOPBACK] if config.fenced else [])
        if not waits:
            fence.attach_to_marked(self._loaded.programs["farm_fence"], self._pin_dir)

    def _attach_one(
        self, config: ClusterConfig, facts: InterfaceFacts, *, waits: bool = False, failed: AttachMode | None = None
    ) -> Attachment:
        """Attach fence and filter to the interface `facts`, and return the attachment. Raises KernelError.

        With `waits`, an old filter and fence stay attached until this filter is activated. `failed` is a mode in which
        the filter has missed frames, so that `auto` tries the next one.
        """
        directed = config.delivery is Delivery.DIRECTED
        if not waits:
            fence.attach_fence(self._loaded.programs["farm_fence"], facts.ifindex, self._pin_dir)
        return links.attach(
            self._programs, facts, config.attach_mode, self._pin_dir, directed=directed, waits=waits, failed=failed
        )


def choose_interfaces(config: ClusterConfig, interfaces: Sequence[InterfaceFacts]) -> tuple[InterfaceFacts, ...]:
    """Return the existing interfaces that `config` names, in its order; all interfaces if it names none.

    Raises KernelError if none of the named interfaces exists, or there are too many.
    """
    facts_by_name = {facts.name: facts for facts in interfaces}
    wanted = config.interfaces or tuple(facts_by_name)
    names = [name for name in wanted if name in facts_by_name]
    if wanted and not names:
        raise NO_SUCH_INTERFACE.error(interface=wanted[0], known=sorted(facts_by_name) or ["none"])
    if len(names) > tables.MAX_INTERFACES:
        raise TOO_MANY_INTERFACES.error(most=tables.MAX_INTERFACES, count=len(names))
    return tuple(facts_by_name[name] for name in names)


def purge(pin_dir: Path) -> None:
    """Remove every filter, map and pin in `pin_dir`, whoever loaded them. Does nothing if there are none."""
    if not pin_dir.is_dir():
        return
    waiting.forget(pin_dir)
    links.prune(pin_dir, frozenset())
    fence.mark_fence_only(pin_dir, ())
    for pin in pin_dir.iterdir():
        pin.unlink()
    pin_dir.rmdir()


def _pin_path(pin_dir: Path, name: str) -> Path:
    return pin_dir / (fence.TIE if name == _TIE else name.removeprefix("farm_"))


def _add_tc_filter(loaded: Loaded, pin_dir: Path) -> None:
    """Load the tc build of the filter with the maps of `loaded`, and add it to `loaded`.

    The pinned map that keeps a tc filter going (`fence.TIE`) is shared with a filter that may be attached now.
    """
    with ExitStack() as held:
        reuse = dict(loaded.maps)
        with suppress(FileNotFoundError):
            reuse[_TIE] = held.enter_context(Map.get(pin_dir / fence.TIE))
        tc_loaded = held.enter_context(closing(load(TC_OBJECT, reuse, TC_PROGRAMS)))
        loaded.maps[_TIE] = tc_loaded.maps.pop(_TIE)
        loaded.programs[_TC_FILTER] = tc_loaded.programs.pop("farm_filter")


def _pinned_programs(pin_dir: Path, image: str) -> dict[str, Program]:
    """Return the last run's pinned programs if all are there and their digest is `image`; else an empty dict.

    Reusing them spares the kernel's verifier most of a second on a busy server, at each reload.
    """
    mark, pins = pin_dir / waiting.IMAGE, {name: _pin_path(pin_dir, name) for name in (*PROGRAMS, _TC_FILTER)}
    if not mark.is_symlink() or str(mark.readlink()) != image:
        return {}
    if not all(pin.exists() for pin in (*pins.values(), pin_dir / fence.TIE)):
        return {}
    return {name: open_pin(Program, pin) for name, pin in pins.items()}


def _pinned_maps(pin_dir: Path, path: Path) -> tuple[dict[str, Map], str]:
    """Return the last run's pinned maps if the object file at `path` can reuse them, and an empty reason.

    Otherwise return no maps, and the reason why fresh maps are needed.
    """
    maps: dict[str, Map] = {}
    for name, shape in declared_maps(path).items():
        try:
            maps[name] = Map.get(_pin_path(pin_dir, name))
        except FileNotFoundError:
            if name in _DAEMON_MAPS:
                continue
            why = f"began with fresh maps: {name} was not pinned"
            break
        if maps[name].shape() != shape:
            if name in _DAEMON_MAPS:
                maps.pop(name).close()
                continue
            why = f"began with fresh maps: {name} has a different layout now"
            break
    else:
        abi = _ACTIVE.unpack(maps["farm_active"].read(0, _ACTIVE.size))[1]
        if abi == int(lib.FARM_ABI_VERSION):
            return maps, ""
        why = f"began with fresh maps: the last run had layout {abi}, this one has {int(lib.FARM_ABI_VERSION)}"
    for pinned_map in maps.values():
        pinned_map.close()
    return {}, why
