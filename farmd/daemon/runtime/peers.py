# SPDX-License-Identifier: Apache-2.0
"""Asks other nodes of the cluster: for this daemon (`call`), and for callers of `/v1/nodes/NODE/...`."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from ipaddress import ip_address
from typing import Any
from urllib.parse import unquote

from starlette.requests import Request
from starlette.responses import Response

from farmd.base.errors import BadRequest, FarmError
from farmd.base.findings.catalogue.api import (
    BODY_TOO_LONG,
    NO_AUTHORITY,
    NO_SUCH_FIELD,
    NO_SUCH_NODE,
    PASSED_ON_TWICE,
    PEER_TIMED_OUT,
    PEER_TOO_OLD,
)
from farmd.base.findings.catalogue.configuration import KEY_FILE_MISSING, REKEY_UNFINISHED
from farmd.base.net import tls
from farmd.base.net.http_client import HttpAnswer, HttpLine, StreamPair, exchange
from farmd.base.net.httpd import read_bytes
from farmd.base.net.segments import use_small_segments
from farmd.client import Answer, read_answer
from farmd.cluster.engine.settings.key_file import read_key_file
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.values import FarmConfig, Member
from farmd.control.access import authenticator, passes
from farmd.control.joining.caller import PORT, unreachable
from farmd.control.revisions.files import AUTHORITY
from farmd.daemon.runtime.controller import Controller, ControllerStatus
from farmd.daemon.runtime.routes import ApiRoute
from farmd.model.cluster.nodes import NodeId
from farmd.model.network.rules import Address
from farmd.model.runtime.callers import AccessRole, Caller

ANSWER_S = 5.0
_MOST_S = 90.0
_COMMAND_S = 30.0
_MOST_BYTES = 1 << 20
"""Largest body of a request; farm-web has the same limit."""
_CONNECT_S = 1.5
"""Seconds to wait for a connection to each address of a node."""
_SERVER = Caller("farmd", AccessRole.ADMIN)
_KEPT, _KEPT_S = 4, 4.0
"""How many idle connections to a node are kept, and for how many seconds. farm-web closes them after 5 s."""


class ClusterNodes(Controller):
    """The client for the other nodes' APIs. Requests go to a node's farm-web with a *pass* that names the caller."""

    def __init__(self, config: FarmConfig, ring: KeyRing) -> None:
        super().__init__()
        self.name = "nodes"
        self.routes = tuple(
            ApiRoute("/v1/nodes/{node}/{path:path}", "", self._forward, method, AccessRole.MONITOR, is_command=False)
            for method in ("GET", "POST", "PUT", "DELETE")
        )
        self._config = config
        self._ring = ring
        self._idle: dict[str, list[tuple[HttpLine, float]]] = {}
        """Connections that can be used again, and since when, by node."""
        self.on_unanswered: Callable[[str], None] = lambda _: None
        """Called with the name of a node that could not be reached, or has not answered in time."""
        self.far_clocks_s: Mapping[str, float] = {}
        """The nodes that refuse requests for the difference of the clocks, and how far theirs are ahead."""

    @property
    def others(self) -> list[str]:
        """The names of all nodes except this one."""
        return [member.name for member in self._config.members if member != self._config.me]

    def may_administer(self, client: str) -> bool:
        """Return whether an administrator's commands are accepted from the address `client`.

        While the cluster gets new keys, only members may give such commands. A removed server still knows the old keys,
        and could fetch the new keys with them. The same limit holds if this server cannot read its key file.
        """
        with suppress(FarmError):
            if len(read_key_file(self._config.key_file).keys) == 1:
                return True
        with suppress(ValueError):  # `client` is not an IP address: the request may have named none.
            place = ip_address(client)
            place = getattr(place, "ipv4_mapped", None) or place
            return any(place in member.addresses for member in self._config.members)
        return False

    async def show(self) -> ControllerStatus:
        """Return this controller's status, which warns of an unfinished change of keys and of a missing key file."""
        findings = [REKEY_UNFINISHED()] if len(self._ring.keys) > 1 else []
        if not await asyncio.to_thread(os.path.exists, self._config.key_file):
            findings.append(KEY_FILE_MISSING(file=self._config.key_file, me=self._config.me.name))
        return ControllerStatus(findings=findings)

    async def call(
        self,
        node: str | Member,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        within_s: float = ANSWER_S,
        caller: Caller = _SERVER,
    ) -> Answer[Any]:
        """Send an API request for `path` to farmd on `node`, and return its answer.

        The default `caller` is this node, which may do everything.

        Raises what `farmd.client.Client` does, with the node's name; PeerError if it cannot be reached.
        """
        member = self._member(node) if isinstance(node, str) else node
        payload = b"" if body is None else json.dumps(body).encode()
        answer = await self._exchange(member, caller, method, path, payload, within_s)
        try:
            return read_answer(answer.status, answer.body, f"farmd on {member.name}")
        except BadRequest as error:
            if not NO_SUCH_FIELD.matches(error) or member == self._config.me:
                raise
            raise PEER_TOO_OLD.error(node=member.name, field=error.subject, me=self._config.me.name) from error

    async def post(self, node: str | Member, path: str, body: Mapping[str, Any], within_s: float = _COMMAND_S) -> Any:
        """POST `body` to `path` on `node`, and return the data of its answer.

        A `Member` may have joined since this farmd has read its configuration.
        """
        return (await self.call(node, "POST", path, body, within_s=within_s)).data

    async def call_all(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        within_s: float = ANSWER_S,
        only: Collection[NodeId] | None = None,
    ) -> dict[str, Answer[Any] | FarmError]:
        """Send one API request to all nodes at once, this one included, or `only` to some.

        Returns each node's answer or error, by name.
        """

        async def call_node(node: str) -> Answer[Any] | FarmError:
            """Return the answer of `node`, or its error."""
            try:
                return await self.call(node, method, path, body, within_s=within_s)
            except FarmError as error:
                return error

        names = [member.name for member in self._config.members if only is None or member.id in only]
        return dict(zip(names, await asyncio.gather(*map(call_node, names)), strict=True))

    async def probe_status(self, member: Member, within_s: float, *, has_small_segments: bool) -> HttpAnswer:
        """Request the status of `member` over a new connection, and return the raw answer. Raises FarmError.

        All other requests have small segments, so that nodes can be asked while they lose large frames.
        """
        method, path = "GET", "/v1/status"
        headers = self._headers(_SERVER, method, path, b"", within_s)
        async with self._limited(member, within_s):
            connection = await self._connect(member, has_small_segments=has_small_segments)
            return await exchange(connection, method, path, headers)

    async def _forward(self, request: Request) -> Response:
        """Pass a request on to the node that its path names, and return that node's answer unchanged."""
        if (body := await read_bytes(request, _MOST_BYTES)) is None:
            raise BODY_TOO_LONG.error(most_bytes=_MOST_BYTES)
        member = self._member(str(request.path_params["node"]))
        # Use the raw path, without `/v1/nodes/NODE`: a name in it may contain a slash, written as %2F.
        start, _, rest = request.scope["raw_path"].decode("ascii").removeprefix("/v1/nodes/").partition("/")
        if not start or unquote(rest).startswith("nodes/"):
            raise PASSED_ON_TWICE.error(path=request.url.path)
        query_string = request.scope["query_string"].decode("ascii")
        query = f"?{query_string}" if query_string else ""
        within_s = _parse_timeout(request.headers.get("farmd-within", ""))
        operation = request.headers.get("farmd-operation", "")
        answer = await self._exchange(
            member, request.state.caller, request.method, f"/v1/{rest}{query}", body, within_s, operation
        )
        return Response(answer.body, answer.status, media_type="application/json")

    async def _exchange(
        self, member: Member, caller: Caller, method: str, path: str, body: bytes, within_s: float, operation: str = ""
    ) -> HttpAnswer:
        """Send an API request to `member` with a signed token that names `caller`, and return the raw answer.

        `operation` is the ident of the planned operation that asks, whose lock must not refuse it there.
        Raises FarmError if `member` cannot be reached, or does not answer within `within_s`.
        """
        headers = self._headers(caller, method, path, body, within_s)
        headers |= {"Farmd-Operation": operation} if operation else {}
        async with self._limited(member, within_s):
            return await self._ask(member, method, path, headers, body)

    def _headers(self, caller: Caller, method: str, path: str, body: bytes, within_s: float) -> dict[str, str]:
        request_digest = passes.digest(method, path, body)
        signed_pass = passes.issue(self._ring, caller.on(self._config.me.name), time.time(), request_digest)
        return authenticator.header(signed_pass) | {"Content-Type": "application/json", "Farmd-Within": f"{within_s:g}"}

    @asynccontextmanager
    async def _limited(self, member: Member, within_s: float) -> AsyncIterator[None]:
        """Give a request to `member` the time `within_s`, and turn its timeout or OSError into a FarmError."""
        try:
            async with asyncio.timeout(within_s):
                yield
        except OSError as error:
            self.on_unanswered(member.name)
            if isinstance(error, TimeoutError):
                raise PEER_TIMED_OUT.error(node=member.name, within_s=within_s) from error
            raise unreachable(member.name, error) from error

    async def _ask(self, member: Member, method: str, path: str, headers: Mapping[str, str], body: bytes) -> HttpAnswer:
        """Send one HTTP request to `member`, and return its answer. Raises OSError.

        A GET reuses an idle connection, because consoles ask each second. A command always opens a new one.
        """
        idle = self._idle.setdefault(member.name, [])

        async def send_over(line: HttpLine) -> HttpAnswer:
            """Send the request over `line`, and keep the connection for reuse if there is room."""
            try:
                answer = await line.exchange(method, path, headers, body)
            except BaseException:  # Also when cancelled: the late answer would be read as that of the next request.
                line.close()
                raise
            if line.is_free() and len(idle) < _KEPT:
                idle.append((line, time.monotonic()))
            else:
                line.close()
            return answer

        while method == "GET" and idle:
            line, since_s = idle.pop()
            if time.monotonic() - since_s < _KEPT_S:
                with suppress(OSError):
                    return await send_over(line)
            line.close()
        return await send_over(HttpLine(await self._connect(member)))

    async def _connect(self, member: Member, *, has_small_segments: bool = True) -> StreamPair:
        """Open a TLS connection to farm-web at the first address of `member` that answers. Raises OSError.

        For this node itself, connects to the local API socket. A node's certificate always names its first address.
        """
        if member == self._config.me:
            return await asyncio.open_unix_connection(str(self._config.api_socket))
        failed: OSError = OSError("it has no address")
        # While keys change, the peer accepts commands only from members' addresses (`may_administer`): bind to ours.
        local_addresses = self._config.me.addresses if len(self._ring.keys) > 1 else ()
        for number, address in enumerate(member.addresses):
            source = local_addresses[number] if number < len(local_addresses) else None
            try:
                context = self._tls()
                async with asyncio.timeout(_CONNECT_S):
                    sock = await _connected(address, source, has_small_segments=has_small_segments)
                    return await asyncio.open_connection(
                        sock=sock, ssl=context, server_hostname=str(member.addresses[0])
                    )
            except OSError as error:  # includes TimeoutError
                failed = error
        raise failed if str(failed) else OSError(f"{member.addresses[0]} is silent")

    def _tls(self) -> ssl.SSLContext:
        """Return a TLS context that trusts only the cluster's certificate authority. Raises FarmError without one."""
        authority = self._config.path.parent / AUTHORITY
        try:
            return tls.signed_by(authority.read_text())
        except FileNotFoundError as error:
            raise NO_AUTHORITY.error(authority=authority) from error

    def _member(self, name: str) -> Member:
        """Return the node called `name`. Raises FarmError if there is none."""
        member = self._config.member(name)
        if member is None:
            names = ", ".join(other.name for other in self._config.members)
            raise NO_SUCH_NODE.error(name=name, names=names)
        return member


async def _connected(address: Address, source: Address | None, *, has_small_segments: bool) -> socket.socket:
    """Return a TCP connection to farm-web at `address`, from `source` if that is given. Raises OSError."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)  # asyncio sets TCP_NODELAY by the protocol.
    try:
        sock.setblocking(False)
        if has_small_segments:
            use_small_segments(sock)
        if source is not None:
            sock.bind((str(source), 0))
        await asyncio.get_running_loop().sock_connect(sock, (str(address), PORT))
    except BaseException:
        sock.close()
        raise
    return sock


def _parse_timeout(text: str) -> float:
    """Parse the header `Farmd-Within`: the seconds that the caller waits, clamped; `ANSWER_S` if it is no number."""
    try:
        return min(max(float(text), 0.1), _MOST_S)
    except ValueError:
        return ANSWER_S
