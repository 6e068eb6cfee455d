# SPDX-License-Identifier: Apache-2.0
"""Signing in with a company's own accounts: OpenID Connect, code flow with PKCE.

The provider says who a person is. The person's account (`farmd.control.access.owners`) says what the person may do.
farmd fetches the ID token from the provider itself over TLS, which proves its origin, so its signature is not checked.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

from farmd.base.errors import reason
from farmd.base.findings.catalogue.other_systems import (
    EMAIL_NOT_VERIFIED,
    ID_TOKEN_OF_OTHER_LOGIN,
    ID_TOKEN_UNREADABLE,
    NAME_CLAIM_MISSING,
    PROVIDER_OF_OTHER_ISSUER,
    PROVIDER_REFUSES,
    PROVIDER_UNREACHABLE,
    USERINFO_OF_ANOTHER,
)
from farmd.base.net import tls
from farmd.base.net.http_client import exchange
from farmd.config.positions import ValidationError
from farmd.config.toml_text import config_error, read_text, tables

FILE = "openid.toml"
_WITHIN_S = 10.0
_CLOCK_S = 120
"""The provider's clock may differ by so much."""


@dataclass(frozen=True, slots=True)
class OpenIdProvider:
    """The identity provider, and farmd's credentials there. `claim` names the claim that holds the account's name."""

    issuer: str
    client: str
    secret: str = field(repr=False)
    claim: str = "preferred_username"
    title: str = "your company's account"


@dataclass(frozen=True, slots=True)
class Person:
    """Somebody whom the provider has recognised. `subject` never changes; `name` may."""

    issuer: str
    client: str
    subject: str
    name: str


def read_provider(folder: Path) -> OpenIdProvider | None:
    """Read the OpenID provider's settings from openid.toml in `folder`; None without that file. Raises ConfigError.

    Anybody may see the error, so it shows no value of the file.
    """
    file = folder / FILE
    if not file.exists():
        return None
    text = read_text(file)
    values = tables(text, file)
    known_keys = [setting.name for setting in fields(OpenIdProvider)]
    problems = [
        ValidationError(
            (name,), f'"{name}" is an unknown setting, or is not a string', f"It has {', '.join(known_keys)}."
        )
        for name, value in values.items()
        if name not in known_keys or not isinstance(value, str)
    ]
    if not problems and not (
        {"issuer", "client", "secret"} <= values.keys() and values["issuer"].startswith("https://")
    ):
        problems = [ValidationError((), "it must set issuer (https://...), client and secret", "Write them there.")]
    if problems:
        raise config_error(problems, text, file)
    return OpenIdProvider(**values)


def challenge(verifier: str) -> str:
    """Return the PKCE challenge (S256) for the browser's secret `verifier`. It also serves as `state` and `nonce`."""
    return base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest()).decode().rstrip("=")


async def sign_in_url(provider: OpenIdProvider, verifier: str, redirect: str) -> str:
    """Return the provider's URL to which the browser is sent to sign in.

    `verifier` is the browser's PKCE secret, and `redirect` the URL to which the provider sends the browser back.
    Fetches the provider's discovery document, and raises PeerError if that fails.
    """
    mark = challenge(verifier)
    query = {"response_type": "code", "scope": "openid profile email", "client_id": provider.client}
    query |= {"redirect_uri": redirect, "state": mark, "nonce": mark}
    query |= {"code_challenge": mark, "code_challenge_method": "S256"}
    endpoint = await _endpoint_url(provider, "authorization_endpoint")
    return f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(query)}"


async def person(provider: OpenIdProvider, code: str, verifier: str, redirect: str) -> Person:
    """Exchange the authorization `code` at the provider, and return the person who signed in.

    `verifier` (the PKCE secret) and `redirect` must be those that `sign_in_url` got. Raises NotPermitted if the ID
    token or the person's name is not acceptable, and PeerError if the provider fails.
    """
    form = {"grant_type": "authorization_code", "code": code, "redirect_uri": redirect, "code_verifier": verifier}
    credentials = f"{quote(provider.client, safe='')}:{quote(provider.secret, safe='')}"
    headers = {
        "Authorization": f"Basic {base64.b64encode(credentials.encode()).decode()}",
        "Content-Type": "application/x-www-form-urlencoded",
    }
    answer = await _request_json(
        "POST", await _endpoint_url(provider, "token_endpoint"), headers, urlencode(form).encode()
    )
    claims = claims_in(provider, str(answer.get("id_token", "")), challenge(verifier), time.time())
    subject = claims["sub"]
    if not _has_name(provider, claims):
        claims = await _user_info(provider, str(answer.get("access_token", "")), subject) or claims
    return Person(provider.issuer, provider.client, subject, name_in(provider, claims))


def claims_in(provider: OpenIdProvider, token: str, nonce: str, now_s: float) -> Mapping[str, Any]:
    """Return the claims of the ID `token`, after checking its issuer, audience, `nonce` and expiry.

    Raises NotPermitted if one of them is wrong. The signature is not checked.
    """
    try:
        part = token.split(".")[1]
        claims: dict[str, Any] = json.loads(base64.urlsafe_b64decode(part + "=" * (-len(part) % 4)))
        audience = claims["aud"] if isinstance(claims["aud"], list) else [claims["aud"]]
        # Among several audiences, `azp` names the one that the token was issued to (Core, 3.1.3.7).
        issued_to = claims.get("azp", audience[0] if len(audience) == 1 else None)
        is_ours = claims["iss"] == provider.issuer and provider.client in audience and issued_to == provider.client
        is_ours = is_ours and claims["nonce"] == nonce and now_s < float(claims["exp"]) + _CLOCK_S
        if not (isinstance(claims["sub"], str) and claims["sub"]):
            raise ValueError("no subject")
    except (ValueError, LookupError, TypeError) as error:
        raise ID_TOKEN_UNREADABLE.error(cause=repr(error), file=FILE) from error
    if not is_ours:
        raise ID_TOKEN_OF_OTHER_LOGIN.error()
    return claims


def name_in(provider: OpenIdProvider, claims: Mapping[str, Any]) -> str:
    """Return the account name in `claims`, in lower case. NotPermitted if it is missing or an unverified email."""
    if claims.get(provider.claim) in (None, ""):
        raise NAME_CLAIM_MISSING.error(claim=provider.claim, file=FILE)
    name = str(claims[provider.claim]).lower()
    if not _has_name(provider, claims):
        raise EMAIL_NOT_VERIFIED.error(name=name, file=FILE)
    return name


def _has_name(provider: OpenIdProvider, claims: Mapping[str, Any]) -> bool:
    """Return whether `claims` has a usable account name. An email address must be verified."""
    is_verified = claims.get("email_verified", claims.get("xms_edov")) is True  # Entra ID has only the second.
    return claims.get(provider.claim) not in (None, "") and (provider.claim != "email" or is_verified)


async def _user_info(provider: OpenIdProvider, access_token: str, subject: str) -> Mapping[str, Any]:
    """Fetch the claims of `subject` from the provider's UserInfo endpoint; empty if it has none.

    The code flow puts names and addresses there (OpenID Connect Core, 5.4).
    """
    if not access_token or "userinfo_endpoint" not in await _fetch_discovery(provider):
        return {}
    headers = {"Authorization": f"Bearer {access_token}", "Accept": "application/json"}
    claims = await _request_json("GET", await _endpoint_url(provider, "userinfo_endpoint"), headers)
    if claims.get("sub") != subject:  # Core, 5.3.2.
        raise USERINFO_OF_ANOTHER.error()
    return claims


async def _fetch_discovery(provider: OpenIdProvider) -> Mapping[str, Any]:
    return await _request_json("GET", f"{provider.issuer.rstrip('/')}/.well-known/openid-configuration", {})


async def _endpoint_url(provider: OpenIdProvider, name: str) -> str:
    """Return the HTTPS URL of the endpoint `name` from the provider's discovery document.

    Raises an error if the document names another issuer, or has no such URL.
    """
    discovery = await _fetch_discovery(provider)
    url = str(discovery.get(name, ""))
    if discovery.get("issuer") != provider.issuer or not url.startswith("https://"):
        raise PROVIDER_OF_OTHER_ISSUER.error(issuer=provider.issuer, file=FILE)
    return url


async def _request_json(method: str, url: str, headers: Mapping[str, str], body: bytes = b"") -> Mapping[str, Any]:
    """Make an HTTPS request to the provider, and return its JSON object. Raises an error unless it answers 200."""
    parts = urlsplit(url)
    host, target = parts.hostname or "", (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    try:
        async with asyncio.timeout(_WITHIN_S):
            connection = await asyncio.open_connection(host, parts.port or 443, ssl=tls.public())
            answer = await exchange(connection, method, target, {"Host": parts.netloc, **headers}, body)
        document = json.loads(answer.body)
    except (OSError, ValueError) as error:  # TimeoutError is an OSError.
        raise PROVIDER_UNREACHABLE.error(host=host, cause=reason(error, "no answer")) from error
    if answer.status != 200 or not isinstance(document, dict):
        explanation = document.get("error_description") or document.get("error") if isinstance(document, dict) else ""
        raise PROVIDER_REFUSES.error(host=host, status=answer.status, said=str(explanation or ""), file=FILE)
    return document
