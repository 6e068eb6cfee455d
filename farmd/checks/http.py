# SPDX-License-Identifier: Apache-2.0
"""Is a page there, with the right status and text, in time, and behind a certificate that lasts?"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from string import punctuation
from urllib.parse import quote, urldefrag, urljoin, urlsplit

from farmd.base.errors import reason
from farmd.base.net import tls
from farmd.base.net.http_client import HttpAnswer, HttpLine
from farmd.checks.probe import CheckFailed, CheckSymptom, ModuleProbe
from farmd.checks.tcp import connect, hang_up

_MOST_REDIRECTS = 5
_MOST_BYTES = 1 << 20
"""How much of a page is read. The text that the page must contain has to be in this part."""
_PROXY_PAGES = (b"request due to maintenance downtime or capacity", b"No server is available to handle this request")
"""From the built-in 503 pages of Apache and HAProxy. They send those for a dead backend, where nginx sends 502."""


class HttpCheck(ModuleProbe):
    """Asks for one page. Who signed a certificate does not matter: the question is whether clients are served."""

    def __init__(
        self,
        url: str,
        status: int | None = None,
        text: str | None = None,
        slow_s: float | None = None,
        lasts_s: float | None = None,
        reached: Callable[[str], str] = str,
        *,
        host: str = "",
    ) -> None:
        """Without `status`, 200 to 399 are good. `text`, `slow_s` and `lasts_s` are not checked if they are None.

        `lasts_s`: how long the certificate must still be valid. `reached`: see `CheckContext`.
        `host`: the site's name, for the Host header and SNI, if it is not that in `url`. Without `status`, redirects
        within that site are followed: many applications answer / before they have loaded their code.
        """
        parts = urlsplit(url)
        self._secure = parts.scheme == "https"
        self._host = reached(parts.hostname or "")
        self._port = parts.port or (443 if self._secure else 80)
        self._path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        self._server_name = host or self._host
        self._name = parts.netloc.rpartition("@")[2]
        if host:
            self._name = f"{host}:{parts.port}" if parts.port else host
        self._status = status
        self._follows = bool(host) and status is None
        self._text = None if text is None else text.encode()
        self._slow_s = slow_s
        self._lasts_s = lasts_s

    async def poll(self) -> str:
        """The status and how long the answer took."""
        began = time.monotonic()
        asked = [self._path]
        answer = await self._ask(self._path)
        # A circle is no failure: the site may want a cookie.
        while (target := self._redirect(asked[-1], answer)) and target not in asked and len(asked) <= _MOST_REDIRECTS:
            asked.append(target)
            answer = await self._ask(target)
        page = f"{self._name}{asked[-1]}"
        took_s = time.monotonic() - began
        status, body = answer.status, answer.body
        if (status != self._status) if self._status is not None else not 200 <= status < 400:
            raise CheckFailed(f"{page} answered {status}", _symptom(answer))
        if self._text is not None and self._text not in body:
            raise CheckFailed(f"{page} does not contain {self._text.decode()!r}", _symptom(answer))
        if self._slow_s is not None and took_s > self._slow_s:
            raise CheckFailed(f"{page} took {took_s * 1000:.0f} ms")
        return f"{status} in {took_s * 1000:.0f} ms"

    async def _ask(self, path: str) -> HttpAnswer:
        reader, writer = await self._connect()
        try:
            if self._lasts_s is not None:
                self._check_certificate(writer)
            headers = {"Host": self._name, "User-Agent": "farmd", "Connection": "close"}
            return await HttpLine((reader, writer), cut_at=_MOST_BYTES).exchange("GET", path, headers)
        except OSError as error:
            raise CheckFailed(f"{self._name} gave no answer to HTTP: {reason(error)}") from None
        finally:
            hang_up(writer)

    def _redirect(self, path: str, answer: HttpAnswer) -> str:
        """The path to follow, or "" unless the answer leads to the same scheme, name and port."""
        if not (self._follows and 300 <= answer.status < 400):
            return ""
        site = f"{'https' if self._secure else 'http'}://{self._name}"
        with suppress(ValueError):
            target = urldefrag(urljoin(site + path, quote(answer.location, safe=punctuation))).url
            if target.startswith(f"{site}/"):
                return target.removeprefix(site)
        return ""

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if not self._secure:
            return await connect(self._host, self._port)
        return await connect(self._host, self._port, ssl=tls.unchecked(), server_hostname=self._server_name)

    def _check_certificate(self, writer: asyncio.StreamWriter) -> None:
        from cryptography.x509 import load_der_x509_certificate  # Slow to import, and few checks need it.

        seen = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        end = load_der_x509_certificate(seen).not_valid_after_utc
        if end.timestamp() < time.time() + (self._lasts_s or 0):
            raise CheckFailed(f"the certificate of {self._name} ends on {end:%Y-%m-%d}")


def _symptom(answer: HttpAnswer) -> CheckSymptom:
    """What a bad answer says about the application, which may be behind a proxy."""
    if answer.status in (HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT):
        return CheckSymptom.UNKNOWN
    refuses = answer.status in (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.TOO_MANY_REQUESTS)
    if refuses and not any(words in answer.body for words in _PROXY_PAGES):
        return CheckSymptom.DELIBERATE
    return CheckSymptom.BAD_ANSWER
