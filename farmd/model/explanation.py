# SPDX-License-Identifier: Apache-2.0
"""The answer to `farmctl debug explain`: which node serves a client, and why. See `farmd.model.answers`."""

from __future__ import annotations

from typing import NotRequired, TypedDict

from farmd.model.refusals import BlockData, ClientLimitsData


class PlanesData(TypedDict):
    """In which bitmaps of the answering node the bucket is."""

    own: bool
    held: bool
    fresh: bool


class ProofData(TypedDict):
    """What the loaded program of `node` said to a made-up frame, and whether that is what the view says."""

    node: str
    verdict: str
    reason: str | None
    sent_to: str | None
    """The node that the frame goes on to (delivery `directed`)."""
    agrees: bool


class Explanation(TypedDict):
    """kind Explanation: which node serves a client, and why. `packet` is a `PacketKind`."""

    client: str
    port: int | None
    vip: str | None
    vport: int | None
    protocol: str | None
    rule: str | None
    ports: NotRequired[str | None]
    """All ports of the rule, as farm.toml says them."""
    packet: NotRequired[str]
    affinity: str
    key: str
    hash: str
    bucket: int
    group: str
    owner: str | None
    why: str
    block: NotRequired[BlockData | None]
    """The narrowest block for which the client is refused."""
    holds: NotRequired[list[BlockData]]
    """All blocks and allowances that concern the client."""
    limits: NotRequired[ClientLimitsData | None]
    planes: PlanesData
    proof: ProofData | None
