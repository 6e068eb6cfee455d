# SPDX-License-Identifier: Apache-2.0
"""Why the filter let a frame through or not, by name. Mirrors `enum farm_reason` of `ebpf/farm_abi.h`."""

from __future__ import annotations

from enum import StrEnum


class Verdict(StrEnum):
    """The filter's decision about a frame."""

    PASS = "pass"
    """On to this node's stack."""
    DROP = "drop"
    TX = "tx"
    """Out by the interface that it came in by: back as an answer, or on to the node that should have it."""
    ABORTED = "aborted"
    """The program failed; never seen unless it is broken."""


class Reason(StrEnum):
    """Why the filter gave a VIP's frame its verdict. Each has a counter. In the order of `enum farm_reason`, from 1."""

    ACCEPT_OWN = "accept-own"
    """A bucket of ours."""
    ACCEPT_FRESH_NEW = "accept-fresh-new"
    """A fresh bucket: a new connection, or traffic without connections."""
    ACCEPT_FRESH_SOCKET = "accept-fresh-socket"
    """A fresh bucket: the connection's socket, or the UDP session, is here."""
    ACCEPT_HELD_SOCKET = "accept-held-socket"
    """A bucket that moved away: the connection's socket, or the UDP session, is still here."""
    ACCEPT_COOKIE = "accept-cookie"
    """A bucket in transition: the ACK returns a SYN cookie of ours."""
    ACCEPT_CLAIM = "accept-claim"
    """Another host claims a VIP by ARP: an address conflict. farmd reports which host."""
    ARP_ANSWERED = "arp-answered"
    ND_ANSWERED = "nd-answered"
    SENT_TO_OWNER = "sent-to-owner"
    """Directed: a bucket of another node, to which the frame was sent on."""
    SENT_TO_PREVIOUS = "sent-to-previous"
    """Directed: sent on to the next node that had the bucket before and may have the connection."""
    ARP_NOT_OWNER = "arp-not-owner"
    """Asked for a VIP by a client whose bucket another node owns: that node answers."""
    ND_NOT_OWNER = "nd-not-owner"
    ARP_ANNOUNCED = "arp-announced"
    """Another node of the farm tells neighbours where a VIP is. Dropped."""
    DROP_LEASE_OVER = "drop-lease-over"
    DROP_NO_RULE = "drop-no-rule"
    DROP_NOT_OWNER = "drop-not-owner"
    DROP_HELD_NEW = "drop-held-new"
    """A bucket that moved away: a new connection, or traffic without connections, is its owner's."""
    DROP_HELD_UNKNOWN = "drop-held-unknown"
    """A bucket that moved away: no socket of this connection is here, and no such UDP session."""
    DROP_FRESH_UNKNOWN = "drop-fresh-unknown"
    """A fresh bucket: the connection or UDP session lives on the node that had the bucket before."""
    DROP_FRAGMENT_UNKNOWN = "drop-fragment-unknown"
    """A later fragment whose first fragment was not seen, so nobody knows its ports."""
    DROP_ICMP_UNKNOWN = "drop-icmp-unknown"
    """An ICMP error about a packet that the VIP did not send, or whose ports it does not carry."""
    DROP_HEADER_CHAIN = "drop-header-chain"
    """More VLAN tags or IPv6 extension headers than the filter follows, or the driver hides the headers from it."""
    DROP_MALFORMED = "drop-malformed"
    DROP_NO_INTERFACE = "drop-no-interface"
    """Came in on an interface that the filter's table does not name."""
    DROP_NO_ROOM = "drop-no-room"
    """The frame could not be made long enough for the answer."""
    DROP_HOP_LIMIT = "drop-hop-limit"
    """Directed: sent on too often already, so the nodes disagree; passes once they agree again."""
    DROP_MAC_UNKNOWN = "drop-mac-unknown"
    """Directed: the node that it belongs to has not told its MAC address yet."""
    DROP_NO_LISTENER = "drop-no-listener"
    """A new client in a bucket of ours, but nothing listens any more: another node takes the bucket and answers."""
    DROP_BLOCKED = "drop-blocked"
    """A client of ours that `farmctl block` names."""
    DROP_OVER_LIMIT = "drop-over-limit"
    """A new connection of a client that has too many, or opens them too fast."""


def verdict_of(reason: Reason) -> Verdict:
    """Return the verdict that the filter gives a frame for `reason`."""
    if reason.startswith("accept-"):
        return Verdict.PASS
    return Verdict.TX if reason.startswith("sent-") or reason.endswith("-answered") else Verdict.DROP


REASONS: tuple[Reason | None, ...] = (None, *Reason)
"""By number of `enum farm_reason`; number 0 ("not for a VIP") has no counter and no `Reason`."""
VERDICTS = {0: Verdict.ABORTED, 1: Verdict.DROP, 2: Verdict.PASS, 3: Verdict.TX}
"""By number of the kernel's `enum xdp_action`."""
