# SPDX-License-Identifier: Apache-2.0
"""Lets servers into the cluster: gives out invitations, and adds an invited server by making a new revision."""

from __future__ import annotations

import asyncio
import hashlib
import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_address
from typing import Any, NamedTuple

from farmd import __version__
from farmd.base.clock import boot_ns
from farmd.base.errors import Refused, writing
from farmd.base.files.state_file import StateFile
from farmd.base.findings.catalogue.api import NO_AUTHORITY_KEY, NO_SUCH_MEMBER
from farmd.base.findings.catalogue.founding import NEW_SERVER_BEHIND_ROUTER
from farmd.base.findings.catalogue.member_commands import ALREADY_A_MEMBER, CLUSTER_FULL, TOKEN_INVALID, VERSION_DIFFERS
from farmd.base.findings.catalogue.operations import NODE_NOT_LOST
from farmd.base.net.codec import to_json
from farmd.config.farm import reader
from farmd.config.farm.values import Delivery, FarmConfig, Member
from farmd.control.joining import echo, farm_text, frames, network
from farmd.control.joining.caller import PORT
from farmd.control.joining.farm_text import NewMember
from farmd.control.joining.token import VALID_S, JoinToken
from farmd.control.revisions.files import AUTHORITY, AUTHORITY_KEY, ClusterFiles
from farmd.control.revisions.revision import Revision
from farmd.daemon.changes.coordinator import ChangeCoordinator
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, EmitEvent
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.answers import Operation
from farmd.model.cluster.nodes import MAX_NODES, Role
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.model.runtime.callers import AccessRole

_REACH = "/v1/join/reach"


class Invitation(NamedTuple):
    """What the server that shows a token may do."""

    until_ns: int
    """CLOCK_BOOTTIME."""
    replaced: str = ""
    """The member whose place the new server takes."""
    alone: bool = False
    """The new server may join without a majority of the voters, because the missing voters are lost for good."""


@dataclass(frozen=True, slots=True)
class ReachBody:
    """The address of a server that wants to join."""

    address: str


class ClusterAdmission(Controller):
    """Invites new servers and lets them in."""

    def __init__(self, coordinator: ChangeCoordinator, config: FarmConfig, emit: EmitEvent) -> None:
        super().__init__(emit)
        self.name = "admission"
        self.routes = (
            ChangeRoute("/v1/invitations", "Invitation", self._invite),
            ApiRoute("/v1/join", "MeetingPoint", self._meet, least=AccessRole.NOBODY),
            ApiRoute("/v1/join", "Admission", self._join, "POST", AccessRole.NOBODY, is_command=False),
            ApiRoute("/v1/join/members", "MemberAddresses", self._members, "POST", AccessRole.NOBODY, is_command=False),
            ApiRoute(_REACH, "Operation", self._reach, "POST", is_command=False),
        )
        self._coordinator = coordinator
        self._path = coordinator.farm_toml
        self._own, self._port = str(config.me.addresses[0]), config.port
        self._delivery = config.delivery
        self._invitations = StateFile[Mapping[str, Invitation]](config.run_dir / "invitations", {}, _decode_invitations)
        self._one_at_a_time = asyncio.Lock()

    async def _invite(self, *, replaced: str = "", alone: bool = False) -> Prepared:
        """Create a token with which one server may join. `Invitation` explains the fields."""
        config, files = await asyncio.to_thread(self._coordinator.newest_config), self._coordinator.newest().files
        if AUTHORITY_KEY not in files.keys:
            raise NO_AUTHORITY_KEY.error(file=self._path.with_name(AUTHORITY_KEY))
        risks = []
        if replaced:
            if (member := config.member(replaced)) is None:
                raise NO_SUCH_MEMBER.error(name=replaced)
            if member.id in await self._coordinator.heard():
                raise NODE_NOT_LOST.error(node=replaced, state="running")
            risks.append(Risk("node-replaced", f"The server that joins takes the place of {replaced} for good"))
        if alone:
            risks.append(Risk("joins-alone", "The server joins even if most nodes cannot be reached", Needs.NOTHING))
        step = PlanStep("invite", f"Whoever has the token may join one server, within {VALID_S // 60} minutes")

        async def issue_token() -> Mapping[str, Any]:
            token = JoinToken.new(files.keys[AUTHORITY])
            invitation = Invitation(boot_ns() + VALID_S * 10**9, replaced, alone)
            self._write_invitations({**self._read_invitations(), _hash(token.secret): invitation})
            self._emit("cluster.invited", f"a server may join within {VALID_S // 60} minutes")
            return {"address": str(config.me.addresses[0]), "token": token.render(), "valid_s": VALID_S}

        return Prepared(ChangePlan("Invite a server", (step,), tuple(risks), basis=replaced), issue_token)

    async def _meet(self) -> Mapping[str, Any]:
        """Return the port on which this node will call a joining server, and the cluster's forwarding mode."""
        return {"port": self._port, "delivery": self._delivery.value}

    async def _members(self, *, secret: str) -> Mapping[str, Any]:
        """Return the addresses from which the nodes will call an invited server, so that it can open its firewall."""
        self._invitation_key(secret)
        config = await asyncio.to_thread(self._coordinator.newest_config)
        return {"addresses": [str(member.addresses[0]) for member in config.members]}

    async def _reach(self, body: ReachBody) -> Operation:
        """Test for another node whether this node reaches a joining server too. Raises Refused if it does not."""
        await self._check_reachable(body.address)
        return Operation(accepted=True, text=f"{body.address} answers")

    async def _check_reachable(self, address: str) -> None:
        """Test whether this node reaches the joining server at `address`. Raises Refused if it does not."""
        await asyncio.to_thread(echo.check, self._own, address, self._port, PORT, secrets.token_bytes(16))

    async def _check_reachable_from_all(self, others: Sequence[Member], address: str) -> None:
        """Have this node and `others` test that they reach the joining server at `address`. Raises Refused if not.

        A firewall may let only some nodes through. Nodes that do not answer are skipped.
        """
        await self._check_reachable(address)
        requests = [self._coordinator.ask(member, _REACH, to_json(ReachBody(address))) for member in others]
        for answer in await asyncio.gather(*requests, return_exceptions=True):
            if isinstance(answer, Refused):
                raise answer

    async def _join(
        self, *, secret: str, name: str, address: str, version: str, is_witness: bool = False
    ) -> Mapping[str, Any]:
        """Add a new server to the cluster. The server shows the `secret` of its token."""
        async with self._one_at_a_time:
            invitation = self._invitation_key(secret)
            if version != __version__:
                raise VERSION_DIFFERS.error(theirs=version, ours=__version__)
            config = await asyncio.to_thread(self._coordinator.newest_config)
            invited = self._read_invitations()[self._invitation_key(secret)]  # The token may have expired.
            replaced = config.member(invited.replaced)
            requested = NewMember(name, 0, address, is_witness)
            new = newcomer(config, requested, replaced)
            await self._check_reachable_from_all(
                [member for member in config.members if member not in (config.me, replaced)], new.address
            )
            delivery = config.delivery
            is_far = not new.is_witness and network.is_behind_router(ip_address(new.address))
            if is_far and delivery is not Delivery.EXTERNAL:
                raise NEW_SERVER_BEHIND_ROUTER.error(delivery=delivery, new=new.address, member=self._own)
            if not new.is_witness:
                delivery = await asyncio.to_thread(frames.fitting, config, may_change=len(config.nodes) == 1)

            def make(newest: Revision) -> tuple[ClusterFiles, str]:
                """Return the files of the revision `newest` with the new node added, and the change in words."""
                text = newest.files.farm_toml
                # Choose the number again: another server may have joined through another member and taken it.
                current = reader.parse(text, self._path, host_name=config.me.name)
                existing = current.member(new.name)
                if existing is None:
                    text = farm_text.with_member(text, newcomer(current, requested, None))
                elif ip_address(new.address) not in existing.addresses:
                    text = farm_text.with_address(text, new.name, new.address)
                if is_far:  # Each side of a partition would reach a router of its own, and serve.
                    text = farm_text.without_gateway(text)
                if delivery is not config.delivery:
                    text = farm_text.with_delivery(text, delivery)
                return replace(newest.files, farm_toml=text), f"{new.name} ({new.address}) joins"

            made = (await self._coordinator.change(make, config.me.name, alone=invited.alone, is_join=True)).new
            self._write_invitations(
                {
                    secret_hash: entry
                    for secret_hash, entry in self._read_invitations().items()
                    if secret_hash != invitation
                }
            )
        return {"farm": config.farm, "name": new.name, "revision": made.pack()}

    def _invitation_key(self, secret: str) -> str:
        """Return the hash under which the invitation with `secret` is stored. Raises NotPermitted if there is none."""
        try:
            secret_hash = _hash(bytes.fromhex(secret))
        except ValueError:
            secret_hash = ""
        if secret_hash not in self._read_invitations():
            raise TOKEN_INVALID.error()
        return secret_hash

    def _read_invitations(self) -> dict[str, Invitation]:
        """Return the unexpired invitations, by the hash of their secret. They survive a reload, but not a reboot."""
        stored = self._invitations.read()
        return {secret_hash: entry for secret_hash, entry in stored.items() if entry.until_ns > boot_ns()}

    def _write_invitations(self, known: Mapping[str, Invitation]) -> None:
        """Replace the stored invitations with `known`, which is keyed by the hash of each secret."""
        with writing(self._invitations.path, "See `df`"):
            self._invitations.save(known)


def newcomer(config: FarmConfig, asked: NewMember, replaced: Member | None) -> NewMember:
    """Return the entry for farm.toml of the server that `asked` to join the cluster `config`.

    It gets the lowest free id, or else the name, id and role of the node that it replaces, `replaced`. Raises Refused
    if its name or address is taken, or the cluster is full.

    A member may join again with its own name and address: its first join was cut short, or it was reinstalled. Its
    engine cannot be running, because the joining server answers on the engine's port.
    """
    name, address = asked.name, asked.address
    for member in config.members:
        if replaced is None and member.name == name and address in map(str, member.addresses):
            replaced = member
        if member != replaced and (member.name == name or address in map(str, member.addresses)):
            raise ALREADY_A_MEMBER.error(node=member.name, address=member.addresses[0])
    if replaced is not None:
        return NewMember(replaced.name, replaced.id, address, replaced.role is Role.WITNESS)
    taken = {member.id for member in config.members}
    if not (free := set(range(MAX_NODES)) - taken):
        raise CLUSTER_FULL.error(name=asked.name, most=MAX_NODES)
    return replace(asked, number=min(free))


def _hash(secret: bytes) -> str:
    """Return the SHA-256 of a token's `secret` in hex, under which its invitation is stored."""
    return hashlib.sha256(secret).hexdigest()


def _decode_invitations(text: str) -> dict[str, Invitation]:
    return {secret_hash: Invitation(*fields) for secret_hash, fields in json.loads(text).items()}
