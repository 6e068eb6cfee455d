# SPDX-License-Identifier: Apache-2.0
"""Keeps the configuration in force on the disk, with its keys, while farm.toml has a newer one."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Self

from farmd.base.errors import FarmError
from farmd.base.files.durable import replace_file
from farmd.base.files.state_file import StateFile
from farmd.base.lack import may_be_gone
from farmd.base.net.codec import from_json, to_json
from farmd.cluster.engine.net.transport import is_taken
from farmd.cluster.engine.settings.engine_config import EngineConfig, has_tiebreaker
from farmd.cluster.engine.settings.fingerprint import fingerprint
from farmd.cluster.engine.settings.key_file import read_key_file
from farmd.cluster.protocol.values.binary import read_voter_set
from farmd.cluster.protocol.values.settings import Overrides
from farmd.config.farm import reader
from farmd.config.farm.config_id import agreed_text, config_id, with_agreed
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig
from farmd.model.cluster.view import NO_CONFIG, ConfigId, VoterSet

if TYPE_CHECKING:
    from farmd.cluster.filter.generations import Generations


@dataclass(frozen=True, slots=True)
class KeyedConfig:
    """A valid farm.toml, with the keys that belong to it."""

    config: FarmConfig
    ring: KeyRing
    id: ConfigId = field(init=False)
    """The configuration's id: a digest of the configuration and the hash key."""

    def __post_init__(self) -> None:
        """Compute the id once, as it is a digest over everything."""
        object.__setattr__(self, "id", config_id(self.config, self.ring.hash_key))

    @classmethod
    def load(cls, path: Path) -> Self:
        """Read the farm.toml at `path` and its key file. Raises ConfigError."""
        config = reader.load(path)
        return cls(config, read_key_file(config.key_file))

    @property
    def engine_config(self) -> EngineConfig:
        """The part of the configuration that the engine needs."""
        return EngineConfig.of(self.config, self.ring.hash_key)


class ConfigStore:
    """Stores configurations, the voter set and the administrator's overrides in the state folder.

    The files are `configurations/` with `ID.json`, `ID.key` and `in-force`; `voters`; and `orders.json`.
    """

    def __init__(self, state_dir: Path) -> None:
        self._folder = state_dir / "configurations"
        self._voters = state_dir / "voters"
        self._overrides = state_dir / "orders.json"

    def keep(self, known: KeyedConfig) -> None:
        """Write the configuration `known` and its keys to the disk, under its id. Raises OSError."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        name = f"{known.id:016x}"
        replace_file(self._folder / f"{name}.key", known.ring.render().encode())
        replace_file(self._folder / f"{name}.json", agreed_text(known.config).encode())

    def put_in_force(self, config_id: ConfigId, newest: ConfigId) -> None:
        """Record that `config_id` is in force, and delete all stored configurations but it and `newest`.

        Raises OSError.
        """
        if config_id != self.in_force():  # Each new engine reports it, and the disk may hang.
            replace_file(self._folder / "in-force", f"{config_id:016x}".encode())
        for path in self._folder.glob("*.*"):
            if path.stem not in (f"{config_id:016x}", f"{newest:016x}"):
                path.unlink()

    def in_force(self) -> ConfigId:
        """Return the id of the configuration that was last in force; NO_CONFIG if no record can be read."""
        with suppress(OSError, ValueError):
            return ConfigId(int((self._folder / "in-force").read_text(), 16))
        return NO_CONFIG

    def find(self, config_id: ConfigId, newest: FarmConfig) -> KeyedConfig | None:
        """Return the stored configuration `config_id`, with this server's local settings taken from `newest`.

        Returns None if it is missing or damaged.
        """
        path = self._folder / f"{config_id:016x}.json"
        try:
            config = with_agreed(newest, path.read_text())
            stored = KeyedConfig(config, KeyRing.parse(path.with_suffix(".key").read_text(), path))
        except (OSError, ValueError, LookupError, FarmError):
            return None
        return stored if stored.id == config_id else None

    def ports(self, newest: FarmConfig) -> set[int]:
        """Return the heartbeat ports of all stored configurations. This server's engine may have each of them open.

        `newest` supplies this server's local settings, which the stored configurations lack.
        """
        ports = set()
        for path in self._folder.glob("*.json"):
            with suppress(OSError, ValueError, LookupError, FarmError):
                ports.add(with_agreed(newest, path.read_text()).port)
        return ports

    def overrides(self, newest: ConfigId) -> Overrides:
        """Return the administrator's stored drains and weights; empty ones if the file is missing or damaged.

        The weights are left out if they were set under another configuration than `newest`.
        """

        def decode(text: str) -> Overrides:
            data = json.loads(text)
            return from_json(Overrides, data if data["file"] == f"{newest:016x}" else {"drained": data["drained"]})

        return StateFile(self._overrides, Overrides(), decode).read()

    def write_overrides(self, config_id: ConfigId, overrides: Overrides) -> None:
        """Durably store the administrator's drains and weights, as set under `config_id`. Raises OSError."""
        data = {"file": f"{config_id:016x}", **to_json(overrides)}
        replace_file(self._overrides, json.dumps(data).encode())

    def voter_set(self) -> str | None:
        """Return the text of the stored voter set; None if it is missing, damaged or unreadable.

        Raises OSError for a lack of descriptors or memory.
        """
        with may_be_gone(), suppress(ValueError):
            text = self._voters.read_text()
            read_voter_set(text)
            return text
        return None

    @property
    def has_voter_set(self) -> bool:
        """Whether this disk has a voter set, even one that cannot be read now."""
        return os.path.exists(self._voters)

    def write_voter_set(self, text: str) -> None:
        """Write the voter set durably. Raises OSError."""
        self._voters.parent.mkdir(parents=True, exist_ok=True)
        replace_file(self._voters, text.encode())


@dataclass(frozen=True, slots=True)
class EngineStart:
    """The configurations and voter set that an engine starts with.

    The daemon offers the current configurations (`offer`) as soon as it is connected.
    """

    configs: tuple[EngineConfig, ...] = ()
    """The configuration of farm.toml, followed by the one that was last in force if that differs.

    The order is reversed if their ports differ, because the new port has not passed its test (`offers`). It is also
    reversed if farm.toml gives up the tiebreaker: the peer may still ask that store.
    """
    voter_set: VoterSet | None = None
    """The voter set on this node's disk."""

    @classmethod
    def read(cls, newest: KeyedConfig, tables: Generations | None) -> Self:
        """Read the configurations, overrides and voter set with which an engine starts from the state folder.

        `newest` is the current farm.toml. A configuration for which the filter has no `tables` cannot be used, so it is
        left out. `tables` is None on a node without a filter.
        """
        store = ConfigStore(newest.config.state_dir)
        in_force_id = store.in_force()
        older = None if in_force_id in (NO_CONFIG, newest.id) else store.find(in_force_id, newest.config)
        if older is not None and fingerprint(older.config) != fingerprint(newest.config):
            older = None  # This host is set up for `newest`. Under `older` it would own clients that it cannot answer.
        usable = [
            candidate
            for candidate in (newest, older)
            if candidate is not None and (tables is None or tables.has(candidate.id))
        ]
        voters_text = store.voter_set()
        configs = [keyed.engine_config for keyed in usable]
        if older is not None and _needs_peers(older.config, newest.config):
            configs.reverse()
        if configs:
            overrides = store.overrides(configs[0].settings.config_id)
            configs[0] = replace(configs[0], settings=replace(configs[0].settings, overrides=overrides))
        return cls(tuple(configs), None if voters_text is None else read_voter_set(voters_text))

    def without_taken_port(self, newest: FarmConfig) -> tuple[Self, FarmConfig]:
        """Return this starting state and the farm.toml `newest`, both adjusted if a new heartbeat port is not free.

        If `newest` has another port than the first configuration, and a process holds it, `newest` gets the old port
        and the configuration that waits with the new one is left out. Otherwise both are returned unchanged.
        """
        port = self.configs[0].endpoints.port if self.configs else newest.port
        if port != newest.port and is_taken(newest.me.addresses, newest.port):
            return replace(self, configs=self.configs[:1]), replace(newest, port=port)
        return self, newest


def _needs_peers(older: FarmConfig, newest: FarmConfig) -> bool:
    """Return whether the switch from `older` to `newest` needs the other nodes, so that no engine may start with it.

    That is so if the heartbeat port changes, or an existing tiebreaker does: the others may still use `older`.
    """
    return older.port != newest.port or (has_tiebreaker(older) and older.tiebreaker != newest.tiebreaker)
