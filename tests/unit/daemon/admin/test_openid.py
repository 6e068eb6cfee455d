# SPDX-License-Identifier: Apache-2.0
"""Signing in with a company's account: the console, farmd's real API, and a provider that speaks TLS."""

from __future__ import annotations

import asyncio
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
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from farmd.access import openid
from farmd.base.errors import ConfigError, NotPermitted
from farmd.base.net.httpd import HttpServer
from farmd.joining import certificates
from tests.unit.console.test_site import Site

SECRET = "known to both"


class Provider:
    """Knows whoever comes as `name`."""

    def __init__(self, port: int) -> None:
        self.issuer = f"https://127.0.0.1:{port}/staff"
        self.name = "Control"
        self.begun: dict[str, str] = {}
        routes = [
            Route("/staff/.well-known/openid-configuration", self._describe),
            Route("/staff/token", self._token, methods=["POST"]),
        ]
        self.app = Starlette(routes=routes)

    async def _describe(self, _: Request) -> Response:
        places = {
            name: f"{self.issuer}/{name.partition('_')[0]}" for name in ("authorization_endpoint", "token_endpoint")
        }
        return JSONResponse({"issuer": self.issuer, **places})

    async def _token(self, request: Request) -> Response:
        form = dict(parse_qsl((await request.body()).decode()))
        known = base64.b64encode(f"farmd:{SECRET.replace(' ', '%20')}".encode()).decode()
        is_ours = request.headers["authorization"] == f"Basic {known}" and form["code"] == "right"
        if not is_ours or openid.challenge(form["code_verifier"]) != self.begun["code_challenge"]:
            return JSONResponse({"error": "invalid_grant"}, 400)
        claims = {"iss": self.issuer, "aud": "farmd", "exp": time.time() + 60, "nonce": self.begun["nonce"]}
        return JSONResponse({"id_token": token(claims | {"preferred_username": self.name})})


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


def test_who_is_in_the_list_signs_in_with_the_companys_account(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        async with provider(tmp_path, monkeypatch) as company:
            site = Site(tmp_path)
            assert "Sign in with your company" in (await site.browse("GET", "/login"))[1]
            status, away = await site.browse("GET", "/openid?to=/nodes/node2%3Fx=1")
            assert (status, away.partition("?")[0]) == (303, f"{company.issuer}/authorization")
            company.begun = {name: values[0] for name, values in parse_qs(urlsplit(away).query).items()}
            assert company.begun["redirect_uri"] == "https://node1:4807/openid"

            back = f"/openid?state={company.begun['state']}&code="
            assert (await site.browse("GET", back + "wrong"))[0] == 403
            await site.browse("GET", "/openid?to=/nodes/node2%3Fx=1")  # Each way there is good for one way back.
            assert (await site.browse("GET", back + "right"))[0] == 403

            _, away = await site.browse("GET", "/openid?to=/nodes/node2%3Fx=1")
            company.begun = {name: values[0] for name, values in parse_qs(urlsplit(away).query).items()}
            back = f"/openid?state={company.begun['state']}&code=right"
            assert await site.browse("GET", back) == (303, "/nodes/node2?x=1")
            assert "control may view, drain" in (await site.browse("GET", "/"))[1]

            company.name = "stranger"
            _, away = await site.browse("GET", "/openid")
            company.begun = {name: values[0] for name, values in parse_qs(urlsplit(away).query).items()}
            status, page = await site.browse("GET", f"/openid?state={company.begun['state']}&code=right")
            assert (status, "There is no account of that name" in page) == (403, True)

    asyncio.run(story())


def test_only_what_the_provider_says_to_us_now_counts(tmp_path: Path) -> None:
    company = openid.OpenIdProvider("https://id.example", "farmd", "x", claim="email")
    good = {"iss": company.issuer, "aud": ["farmd"], "exp": 100, "nonce": "n"}
    good |= {"email": "Ada@example.com", "email_verified": True}
    assert openid.name_in(company, token(good), "n", 50) == "ada@example.com"

    wrongs: list[dict[str, Any]] = [{"iss": "https://evil"}, {"aud": "other"}, {"aud": ["farmd", "other"]}]
    wrongs += [{"exp": -1000}, {"nonce": "m"}, {"email_verified": False}, {"email": None, "email_verified": None}]
    for wrong in wrongs:
        with pytest.raises(NotPermitted):
            openid.name_in(company, token(good | wrong), "n", 50)
    for text in ("", "a.b.c", "a.W10.c"):
        with pytest.raises(NotPermitted):
            openid.name_in(company, text, "n", 50)

    (tmp_path / openid.FILE).write_text('issuer = "http://plain"\nclient = "farmd"\nsecret = "x"\n')
    with pytest.raises(ConfigError, match="https://"):
        openid.read_provider(tmp_path)
    (tmp_path / openid.FILE).write_text('issuer = "https://id.example"\nclient = "farmd"\nsecret = 12345\n')
    with pytest.raises(ConfigError, match=r"openid.toml:3:.*secret") as wrong_type:
        openid.read_provider(tmp_path)
    assert "12345" not in str(wrong_type.value)
