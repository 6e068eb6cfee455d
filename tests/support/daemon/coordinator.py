# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/daemon/changes/test_coordinator.py` shares with other tests."""

from __future__ import annotations

import asyncio
import errno
import os
import random
from collections.abc import Mapping
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from farmd import __version__
from farmd.base.errors import FarmError, KernelError, PeerError
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig, Member
from farmd.control.joining.token import JoinToken
from farmd.control.revisions.files import ClusterFiles
from farmd.control.revisions.revision import Revision, RevisionRank
from farmd.daemon.changes.coordinator import ChangeCoordinator
from farmd.daemon.changes.former_ports import two_databases
from farmd.daemon.changes.requests import ChangeBody
from farmd.daemon.changes.round import LOCK, NEWEST, TAKE
from farmd.daemon.changes.routes import ConfigurationRoutes
from farmd.daemon.membership.join import ClusterAdmission
from farmd.model.network.rules import Address
from farmd.model.runtime.callers import AccessRole, Caller

KEY = KeyRing.new().render()
FARM_TOML = """\
[farm]
name = "web"
[[vip]]
address = "192.0.2.100"
"""


def members(count: int) -> str:
    return "".join(
        f'[[member]]\nname = "node{n}"\nnumber = {n}\naddresses = ["192.0.2.{n + 11}"]\n' for n in range(count)
    )


class Cluster:
    """Servers that call each other's keepers; `away` can neither ask nor answer."""

    def __init__(self, home: Path, count: int = 3) -> None:
        self.away: set[str] = set()
        self.impossible: set[Address] = set()
        """VIPs that no server can have."""
        self.nowhere: set[Address] = set()
        """Addresses that no server has."""
        self.missed = asyncio.Event()
        self.loss = random.Random(0)
        self.lost_share = 0.0
        self.events: list[tuple[str, str]] = []
        self.keepers = {f"node{n}": self._coordinator(home / f"node{n}", count) for n in range(count)}

    def _coordinator(self, home: Path, count: int) -> ChangeCoordinator:
        home.mkdir()
        farm_toml = home / "farm.toml"
        farm_toml.write_text(f'{FARM_TOML}{members(count)}[node]\nname = "{home.name}"\n')
        (home / "farm.key").write_text(KEY)

        async def ask(member: Member, path: str, body: Mapping[str, Any]) -> Mapping[str, Any]:
            if member.addresses[0] in self.nowhere:
                raise PeerError(member.name, "nobody answers there", "Wait")
            return await self.deliver(home.name, member.name, path, body)

        def tell(kind: str, text: str, data: Mapping[str, Any] | None = None) -> None:
            self.events.append((kind, text))

        def examine(config: FarmConfig, is_agreed: bool) -> list[FarmError]:
            lacks = [f"VIP {vip}" for vip in config.vips if vip in self.impossible and not is_agreed]
            if config.me.addresses[0] != ip_address(f"192.0.2.{config.me.id + 11}"):
                lacks.append(f"address {config.me.addresses[0]}")
            rules = (
                ()
                if is_agreed
                else [one.as_error() for one in two_databases(replace(config, state_dir=home / "state"))]
            )
            return [*rules, *(KernelError(what, "no interface has it", "Correct farm.toml") for what in lacks)]

        return ChangeCoordinator(farm_toml, home / "state", tell, lambda: None, ask, examine)

    async def deliver(self, source: str, target: str, path: str, body: Mapping[str, Any]) -> Mapping[str, Any]:
        """As the API does it; the question or the answer may get lost."""
        await asyncio.sleep(self.loss.random() / 1000)
        if target in self.away:
            self.missed.set()
        if {source, target} & self.away or self.loss.random() < self.lost_share:
            raise PeerError(target, "it is away", "Wait")
        keeper, answer = self.keepers[target], {}
        if path == NEWEST:
            newest = keeper.newest()
            answer = {"revision": newest.pack() if newest.rank > RevisionRank(*body["place"]) else ""}
        elif path == LOCK:
            new, mirrors = Revision.unpack(body["revision"]), body.get("new_mirrors", "").split()
            await keeper.lock(new, RevisionRank(*body["based_on"]), ends=body["ends"], mirrors=mirrors)
        elif path == TAKE:
            await keeper.take(Revision.unpack(body["revision"]), needs_lock=True, begins=body.get("first", ""))
        if self.loss.random() < self.lost_share:
            raise PeerError(target, "it is away", "Wait")
        return answer

    def files(self, node: str) -> ClusterFiles:
        return self.keepers[node].read_from_disk()[1]

    async def change(self, node: str, files: ClusterFiles, by: str, why: str, **how: Any) -> tuple[Revision, list[str]]:
        made = await self.keepers[node].change(lambda _: (files, why), by, **how)
        return made.new, list(made.later)

    def with_vip(self, node: str, address: str) -> ClusterFiles:
        files = self.files(node)
        return ClusterFiles(f'{files.farm_toml}[[vip]]\naddress = "{address}"\n', files.keys, files.modules)

    async def add_vip(self, node: str, address: str, why: str = "a test", **how: Any) -> tuple[Revision, list[str]]:
        return await self.change(node, self.with_vip(node, address), "ops", why, **how)

    async def catch_up(self) -> None:
        """Every server asks the others once, as after a start."""
        for keeper in self.keepers.values():
            config = keeper.read_from_disk()[0]
            await keeper.catch_up([one for one in config.members if one != config.me])


def api_of(keeper: ChangeCoordinator) -> ConfigurationRoutes:
    return ConfigurationRoutes(keeper, keeper.read_from_disk()[0], is_in_force=True)


async def agreed_change(api: ConfigurationRoutes, **body: Any) -> Any:
    """Plan the change `body`, and run it as a step of planned work, whose own plan has the consent."""
    api._coordinator.running_operations = lambda: ["7"]
    request = Mock(headers={"farmd-operation": "7"}, **{"state.caller": Caller("ops", AccessRole.ADMIN)})
    return await (await api._change(request, ChangeBody(**body))).run()


class Newcomer:
    """A server that wants to join by node0 of a cluster, and that all reach."""

    def __init__(self, cluster: Cluster, home: Path, patch: pytest.MonkeyPatch) -> None:
        patch.setattr("farmd.control.joining.echo.check", lambda *_: None)
        patch.setattr("farmd.control.joining.network.is_behind_router", lambda _: False)
        patch.setattr("farmd.control.joining.frames.fitting", lambda config, **_: config.delivery)
        self.keeper = cluster.keepers["node0"]
        for name in ("ca.pem", "ca.key"):
            self.keeper.farm_toml.with_name(name).write_text(name)
        config = replace(self.keeper.read_from_disk()[0], engine_socket=home / "engine.sock")
        self.admission: Any = ClusterAdmission(self.keeper, config, lambda *_: None)

    async def join(self, **how: Any) -> None:
        invited = await (await self.admission._invite(**how)).run()
        new = {"name": "new", "address": "192.0.2.40", "version": __version__}
        await self.admission._join(secret=JoinToken.parse(invited["token"]).secret.hex(), **new)


def fill_disk(monkeypatch: pytest.MonkeyPatch, keeper: ChangeCoordinator) -> None:
    def add(_: Revision) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(keeper.archive, "add", add)
