# SPDX-License-Identifier: Apache-2.0
"""libbpf, as objects that own file descriptors and raise `KernelError` with the cause that libbpf only prints."""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, TypeVar

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.interfaces import BPF_CALL_FAILED, FILTER_UNREADABLE, NO_FILTER_PINNED
from farmd.cluster.filter._libbpf import ffi, lib

_VARIABLE = ".data."
"""Maps whose names begin so are variables of the filter: each lies in a section of its own."""
_CAPABILITIES = (12, 38, 39)
"""CAP_NET_ADMIN, CAP_PERFMON, CAP_BPF, from linux/capability.h."""
_AS_ROOT = "Run it as root, or give it CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN"


def kernel_error(subject: str, number: int, what: str, next_step: str = "See `dmesg` and report it") -> FarmError:
    """Return a KernelError for the errno `number` (of either sign), with the last lines that libbpf printed.

    `subject` names the object, and `what` says what failed, such as "cannot be pinned". The remedy is `next_step`,
    unless this process lacks the capabilities for BPF.
    """
    number = abs(number)
    if number in (errno.EPERM, errno.EACCES) and not _may_use_bpf():
        next_step = _AS_ROOT
    log = [line for line in ffi.string(lib.farm_log()).decode(errors="replace").splitlines() if line.strip()]
    detail = "; ".join(log[-6:])
    return BPF_CALL_FAILED.error(subject=subject, what=what, cause=os.strerror(number), log=detail, remedy=next_step)


class Descriptor:
    """A file descriptor of a BPF object. The object lives while a descriptor, a pin or an attachment refers to it."""

    def __init__(self, fd: int) -> None:
        self.fd = fd

    @classmethod
    def get(cls, path: Path) -> Self:
        """Open the BPF object that is pinned at `path`. Raises FileNotFoundError or KernelError."""
        lib.farm_log_start()
        fd = lib.bpf_obj_get(os.fsencode(path))
        if fd < 0:
            number = ffi.errno
            if number == errno.ENOENT:
                raise FileNotFoundError(number, os.strerror(number), str(path))
            raise kernel_error(str(path), number, "cannot be opened")
        return cls(fd)

    def pin(self, path: Path) -> None:
        """Pin this object at `path` on a bpffs, atomically replacing what was pinned there."""
        new = path.with_name(f"{path.name}-new")
        new.unlink(missing_ok=True)
        lib.farm_log_start()
        if lib.bpf_obj_pin(self.fd, os.fsencode(new)) < 0:
            raise kernel_error(str(path), ffi.errno, "cannot be pinned")
        new.replace(path)

    def close(self) -> None:
        """Close the file descriptor. Safe to call twice."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


_D = TypeVar("_D", bound=Descriptor)


def open_pin(kind: type[_D], path: Path) -> _D:
    """Open the filter's map or program that is pinned at `path`. Raises KernelError if there is none."""
    try:
        return kind.get(path)
    except FileNotFoundError as error:
        raise NO_FILTER_PINNED.error(pin_dir=path.parent) from error


@dataclass(frozen=True, slots=True)
class MapShape:
    """The type and sizes of a BPF map. To the kernel, maps of equal shape are interchangeable."""

    kind: int
    key_size: int
    value_size: int
    max_entries: int


class Map(Descriptor):
    """An array map: keys are indices. A variable is an array of one."""

    def shape(self) -> MapShape:
        """Return the map's type, key size, value size and number of entries."""
        info = self._info()
        return MapShape(info.type, info.key_size, info.value_size, info.max_entries)

    def number(self) -> int:
        """Return the kernel's id of this map."""
        return int(self._info().id)

    def _info(self) -> Any:
        """Return the kernel's `struct bpf_map_info` for this map. Raises KernelError."""
        info = ffi.new("struct bpf_map_info *")
        if (error := lib.farm_map_info(self.fd, info)) < 0:
            raise kernel_error("BPF map", error, "cannot be described")
        return info

    def memory(self) -> mmap.mmap:
        """Map the value of this single-entry map into memory. What is stored there reaches the filter at once."""
        try:
            return mmap.mmap(self.fd, self.shape().value_size)
        except OSError as error:
            raise kernel_error("BPF map", error.errno or 0, "cannot be mapped") from error

    def write(self, index: int, value: bytes) -> None:
        """Replace the map's entry at `index` with `value`. Raises KernelError."""
        if lib.bpf_map_update_elem(self.fd, ffi.new("uint32_t *", index), ffi.from_buffer(value), 0) < 0:
            raise kernel_error("BPF map", ffi.errno, f"entry {index} cannot be written")

    def read(self, index: int, size: int) -> bytes:
        """Return the `size` bytes of the entry at `index`. A per-CPU map gives the values of all CPUs in a row."""
        buffer = ffi.new("char[]", size)
        if lib.bpf_map_lookup_elem(self.fd, ffi.new("uint32_t *", index), buffer) < 0:
            raise kernel_error("BPF map", ffi.errno, f"entry {index} cannot be read")
        return bytes(ffi.buffer(buffer, size))


@dataclass(frozen=True, slots=True)
class TestRun:
    """The outcome of PROG_TEST_RUN: the program's return value, and the frame as it left."""

    result: int
    frame: bytes


class Program(Descriptor):
    """A loaded program."""

    def identity(self) -> tuple[int, str]:
        """Return the kernel's id of this program, and its name."""
        info = ffi.new("struct bpf_prog_info *")
        if (error := lib.farm_program_info(self.fd, info)) < 0:
            raise kernel_error("BPF program", error, "cannot be described")
        return int(info.id), ffi.string(info.name).decode(errors="replace")

    def run_xdp(self, frame: bytes, ifindex: int = 0, repeat: int = 1, *, at_tc: bool = False) -> TestRun:
        """Test-run the program `repeat` times on `frame` (14 bytes at least), as if it had arrived on `ifindex`.

        Returns the program's result and the frame as it left. An `ifindex` of 0 is lo. Set `at_tc` if the program is
        the tc build.
        """
        out = ffi.new("char[]", len(frame) + 256)
        size = ffi.new("uint32_t *", len(frame) + 256)
        result = ffi.new("uint32_t *")
        run = lib.farm_run_tc if at_tc else lib.farm_run_xdp
        error = run(self.fd, ifindex, frame, len(frame), out, size, repeat, result)
        if error < 0:
            raise kernel_error("BPF program", error, f"cannot be run on a frame of {len(frame)} bytes")
        return TestRun(int(result[0]), bytes(ffi.buffer(out, size[0])))

    def run_syscall(self, context: Any) -> None:
        """Run a `syscall` program on a C struct, which it may change. Raises KernelError if it does not return 0."""
        result = ffi.new("uint32_t *")
        error = lib.farm_run_syscall(self.fd, context, ffi.sizeof(context[0]), result)
        if error < 0 or result[0]:
            raise kernel_error("BPF program", error or errno.EINVAL, "cannot be run")


class FilterLink(Descriptor):
    """An attachment of a program to an interface. It ends when nothing refers to it any more."""

    @classmethod
    def create(cls, program: Program, ifindex: int, flags: int) -> Self:
        """Attach the XDP `program` to the interface `ifindex`, and return the link.

        `flags` are the XDP flags that choose the mode. Raises OSError, for the caller to explain.
        """
        lib.farm_log_start()
        fd = lib.farm_link_create(program.fd, ifindex, flags)
        if fd < 0:
            raise OSError(-fd, os.strerror(-fd))
        return cls(fd)

    def target(self) -> tuple[int, int]:
        """Return the id of the linked program and the interface's index, which is 0 once the interface is gone."""
        program, ifindex = ffi.new("uint32_t *"), ffi.new("uint32_t *")
        if (error := lib.farm_link_info(self.fd, program, ifindex)) < 0:
            raise kernel_error("BPF link", error, "cannot be described")
        return int(program[0]), int(ifindex[0])

    def update(self, program: Program) -> None:
        """Replace the link's program with `program`. No frame passes unfiltered meanwhile."""
        lib.farm_log_start()
        if lib.bpf_link_update(self.fd, program.fd, ffi.NULL) < 0:
            raise kernel_error("BPF link", ffi.errno, "cannot be updated")

    def detach(self) -> None:
        """Detach the program from the interface now, even if the link is still pinned or open."""
        if lib.bpf_link_detach(self.fd) < 0 and ffi.errno != errno.ENOLINK:
            raise kernel_error("BPF link", ffi.errno, "cannot be detached")


def linked_program(pin: Path, ifindex: int) -> int:
    """Return the id of the program that the link at `pin` attaches to this interface; 0 if there is none."""
    with suppress(FileNotFoundError), FilterLink.get(pin) as link:
        number, target = link.target()
        return number if target == ifindex else 0
    return 0


def end_link(pin: Path) -> None:
    """Detach the link at `pin`, and remove the pin. No error if there is none."""
    with suppress(FileNotFoundError), FilterLink.get(pin) as link:
        link.detach()
        pin.unlink()


@dataclass(frozen=True, slots=True)
class XdpPresence:
    """The ids of the XDP programs on an interface, by mode; 0 means none."""

    native: int
    generic: int
    offloaded: int

    @property
    def any(self) -> int:
        """The id of the interface's XDP program in whichever mode; 0 if there is none."""
        return self.native or self.generic or self.offloaded

    def mode_keyword(self, number: int) -> str:
        """Return the name that `ip link` uses for the mode of the XDP program with the id `number`."""
        words = {self.native: "xdpdrv", self.generic: "xdpgeneric", self.offloaded: "xdpoffload"}
        return words.get(number, "xdp")


def xdp_presence(ifindex: int) -> XdpPresence:
    """Return the ids of the XDP programs that are attached to the interface, by mode."""
    ids = [ffi.new("uint32_t *") for _ in range(3)]
    if (error := lib.farm_xdp_query(ifindex, *ids)) < 0:
        raise kernel_error(f"interface {ifindex}", error, "cannot be asked for its XDP program")
    return XdpPresence(*(int(number[0]) for number in ids))


def program_name(number: int) -> str:
    """Return the name of the loaded BPF program with the id `number`, or "unknown"."""
    fd = lib.farm_program_by_id(number)
    if fd < 0:
        return "unknown"
    with Program(fd) as program:
        return program.identity()[1] or "unnamed"


class Loaded:
    """The maps and programs of a loaded object file; what is not pinned ends with `close`."""

    def __init__(self, maps: dict[str, Map], programs: dict[str, Program]) -> None:
        self.maps = maps
        self.programs = programs

    def close(self) -> None:
        """Close the descriptors of all maps and programs."""
        for descriptor in (*self.maps.values(), *self.programs.values()):
            descriptor.close()


def load(path: Path, reuse: Mapping[str, Map], programs: tuple[str, ...]) -> Loaded:
    """Load `programs` from the BPF object file at `path`, using the maps in `reuse` instead of new ones.

    Names are those of the C source.
    """
    with _open_object(path) as handle:
        _reuse_maps(handle, reuse)
        _select_programs(handle, programs)
        if (error := lib.bpf_object__load(handle)) < 0:
            raise kernel_error(str(path), error, "the kernel refused the filter", _load_advice(-error))
        return Loaded(
            {name: Map(os.dup(lib.bpf_map__fd(entry))) for name, entry in _maps(handle)},
            {name: Program(os.dup(_program_fd(handle, name))) for name in programs},
        )


def declared_maps(path: Path) -> dict[str, MapShape]:
    """Return the shape of each map that the object file at `path` declares, without loading anything."""
    with _open_object(path) as handle:
        return {
            name: MapShape(
                int(lib.bpf_map__type(entry)),
                int(lib.bpf_map__key_size(entry)),
                int(lib.bpf_map__value_size(entry)),
                int(lib.bpf_map__max_entries(entry)),
            )
            for name, entry in _maps(handle)
        }


@contextmanager
def _open_object(path: Path) -> Iterator[Any]:
    """Open the BPF object file at `path` with libbpf, and yield its handle. Nothing is loaded into the kernel."""
    try:
        image = path.read_bytes()
    except OSError as error:
        raise FILTER_UNREADABLE.error(path=path, cause=error.strerror) from error
    lib.farm_log_start()
    handle = lib.bpf_object__open_mem(ffi.from_buffer(image), len(image), ffi.NULL)
    if handle == ffi.NULL:
        raise kernel_error(str(path), ffi.errno, "this is not a compiled filter", FILTER_UNREADABLE.remedy)
    try:
        yield handle
    finally:
        lib.bpf_object__close(handle)


def capabilities() -> int:
    """Return this process's effective capabilities as a bit mask.

    Even root may lack some, in a container or under systemd.
    """
    status = Path("/proc/self/status").read_text()
    return int(status.partition("CapEff:")[2].split()[0], 16)


def _may_use_bpf() -> bool:
    return all(capabilities() >> number & 1 for number in _CAPABILITIES)


def _load_advice(number: int) -> str:
    if number == errno.EPERM:
        return "The kernel forbids BPF here (container without CAP_BPF, lockdown?); run farmd on the host itself"
    return "The filter needs Linux 6.1 or newer with CONFIG_DEBUG_INFO_BTF; see `uname -r`"


def _reuse_maps(handle: Any, reuse: Mapping[str, Map]) -> None:
    """Make the open object file `handle` use the existing maps in `reuse` instead of creating new ones."""
    for name, entry in _maps(handle):
        if name in reuse and (error := lib.bpf_map__reuse_fd(entry, reuse[name].fd)) < 0:
            raise kernel_error(name, error, "the pinned map cannot be used again")


def _select_programs(handle: Any, programs: tuple[str, ...]) -> None:
    """Make libbpf load only the named `programs` of the open object file `handle`."""
    entry = ffi.NULL
    while (entry := lib.bpf_object__next_program(handle, entry)) != ffi.NULL:
        lib.bpf_program__set_autoload(entry, ffi.string(lib.bpf_program__name(entry)).decode() in programs)


def _maps(handle: Any) -> Iterator[tuple[str, Any]]:
    """Yield the name and libbpf handle of each of farmd's maps in the open object file `handle`."""
    entry = ffi.NULL
    while (entry := lib.bpf_object__next_map(handle, entry)) != ffi.NULL:
        name = ffi.string(lib.bpf_map__name(entry)).decode().removeprefix(_VARIABLE)
        if name.startswith("farm_"):  # not .rodata and the like
            yield name, entry


def _program_fd(handle: Any, name: str) -> int:
    return int(lib.bpf_program__fd(lib.bpf_object__find_program_by_name(handle, name.encode())))
