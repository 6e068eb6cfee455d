# SPDX-License-Identifier: Apache-2.0
"""One node's settings for a mirror: `mirror.toml` in the mirror's folder, such as `/var/lib/farmd/mirrors/NAME`.

farmd writes the file for `farmctl mirror create`, or for a module. The folder also holds the files of the mirror's
agent (`farmd.mirror.node`).

A mirror may have several directories, with one order of all writes, one state and one promotion. Then each directory
has a name that is the same on both nodes. Its path may differ.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from pathlib import Path, PurePosixPath
from typing import Any

from farmd.base.errors import BadRequest, ConfigError, FarmError, reason
from farmd.base.files.durable import replace_file
from farmd.base.findings.catalogue.mirror_settings import (
    BAD_SETTING,
    DIRECTORIES_OVERLAP,
    DIRECTORY_NAME_TAKEN,
    DIRECTORY_UNNAMED,
    IMAGE_NOT_FIRST,
    IMAGE_TOO_SMALL,
    IMAGE_WITH_EXCLUSIONS,
    MIRROR_EXISTS,
    NO_MIRROR_FILE,
    NOT_A_SIZE,
    NOT_HOST_AND_PORT,
    NOT_VOTERS,
    OWN_DIRECTORIES_OVERLAP,
    PATH_NOT_ABSOLUTE,
    WITNESS_NEEDS_KEYS,
)
from farmd.base.findings.finding import reworded
from farmd.base.forked import in_child
from farmd.base.net.codec import from_json, to_json
from farmd.config.mirror import exclusions
from farmd.config.module.values import host_port
from farmd.config.positions import ValidationError
from farmd.config.store_url import check_place
from farmd.config.toml_text import config_error, read_text
from farmd.model.cluster.nodes import NodeId

FILE = "mirror.toml"
STARTED_WITH = "started-with"
"""The settings of the agent's last start. They name the directories while FILE has an error."""
NEXT, NEXT_REFUSED = "next.toml", "next-refused"
"""Settings with other directories or exclusions for the agent's next start; and why that start did not take them."""
WANTED = "wanted"
"""A file of this name exists as long as farmd must keep the mirror's agent running, also after a reboot."""
SOCKET = "node.sock"
FIRST_FILE = "mirror.json"
"""The name of FILE in release a8d736c1."""
MODULE_KEYS = "mirror-keys"
"""The folder with the keys of modules' mirrors, beside the folder of all mirrors."""
IMAGE_FILE = "farmd.image"
"""Image mode: the only file in the replicated directory."""
TRIAL_WANTED, TRIAL_RUNNING, TRIAL_RESULT = "trial-wanted", "trial-running", "trial-result"
"""Files that farmd shares with the process that starts an application on a clone (`farmd.mirror.node.trial`)."""
ACKS = ("strict", "barrier", "async")
MIN_IMAGE_BYTES = 16 << 20
MIN_STANDBY_TIMEOUT_S, MIN_DISK_TIMEOUT_S, MAX_TIMEOUT_S = 1, 5, 3600
"""A standby test pauses the stream for 0.8 s, and the agent looks at its disk once a second."""
_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,31}")
_ID = re.compile(r"[0-9a-f]{32}")
_PART = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_MOST_PARSED = 32
_parsed: dict[str, MirrorConfig] = {}
"""A cache of parsed settings, by their text. Agents and farmd read the same files every few seconds."""


@dataclass(frozen=True, slots=True)
class Directory:
    """One replicated directory, as applications see it while this node is primary."""

    path: str
    name: str = ""
    """The same on both nodes. Empty if the mirror has only this directory."""
    exclude: tuple[str, ...] = ()
    """Patterns of files that are not replicated (`farmd.config.mirror.exclusions`). The same on both nodes."""
    image_bytes: int = 0
    """Image mode: the directory holds one file of this size, which the primary mounts over it. 0: file mode."""
    own_mount: bool = False
    """The directory was a mount point when the mirror was created. The agent starts only if it still is one."""
    created_with: str = ""
    """Which directory `farmctl mirror create` found at the path (`directory_identity.label`). Empty for a module."""


@dataclass(frozen=True, slots=True)
class MirrorConfig:
    """One node's settings for its mirror. Addresses are `HOST:PORT`, times in seconds."""

    name: str
    mirror: str
    """The mirror's identity: 32 hexadecimal digits, the same on both nodes. Nodes of other mirrors are refused."""
    node: int
    """1 or 2; the other number is the peer's."""
    directories: tuple[Directory, ...]
    """One directory, or several that each have a name."""
    listen: str
    peer: str
    arbiter: str = "operator"
    """`operator`, `witness:HOST:PORT`, `file:PATH` on a disk that both nodes see, or another store (`store_url`).

    A farm gives its modules' mirrors `voters:NUMBER=HOST:PORT,...`: the disks of a majority of these decide."""
    ack: str = "strict"
    keys: str | None = None
    """Folder with `ca.pem`, `node.pem` and `node.key`; None: nothing is encrypted or authenticated."""
    peer_timeout_s: float = 5.0
    """A peer that is silent for this long counts as lost. 1 at least."""
    standby_timeout_s: float = 0.0
    disk_timeout_s: float = 0.0
    """See `stall_s` and `handover_s`. 0: as `peer_timeout_s` implies."""
    hold_s: float = 30.0
    """A primary steps down when neither the peer nor the arbiter has answered for this long. Suspended I/O fails."""
    freeze_s: float = 5.0
    """The last round of a resync, or a verify's second comparison, freezes changes for this long at most.

    A resync that compares everything begins with this limit, and doubles it for each new try, three times at most.
    """
    rate_bytes_s: int = 0
    """Limit for what resyncs send, in bytes per second; 0: none."""
    slowdown: float = 2.0
    """A resync, verify or diff slows down when writes take this many times as long as without it; 0: never."""

    @property
    def other(self) -> int:
        """The other node's number in the mirror: 1 or 2."""
        return 3 - self.node

    @property
    def stall_s(self) -> float:
        """How long the standby may hold up a program's write before the primary goes on alone. By default 2 s."""
        return self.standby_timeout_s or max(2.0, 0.4 * self.peer_timeout_s)

    @property
    def handover_s(self) -> float:
        """How long the primary's disk may hang before it hands over to the standby. By default 30 s."""
        return self.disk_timeout_s or 6 * self.peer_timeout_s

    @property
    def shape(self) -> dict[str, Any]:
        """The settings that must be equal on both nodes. Otherwise one node would delete files that the other keeps."""
        exclusions_part: dict[str, Any] = {"exclude": sorted(self.exclude) if self.several else list(self.exclude)}
        names = {"directories": sorted(directory.name for directory in self.directories)} if self.several else {}
        return exclusions_part | {"image": self.image_bytes > 0 and (self.directories[0].name or True)} | names

    @property
    def identity(self) -> dict[str, Any]:
        """The first part of every status: which mirror this is, and its directories."""
        named = [
            {"path": directory.path, "name": directory.name, "exclude": list(directory.exclude)}
            for directory in self.directories
        ]
        shown = [f"{directory.name}:{pattern}" for directory in self.directories for pattern in directory.exclude]
        return {
            "name": self.name,
            "mirror": self.mirror,
            "node": self.node,
            "directory": self.directory,
            "directories": named,
            "exclude": shown if self.several else list(self.exclude),
            "image_bytes": self.image_bytes,
        }

    @property
    def stopped(self) -> dict[str, Any]:
        """The status of a mirror whose agent does not run."""
        return {**self.identity, "role": "stopped", "in_sync": False, "why": "it does not run on this node"}

    @property
    def several(self) -> bool:
        """Whether the mirror has more than one directory."""
        return len(self.directories) > 1

    @property
    def directory(self) -> str:
        """Path of the only or first directory."""
        return self.directories[0].path

    @property
    def paths(self) -> tuple[Path, ...]:
        """Paths of all directories."""
        return tuple(Path(directory.path) for directory in self.directories)

    @property
    def image_bytes(self) -> int:
        """Image mode: size in bytes of the image, which is the first directory. 0: file mode."""
        return self.directories[0].image_bytes

    @property
    def exclude(self) -> tuple[str, ...]:
        """The exclusion patterns of all directories, in the form that the C code reads (`cext/exclude.h`).

        With several directories, each pattern begins with `//NAME/`, the name of its directory.
        """
        if not self.several:
            return self.directories[0].exclude
        return tuple(f"//{directory.name}/{pattern}" for directory in self.directories for pattern in directory.exclude)

    def has_module(self, folder: Path) -> bool:
        """Return whether farmd has made this mirror for a module. `folder` is the mirror's state folder."""
        return Path(self.keys or "/").resolve().is_relative_to((folder.parent.parent / MODULE_KEYS).resolve())

    def shown_path(self, path: bytes) -> bytes:
        """Turn a path in the replicated tree into one for people: with several directories, the path on this server."""
        name, _, rest = path.partition(b"/")
        for directory in self.directories if self.several else ():
            if os.fsencode(directory.name) == name:
                return os.path.join(os.fsencode(directory.path), rest) if rest else os.fsencode(directory.path)
        return path


def parse_host_port(text: str) -> tuple[str, int]:
    """Split `HOST:PORT` into the host and the port. Raises BadRequest."""
    try:
        return host_port(text)
    except ValueError as error:
        raise NOT_HOST_AND_PORT.error(text=text) from error


def voter_places(text: str) -> dict[NodeId, tuple[str, int]]:
    """Parse `NUMBER=HOST:PORT,...` into each voter's host and port, by node id. Raises BadRequest."""
    places = {}
    for voter in text.split(","):
        number, _, place = voter.partition("=")
        if not number.isdigit():
            raise NOT_VOTERS.error(text=text)
        places[NodeId(int(number))] = parse_host_port(place)
    return places


def parse_size(text: str) -> int:
    """Convert `512M`, `20G`, `2T` or a plain number to bytes. Raises BadRequest."""
    parts = re.fullmatch(r"([0-9]+)([KMGT]?)(?:i?B)?", text.strip(), re.IGNORECASE)
    if not parts:
        raise NOT_A_SIZE.error(text=text)
    return int(parts[1]) << 10 * "_KMGT".index(parts[2].upper() or "_")


def check(config: MirrorConfig) -> MirrorConfig:
    """Return `config` if all its values are valid. Raises BadRequest."""
    for _, error in _faults(config):
        raise error
    return config


def _faults(config: MirrorConfig) -> Iterator[tuple[tuple[str | int, ...], FarmError]]:
    """Yield (path of the key in mirror.toml, error) for every invalid value in `config`."""
    top: dict[str, tuple[bool, str]] = {
        "name": (bool(_NAME.fullmatch(config.name)), "a name has lower-case letters, digits and '-', 32 at most"),
        "node": (config.node in (1, 2), "a mirror's nodes are 1 and 2"),
        "mirror": (bool(_ID.fullmatch(config.mirror)), "an identity has 32 hexadecimal digits"),
        "slowdown": (config.slowdown == 0 or 1 < config.slowdown <= 100, "give 0 (off), or above 1 and at most 100"),
        "peer_timeout_s": (
            config.peer_timeout_s >= 1,
            "give 1 or more: a peer with a slow disk may be silent for 0.6 s",
        ),
        "ack": (config.ack in ACKS, f"the ways to acknowledge are {', '.join(ACKS)}"),
    }
    for key, least_s in (("standby_timeout_s", MIN_STANDBY_TIMEOUT_S), ("disk_timeout_s", MIN_DISK_TIMEOUT_S)):
        timeout_s = getattr(config, key)
        top[key] = (timeout_s == 0 or least_s <= timeout_s <= MAX_TIMEOUT_S, f"give {least_s} to {MAX_TIMEOUT_S}")
    for key, (is_valid, cause) in top.items():
        if not is_valid:
            yield (key,), BAD_SETTING.error(key=key, value=getattr(config, key), rule=cause)
    yield from _directory_faults(config)
    for key in ("listen", "peer", "arbiter"):
        try:
            _validate_arbiter(config.arbiter) if key == "arbiter" else parse_host_port(getattr(config, key))
        except BadRequest as error:
            yield (key,), error
    if config.arbiter.startswith(("witness:", "voters:")) and config.keys is None:
        yield ("arbiter",), WITNESS_NEEDS_KEYS.error(arbiter=config.arbiter)


def _directory_faults(config: MirrorConfig) -> Iterator[tuple[tuple[str | int, ...], FarmError]]:
    """Yield (path of the key, error) for each invalid path, name, exclusion or image size of the directories."""
    for number, directory in enumerate(config.directories):
        place, path = ("directory", number), PurePosixPath(directory.path)
        if not path.is_absolute() or path == PurePosixPath("/") or ".." in path.parts:
            yield (*place, "path"), PATH_NOT_ABSOLUTE.error(key="path", value=directory.path)
        for key_path, error in _exclude_faults(directory):
            yield (*place, *key_path), error
        if directory.image_bytes and directory.image_bytes < MIN_IMAGE_BYTES:
            yield (
                (*place, "image_bytes"),
                IMAGE_TOO_SMALL.error(key="image_bytes", value=directory.image_bytes, least_mib=MIN_IMAGE_BYTES >> 20),
            )
        if directory.image_bytes and number:
            yield (*place, "image_bytes"), IMAGE_NOT_FIRST.error(key="image_bytes")
        for before in config.directories[:number]:
            if (how := overlap(before.path, directory.path)) is not None:
                yield (*place, "path"), OWN_DIRECTORIES_OVERLAP.error(path=directory.path, how=how, theirs=before.path)
            elif before.name == directory.name:
                taken = DIRECTORY_NAME_TAKEN.error(
                    key="name", value=directory.name, path=directory.path, theirs=before.path
                )
                yield (*place, "name"), taken
        if config.several and not _PART.fullmatch(directory.name):
            yield (*place, "name"), DIRECTORY_UNNAMED.error(key="name", path=directory.path)


def _exclude_faults(directory: Directory) -> Iterator[tuple[tuple[str | int, ...], FarmError]]:
    """Yield (path of the key, error) for each invalid exclusion of `directory`, and for exclusions in image mode."""
    for number, pattern in enumerate(directory.exclude):
        cause = exclusions.pattern_fault(pattern)
        if cause is None and number >= exclusions.MAX_PATTERNS:
            cause = f"more than {exclusions.MAX_PATTERNS} patterns"
        if cause is not None:
            yield ("exclude", number), BAD_SETTING.error(key="exclude", value=repr(pattern), rule=cause)
    if directory.image_bytes and directory.exclude:
        yield ("exclude",), IMAGE_WITH_EXCLUSIONS.error(key="exclude")


def overlap(path: str, other: str) -> str | None:
    """Return how `other` relates to `path`: "is the same as", "is below" or "holds"; None if they do not overlap."""
    first, second = PurePosixPath(path), PurePosixPath(other)
    if first == second:
        return "is the same as"
    return "is below" if first in second.parents else "holds" if second in first.parents else None


def _validate_arbiter(text: str) -> None:
    """Raise BadRequest unless `text` is a valid `arbiter`: operator, a witness, voters, or the place of a store."""
    kind, _, where = text.partition(":")
    if kind == "witness":
        parse_host_port(where)
    elif kind == "voters":
        voter_places(where)
    elif text != "operator":
        try:
            check_place(text)
        except BadRequest as error:
            step = "Use operator, witness:HOST:PORT, file:/PATH, https://HOST/BUCKET or etcd://HOST:2379"
            raise reworded(error, next_step=step) from error


def load(folder: Path) -> MirrorConfig:
    """Read the mirror's settings from `folder`. Raises NotFound, or ConfigError with line and column.

    First converts a mirror.json of release a8d736c1 to mirror.toml, if that is all there is.

    A changed `path` is an error, too: farmd would hide the wrong directory, and leave the replica open to programs.
    """
    path, last = folder / FILE, _last_started_config(folder)
    if last is None and (folder / FIRST_FILE).exists() and not path.exists():
        _migrate(folder / FIRST_FILE)
    if not path.exists():
        if last is not None:
            step = f"Put it back, or copy {folder / STARTED_WITH} there and check its `arbiter`."
            raise ConfigError.of_file(path, "it is missing", step)
        raise NO_MIRROR_FILE.error(mirror=folder.name, path=path)
    config = parse(read_text(path), path)
    if last is not None and set(last.paths) != set(config.paths):
        step = f"Write {', '.join(map(str, last.paths))} again. For other directories, remove and create the mirror."
        raise ConfigError.of_file(path, "the `path` of a mirror that has run cannot change", step)
    return config


def _migrate(old: Path) -> None:
    """Convert the mirror.json `old` of release a8d736c1 to mirror.toml, and rename the old file. Raises ConfigError.

    FILE is durable before the old name goes, so a crash leaves one of them. `parse` then judges the values.
    """
    try:
        values = json.loads(old.read_bytes())
        directories = (
            Directory(**table | {"exclude": tuple(table.get("exclude", ()))}) for table in values["directories"]
        )
        config = MirrorConfig(**values | {"directories": with_default_names(tuple(directories))})
        text = as_text(replace(config, peer_timeout_s=max(config.peer_timeout_s, 1.0)))  # That release allowed less.
        replace_file(old.with_name(FILE), text.encode())
        old.rename(old.with_name(f"{old.name}.migrated"))
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        if not old.with_name(FILE).exists():  # Else another process was faster, or only the renaming has failed.
            cause = f"it cannot be converted to {FILE}: {reason(error)}"
            step = (
                "Make room on its disk." if isinstance(error, OSError) else "Correct it, or restore it from a backup."
            )
            raise ConfigError.of_file(old, cause, step) from error


def _last_started_config(folder: Path) -> MirrorConfig | None:
    """Return the settings with which the mirror's agent in `folder` last started; None if they cannot be read."""
    with contextlib.suppress(ConfigError):
        return parse(read_text(folder / STARTED_WITH), folder / STARTED_WITH)
    return None


def load_or_recall(folder: Path) -> MirrorConfig:
    """Read the mirror's settings from `folder`; on a ConfigError, return those of the agent's last start.

    The error is raised if there are no such settings either.
    """
    try:
        return load(folder)
    except ConfigError:
        if (last := _last_started_config(folder)) is None:
            raise
        return last


def mirror_names(state: Path) -> list[str]:
    """Return the names of the mirrors that have a folder in `state`, even if their mirror.toml was moved away."""
    return sorted({path.parent.name for file in (FILE, STARTED_WITH, FIRST_FILE) for path in state.glob(f"*/{file}")})


def save_started_config(folder: Path, config: MirrorConfig) -> None:
    """Store `config` in `folder` as the settings that the agent has started with, for `load_or_recall`.

    A failure to write is ignored.
    """
    path, text = folder / STARTED_WITH, as_text(config).encode()
    with contextlib.suppress(OSError):  # A full disk must not keep the mirror from starting.
        if not path.exists() or path.read_bytes() != text:
            replace_file(path, text)


def preload(folder: Path) -> None:
    """Parse the settings in `folder` in a child process and cache them, so that `load` need not import pydantic.

    That holds until somebody changes the files. Errors are ignored: `load` reports them.
    """

    def read() -> dict[str, MirrorConfig]:
        """Load the settings, and return the cache entries for the parent process."""
        config = load(folder)
        return _parsed | {as_text(config): config}  # `save_started_config` writes that.

    with contextlib.suppress(FarmError):
        if (folder / FILE).exists():  # Else `load` may write it.
            _parsed.update(in_child(read))


def parse(text: str, path: Path) -> MirrorConfig:
    """Parse `text`, the content of the mirror.toml `path`, and return the settings. Results are cached.

    Raises ConfigError with the place of every problem.
    """
    if (config := _parsed.get(text)) is None:
        if len(_parsed) >= _MOST_PARSED:
            _parsed.clear()
        config = _parsed[text] = _parse_uncached(text, path)
    return config


def _parse_uncached(text: str, path: Path) -> MirrorConfig:
    """Parse and validate `text`, the content of the mirror.toml `path`. Raises ConfigError."""
    from farmd.config.mirror.schema import MirrorFile
    from farmd.config.schema_errors import read_shape

    file = read_shape(MirrorFile, text, path).model_dump(exclude_unset=True)
    config = MirrorConfig(
        directories=with_default_names(from_json(tuple[Directory, ...], file.pop("directory"))), **file
    )
    errors = [
        ValidationError(place, f"{error.subject}: {error.cause}", f"{error.next_step}.")
        for place, error in _faults(config)
    ]
    if errors:
        raise config_error(errors, text, path)
    return config


def with_default_names(directories: tuple[Directory, ...]) -> tuple[Directory, ...]:
    """Return `directories` with default names: the last part of the path for each of several, none for a sole one."""
    if len(directories) == 1:
        return (replace(directories[0], name=""),)
    return tuple(
        replace(directory, name=directory.name or PurePosixPath(directory.path).name) for directory in directories
    )


def as_data(config: MirrorConfig) -> dict[str, Any]:
    """Return all settings of `config` as a dict that can be written as JSON."""
    return dict(to_json(config))


def as_text(config: MirrorConfig) -> str:
    """Serialize `config` as mirror.toml. Default values are left out, except for `arbiter`, which people edit."""
    lines = ["# Written by farmd, for `farmctl mirror create` or for a module.", *_toml_lines(config)]
    for directory in config.directories:
        lines += ["", "[[directory]]", *_toml_lines(directory)]
    return "\n".join([*lines, ""])


def _toml_lines(values: MirrorConfig | Directory) -> Iterator[str]:
    for field in fields(values):
        value = getattr(values, field.name)
        if field.name != "directories" and (value != field.default or field.name == "arbiter"):
            # Texts, numbers, truth values and lists of texts are written alike in JSON and TOML.
            yield f"{field.name} = {json.dumps(value, ensure_ascii=False)}"


def overlap_error(config: MirrorConfig, state: Path) -> FarmError | None:
    """Return an error if a directory of `config` overlaps one of another mirror in the folder `state`; else None."""
    for name in mirror_names(state):
        if name == config.name:
            continue
        with contextlib.suppress(FarmError):  # a file that cannot be read names no directory
            for theirs in load_or_recall(state / name).paths:
                for own_path in config.paths:
                    if (how := overlap(str(theirs), str(own_path))) is not None:
                        return DIRECTORIES_OVERLAP.error(path=own_path, how=how, theirs=theirs, other=name)
    return None


def save(folder: Path, config: MirrorConfig, *, replace_it: bool = False) -> None:
    """Validate `config`, and write it as mirror.toml into `folder`, which is created if needed.

    Raises Refused if that file exists, because the folder's state may belong to the only good replica. `replace_it`
    overwrites the file, for new settings of the same mirror. What a running agent does not adopt (`AddressMonitor`)
    counts from its next start.
    """
    path = folder / FILE
    if path.exists() and not replace_it:
        raise MIRROR_EXISTS.error(mirror=config.name, path=path)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(path, as_text(check(config)).encode())
