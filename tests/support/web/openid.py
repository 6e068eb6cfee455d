# SPDX-License-Identifier: Apache-2.0
"""A small OpenID provider that speaks TLS."""

from __future__ import annotations

import base64
import contextlib
import json
import socket
import ssl
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, parse_qsl, urlsplit

import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.routing import Route

from farmd.base.net.httpd import HttpServer
from farmd.control.access import openid
from farmd.control.joining import certificates
from tests.unit.interfaces.console.browsing import Site

SECRET = "known to both"


class Provider:
    """Knows whoever comes as `name`."""

    def __init__(self, port: int) -> None:
        self.issuer = f"https://127.0.0.1:{port}/staff"
        self.name, self.subject, self.subject_at_user_info = "Control", "1", ""
        """With `subject_at_user_info` the name is only there."""
        self.begun: dict[str, str] = {}
        routes = [
            Route("/staff/.well-known/openid-configuration", self._describe),
            Route("/staff/authorization", self._authorize),
            Route("/staff/token", self._token, methods=["POST"]),
            Route("/staff/userinfo", self._user_info),
        ]
        self.app = Starlette(routes=routes)

    async def _describe(self, _: Request) -> Response:
        places = {f"{name}_endpoint": f"{self.issuer}/{name}" for name in ("authorization", "token", "userinfo")}
        return JSONResponse({"issuer": self.issuer, **places})

    async def _authorize(self, request: Request) -> Response:
        self.begun = dict(request.query_params)
        back = f"{self.begun['redirect_uri']}?state={self.begun['state']}&amp;code=right"
        return HTMLResponse(f'<a href="{back}">Go on as {self.name}</a>')

    async def _token(self, request: Request) -> Response:
        form = dict(parse_qsl((await request.body()).decode()))
        known = base64.b64encode(f"farmd:{SECRET.replace(' ', '%20')}".encode()).decode()
        is_ours = request.headers["authorization"] == f"Basic {known}" and form["code"] == "right"
        if not is_ours or openid.challenge(form["code_verifier"]) != self.begun["code_challenge"]:
            return JSONResponse({"error": "invalid_grant"}, 400)
        claims = {"iss": self.issuer, "aud": "farmd", "exp": time.time() + 60, "nonce": self.begun["nonce"]}
        claims |= {"sub": self.subject} | ({} if self.subject_at_user_info else {"preferred_username": self.name})
        return JSONResponse({"id_token": token(claims), "access_token": "opens UserInfo"})

    async def _user_info(self, request: Request) -> Response:
        assert request.headers["authorization"] == "Bearer opens UserInfo"
        return JSONResponse({"sub": self.subject_at_user_info, "preferred_username": self.name})

    async def sign_in(self, site: Site) -> tuple[int, str]:
        """The status, and the page that follows."""
        _, away = await site.browse("GET", "/openid")
        self.begun = {name: values[0] for name, values in parse_qs(urlsplit(away).query).items()}
        status, page = await site.browse("GET", f"/openid?state={self.begun['state']}&code=right")
        return status, (await site.browse("GET", "/"))[1] if status == 303 else page


def token(claims: dict[str, Any]) -> str:
    return f"x.{base64.urlsafe_b64encode(json.dumps(claims).encode()).decode().rstrip('=')}.x"


@contextlib.asynccontextmanager
async def provider(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Provider]:
    """One whose certificate this process believes, and which farmd has in its file."""
    authority, authority_key = certificates.make_authority("company")
    certificate, key = certificates.make_server(authority, authority_key, "company", "127.0.0.1")
    for name, text in (("ca.pem", authority), ("web.pem", certificate), ("web.key", key)):
        (folder / name).write_text(text)
    monkeypatch.setenv("SSL_CERT_FILE", str(folder / "ca.pem"))
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(folder / "web.pem", folder / "web.key")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        made = Provider(listener.getsockname()[1])
        (folder / openid.FILE).write_text(f'issuer = "{made.issuer}"\nclient = "farmd"\nsecret = "{SECRET}"\n')
        server = HttpServer(made.app, listener, tls=tls)
        await server.start()
        try:
            yield made
        finally:
            await server.stop(0.1)
