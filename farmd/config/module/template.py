# SPDX-License-Identifier: Apache-2.0
"""`template.toml`: a module of a cluster's folder that farmd plans from a template, as `farmctl module add` does."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, WrapValidator

from farmd.config.farm.schema import FilePath, Name, NetworkText, OneAddress, Table, choice
from farmd.config.module.reach import EVERYBODY, NODES
from farmd.config.module.schema import MAX_ALLOWED, BackupTable
from farmd.config.module.value_types import DataName, UploadsPath
from farmd.config.module.values import MODULE_ACKS
from farmd.config.schema_errors import read_shape
from farmd.config.toml_text import read_text, tables
from farmd.model.module_options import ReadyOptions
from farmd.model.network.rules import Affinity

TEMPLATE_FILE = "template.toml"
AllowedClient = Annotated[
    NetworkText, WrapValidator(lambda word, check: word if word in (NODES, EVERYBODY) else check(word))
]


class TemplateFile(Table):
    """The options of `farmctl module add`. `nodes` are the first primary and its standby."""

    template: str = ""
    vip: OneAddress
    service: str = ""
    ports: list[int | str] = Field(default=[])
    nodes: Annotated[list[Name], Field(min_length=2, max_length=2)] = Field(default=[])
    directories: list[FilePath] = Field(default=[])
    image: str = ""
    to: str = ""
    allow_from: Annotated[list[AllowedClient], Field(max_length=MAX_ALLOWED)] | None = None
    access_log: list[FilePath] = Field(default=[])
    uploads: list[UploadsPath] = Field(default=[])
    disposable: list[DataName] = Field(default=[])
    replicated: list[DataName] = Field(default=[])
    affinity: Annotated[Affinity, choice(Affinity, tuple(Affinity))] | None = None
    ack: Annotated[str, choice(str, MODULE_ACKS)] | None = None
    backup: BackupTable | None = None

    @property
    def options(self) -> ReadyOptions:
        """These settings as the options with which the first of `nodes` generates the module from its template."""
        standby = self.nodes[1] if self.nodes else ""
        ports = tuple(map(str, self.ports))
        allowed = () if self.allow_from is None else tuple(self.allow_from or [NODES])
        directories = tuple(self.directories)
        return ReadyOptions(
            str(self.vip), self.service, ports, standby, directories, self.image, self.to, allow_from=allowed
        )


class BackupFile(Table):
    """The file that `farmctl module add --backup` names."""

    backup: BackupTable


def load_backup_file(file: Path) -> dict[str, Any]:
    """Read a file with only a `[backup]` table, and return that table's keys as written. Raises ConfigError."""
    read_shape(BackupFile, read_text(file), file)
    return written_backup(file)


def written_backup(file: Path) -> dict[str, Any]:
    """Return the keys of the `[backup]` table in the valid `file` as written; {} if it has none."""
    return dict(tables(read_text(file), file).get("backup", {}))


def load_template(file: Path) -> TemplateFile:
    """Read a template.toml. Raises ConfigError."""
    return read_shape(TemplateFile, read_text(file), file)
