# SPDX-License-Identifier: Apache-2.0
"""Keeps libvirt's definition of a guest on this node equal to the file `domain.xml` in the guest's folder.

The primary writes that file after each edit, and the mirror brings it to the standby. Two releases of libvirt print one
definition differently, so each node records which two texts it has last found to mean the same.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from farmd.base.files.durable import replace_file
from farmd.config.libvirt_guests import DEFINITION_FILE
from farmd.modules.libvirt import virsh
from farmd.modules.libvirt.node_files import read_value, write_value
from farmd.modules.libvirt.virsh import Domain

RECORDS = Path("/var/lib/farmd/libvirt")


@dataclass(frozen=True, slots=True)
class DefinitionRecord:
    """The last agreement between a guest's folder and this node's libvirt."""

    domain: str
    in_folder: str = ""
    in_libvirt: str = ""
    """The checksums of the two texts."""
    is_copy: bool = False
    """This node has been the standby since it last ran the guest. Its definition goes when the module goes."""


class GuestDefinition:
    """The definition of the guest `domain` of the module `name`, whose files this node sees in `folder`."""

    def __init__(self, name: str, domain: Domain, folder: Path) -> None:
        self._name = name
        self._domain = domain
        self._file = folder / DEFINITION_FILE

    def take_as_primary(self) -> None:
        """Define the guest if its folder has news. Otherwise an edit that was made while it was stopped stays."""
        record = self._record()
        if record.in_folder != _checksum(self._file.read_text()) or self._domain.name not in virsh.domain_names():
            self._define(is_copy=False)
        elif record.is_copy:
            write_value(replace(record, is_copy=False), _record_file(self._name))

    def take_as_standby(self) -> None:
        """Define the guest as its folder has it, also over an edit on this node."""
        record, local = self._record(), ""
        with suppress(OSError):  # It is not defined.
            local = self._domain.definition(with_secrets=True)
        if record != DefinitionRecord(self._domain.name, _checksum(self._file.read_text()), _checksum(local), True):
            self._define(is_copy=True)

    def publish(self, *, always: bool = False) -> None:
        """Write libvirt's definition into the guest's folder, if it was edited."""
        text = self._domain.definition(with_secrets=True)
        if always or _checksum(text) != self._record().in_libvirt:
            replace_file(self._file, text.encode())
            write_value(DefinitionRecord(self._domain.name, _checksum(text), _checksum(text)), _record_file(self._name))

    def _define(self, *, is_copy: bool) -> None:
        text = self._file.read_text()
        virsh.virsh("define", "/dev/stdin", text=text)
        local = self._domain.definition(with_secrets=True)
        record = DefinitionRecord(self._domain.name, _checksum(text), _checksum(local), is_copy)
        write_value(record, _record_file(self._name))

    def _record(self) -> DefinitionRecord:
        return load_record(self._name) or DefinitionRecord(self._domain.name)


def load_record(name: str) -> DefinitionRecord | None:
    """Return the record of the module `name`; None if this node has never defined its guest."""
    return read_value(DefinitionRecord, _record_file(name))


def recorded_modules() -> set[str]:
    """Return the names of the modules whose guests this node has defined."""
    return {file.stem for file in RECORDS.glob("*.json")}


def mark_as_copy(name: str) -> None:
    """Record that the other node has become the primary of the module `name`, so this node's guest is only a copy."""
    record = load_record(name)
    if record and not record.is_copy:
        write_value(replace(record, is_copy=True), _record_file(name))


def forget(name: str) -> None:
    """Forget the former module `name`. A standby also undefines its guest, whose stale disks must not be started."""
    record = load_record(name)
    if record and record.is_copy and record.domain in virsh.domain_names():
        Domain(record.domain).run("undefine", "--keep-nvram", "--keep-tpm", "--managed-save", "--snapshots-metadata")
    _record_file(name).unlink(missing_ok=True)


def _record_file(name: str) -> Path:
    return RECORDS / f"{name}.json"


def _checksum(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
