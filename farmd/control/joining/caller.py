# SPDX-License-Identifier: Apache-2.0
"""Calls another server's `farm-web`: over TLS, believing only the cluster's own authority."""

from __future__ import annotations

import ssl
import time
from collections.abc import Mapping, Sequence
from email.utils import formatdate, parsedate_to_datetime
from ipaddress import ip_address
from typing import Any, NamedTuple

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.founding import (
    API_PORT_SILENT,
    CLOCKS_DIFFER,
    JOIN_TIMED_OUT,
    ONLY_HEARTBEATS,
    OTHER_AUTHORITY,
    PEER_CERTIFICATE_REJECTED,
)
from farmd.base.net import tls
from farmd.base.net.blocking_http import HttpEndpoint
from farmd.base.places import DEFAULT_SOCKET
from farmd.client import Client
from farmd.config.farm.values import API_PORT
from farmd.control.joining.token import JoinToken, fingerprint
from farmd.model.network.rules import Address

PORT = API_PORT
"""TCP port of `farm-web`."""
_MOST_BYTES = 1 << 16
_ADMIT_S = 60.0
_AUTHORITY_S = 10.0
_CLOCKS_S = 60.0
"""How much servers' clocks may differ: certificates and the order of changes depend on them."""


class MeetingPoint(NamedTuple):
    """The facts that a new server needs before it joins: the cluster's heartbeat port, delivery and
    member addresses.
    """

    port: int
    """The UDP port on which the cluster's servers hear each other."""
    delivery: str
    members: tuple[Address, ...]


class RemoteServer(Client):
    """The server at `address`. Calls raise what `Client`'s do, and PeerError if it is not of our cluster."""

    def __init__(self, address: str, authority_pem: str) -> None:
        super().__init__(DEFAULT_SOCKET, _ADMIT_S)  # It does not use the socket.
        self._address = address
        self._tls = tls.signed_by(authority_pem)

    def post(self, path: str, kind: str, body: dict[str, Any]) -> dict[str, Any]:
        """POST `body` to `path` on the remote server, and return the data of its answer, which must be of `kind`."""
        answer: dict[str, Any] = self._call("POST", path, kind, body).data
        return answer

    def meet(self, secret: str) -> MeetingPoint:
        """Ask the cluster for its heartbeat port, delivery and member addresses. `secret` is that of the join token."""
        point = self._call("GET", "/v1/join", "MeetingPoint").data
        members = self.post("/v1/join/members", "MemberAddresses", {"secret": secret})["addresses"]
        return MeetingPoint(int(point["port"]), point["delivery"], tuple(map(ip_address, members)))

    def _exchange(
        self, method: str, target: str, headers: Mapping[str, str], payload: bytes, within_s: float
    ) -> tuple[int, bytes]:
        answer, body = HttpEndpoint(self._address, PORT, within_s, self._tls).request(method, target, headers, payload)
        return answer.status, body

    def _timeout_error(self, method: str) -> FarmError:
        return JOIN_TIMED_OUT.error(address=self._address, within_s=self.timeout_s)

    def _unreachable_error(self, error: OSError) -> FarmError:
        return unreachable(self._address, error)


def authority_of(address: str, token: JoinToken) -> str:
    """Fetch the certificate of the cluster's authority from `address`, check it against `token`, and return it as PEM.

    Raises PeerError if nothing answers there. Raises Refused if the certificate is of another cluster or of a man in
    the middle, or if the two servers' clocks differ.
    """
    # Nothing is believed yet: the token's fingerprint decides.
    pem, date = ask_authority(address, _AUTHORITY_S)
    if fingerprint(pem) != token.authority:
        raise OTHER_AUTHORITY.error(address=address)
    _compare_clocks(address, date)
    return pem


def ask_authority(address: str, within_s: float) -> tuple[str, str | None]:
    """Fetch the authority's certificate from `address` without verifying it. Return it and the host's `Date` header.

    Raises PeerError if nobody answers.
    """
    server = HttpEndpoint(address, PORT, within_s, tls.unchecked())
    try:
        answer, body = server.request("GET", "/v1/authority", {}, most_bytes=_MOST_BYTES)
    except OSError as error:
        raise unreachable(address, error) from error
    return body.decode(errors="replace"), answer.getheader("Date")


def _compare_clocks(address: str, date: str | None) -> None:
    """Raise Refused if the HTTP `date` of `address` is over a minute off this server's clock.

    This server would otherwise reject the cluster's certificates without a clear reason.
    """
    if date is not None and abs(time.time() - parsedate_to_datetime(date).timestamp()) > _CLOCKS_S:
        raise CLOCKS_DIFFER.error(here=formatdate(usegmt=True), address=address, there=date)


def unreachable(address: str, error: OSError) -> FarmError:
    """Return the FarmError for a failed call to farm-web at `address`: a rejected certificate, or a silent port."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return PEER_CERTIFICATE_REJECTED.error(address=address, port=PORT, cause=error.verify_message)
    return API_PORT_SILENT.error(address=address, port=PORT, cause=reason(error))


def only_heard(subject: str, names: Sequence[str]) -> FarmError:
    """Return the error about `subject` that the nodes `names` send heartbeats, but do not answer on the API port."""
    return ONLY_HEARTBEATS.error(subject=subject, nodes=names, port=PORT)
