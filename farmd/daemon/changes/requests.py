# SPDX-License-Identifier: Apache-2.0
"""The bodies of the requests below /v1/configuration and /v1/packages."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

from farmd.base.net.codec import SPARSE

_CHANGES = ("revision", "confirm", "remove", "third_vote", "keys", "module", "module_tomls", "farm_toml")


class _WithFiles:
    """The base of request bodies that may be large because they carry files."""

    MOST_BYTES: ClassVar[int] = 1 << 20


@dataclass(frozen=True)
class PackageBody(_WithFiles):
    """A packed module in base64, under the name `module`."""

    module: str
    package: str
    macros: dict[str, Any] | None = None


@dataclass(frozen=True)
class WantedFiles(_WithFiles):
    """A request for one change of the cluster's files. If it names none, the files on this node's disk are meant."""

    revision: int | None = None
    """Go back to this revision."""
    only: list[str] | None = None
    """With `revision`: only these parts go back, each `farm.toml` or `modules/NAME`."""
    confirm: bool | None = None
    remove: str | None = None
    """The name of the node to remove."""
    third_vote: str | None = None
    keys: str | None = None
    """A `KeyStep`."""
    module: str | None = None
    """Its content is `module_toml`, or `package` with `macros`. Without a content it is removed."""
    module_toml: str | None = None
    package: str | None = None
    macros: dict[str, Any] | None = None
    module_tomls: dict[str, str] | None = None
    """By name, the module.toml of several modules that change together. An empty text removes the module."""
    farm_toml: str | None = None
    modules: dict[str, Any] | None = None
    """With `farm_toml`: the files of all modules, as a revision holds them."""
    based_on: int | None = None
    """The revision that the caller saw. If there is a newer one, the change is refused."""

    @property
    def changes(self) -> list[str]:
        """The names of the fields that ask for a change. More than one is an error."""
        return [name for name in _CHANGES if (value := getattr(self, name)) is not None and value is not False]

    @property
    def is_edit(self) -> bool:
        """Whether the change consists of files that a person wrote, and not of a command that farmd
        turns into files.
        """
        return self.changes in ([], ["farm_toml"])

    @property
    def is_removal(self) -> bool:
        """Whether the change removes a node or a module."""
        return (self.remove, self.module) != (None, None) and self.module_toml is None and self.package is None


@dataclass(frozen=True)
class ChangeBody(WantedFiles):
    """With `confirm_s`, farmd undoes the change unless it is confirmed in time. `alone`: even without a majority."""

    confirm_s: int = 0
    alone: bool = False
    data_of: str = ""
    data_on: str = ""
    """The new mirror of module `data_of` begins with this server's files. Otherwise a person is asked later."""
    first_primaries: dict[str, Any] | None = None
    """For several modules, the node whose files each new mirror begins with."""

    @property
    def is_verdict(self) -> bool:
        """Whether it confirms or undoes the newest revision. A rollback of some parts may keep that."""
        return bool(self.confirm) or (self.revision is not None and self.only is None)


@dataclass(frozen=True)
class DifferenceBody(WantedFiles):
    """With `ask_all`, the other servers check the change, too."""

    ask_all: bool = False


@dataclass(frozen=True)
class LockBody(_WithFiles):
    """Another server asks for the lock to make the packed `revision`; with `ends`, it releases the lock."""

    revision: str
    based_on: list[Any]
    ends: bool
    new_mirrors: Annotated[str, SPARSE] = ""
    """The modules that get a new mirror on this server, one a line."""


@dataclass(frozen=True)
class TakeBody(_WithFiles):
    """A packed `revision` to install. `first` lists the modules whose new mirrors begin with this node's files.

    `first` has one name a line.
    """

    revision: str
    first: Annotated[str, SPARSE] = ""


@dataclass(frozen=True)
class NewestBody:
    """A request for a newer revision. `place` is the rank of the asking node's newest revision."""

    place: list[Any]


@dataclass(frozen=True)
class NewestAnswer:
    """The packed newest `revision`, if the asking node has an older one, and why this node cannot use a newer one."""

    revision: str
    why_unfit: str = ""
