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
from farmd.base.privacy import with_private_query
from farmd.config.module.proxying import forwarded_headers
from farmd.config.module.values import PublicEntry
from farmd.modules.checks.probe import CheckFailed, CheckSymptom, ModuleProbe
from farmd.modules.checks.tcp import connect, hang_up

_MOST_REDIRECTS = 5
_BLIND_POLLS = 3
"""A check is blind when so many good polls in a row have ended in a redirect."""
_USUAL_PORTS = {"http": 80, "https": 443}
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
        entry: PublicEntry | None = None,
    ) -> None:
        """Set up a check of the page at `url`.

        Without `status`, 200 to 399 are good. The page must contain `text` and come within `slow_s`, and its
        certificate must be valid for `lasts_s` more; None leaves each of these unchecked. `reached` maps the URL's host
        to the address to connect to.

        `host` is the site's name, for the Host header and SNI, if it is not that in `url`. With it and without
        `status`, redirects within that site are followed: many applications answer / before they have loaded their
        code. With `entry`, the request has the Host and the forwarded headers that a proxy would pass on for a visitor
        who came by that entry.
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
        self._entry = entry
        self._origin = f"{parts.scheme}://{self._name}"
        self._inner_origins: tuple[str, ...] = ()
        """The other beginnings of a redirect that the proxy turns into `_origin`."""
        if entry:
            bare_name = host or self._name.removesuffix(f":{parts.port}")
            self._name = bare_name if entry.port == _USUAL_PORTS[entry.scheme] else f"{bare_name}:{entry.port}"
            self._origin = f"{entry.scheme}://{self._name}"
            inner_name = f"{bare_name}:{self._port}"
            self._inner_origins = (f"http://{self._name}", f"http://{inner_name}", f"{entry.scheme}://{inner_name}")
        self._redirected_polls = 0
        self._status = status
        self._follows = bool(host) and status is None
        self._text = None if text is None else text.encode()
        self._slow_s = slow_s
        self._lasts_s = lasts_s

    async def poll(self) -> str:
        """Request the page, and return its status and response time as text. Raises CheckFailed for a bad answer."""
        began = time.monotonic()
        asked = [self._path]
        answer = await self._get(self._path)
        # A circle is no failure: the site may want a cookie.
        while (target := self._redirect(asked[-1], answer)) and target not in asked and len(asked) <= _MOST_REDIRECTS:
            asked.append(target)
            answer = await self._get(target)
        page = with_private_query(f"{self._name}{asked[-1]}")
        took_s = time.monotonic() - began
        status, body = answer.status, answer.body
        if (status != self._status) if self._status is not None else not 200 <= status < 400:
            raise CheckFailed(f"{page} answered {status}", _symptom(answer))
        if self._text is not None and self._text not in body:
            raise CheckFailed(f"{page} does not contain {self._text.decode()!r}", _symptom(answer))
        if self._slow_s is not None and took_s > self._slow_s:
            raise CheckFailed(f"{page} took {took_s * 1000:.0f} ms")
        self._note_redirect(asked[-1], answer)
        return f"{status} in {took_s * 1000:.0f} ms"

    def _note_redirect(self, path: str, answer: HttpAnswer) -> None:
        """Set `blinding_redirect` to the redirect's target once `_BLIND_POLLS` good polls in a row ended in a redirect.

        Otherwise clear it. `answer` is a good poll's last answer, which was for `path`. A check with `status` or `text`
        is taken to expect its redirect.
        """
        is_blind = 300 <= answer.status < 400 and self._status is None and self._text is None
        self._redirected_polls = self._redirected_polls + 1 if is_blind else 0
        # The query is left out: that of a login page changes with each request, and may have a secret.
        target = self._target_of(path, answer).partition("?")[0]
        self.blinding_redirect = target if self._redirected_polls >= _BLIND_POLLS else ""

    async def _get(self, path: str) -> HttpAnswer:
        """Send one GET for `path` on a new connection, and return the answer. Raises CheckFailed."""
        reader, writer = await self._connect()
        try:
            if self._lasts_s is not None:
                self._check_certificate(writer)
            headers = {"Host": self._name, "User-Agent": "farmd", "Connection": "close"}
            if self._entry:
                headers |= forwarded_headers(writer.get_extra_info("sockname")[0], self._entry.scheme)
            return await HttpLine((reader, writer), cut_at=_MOST_BYTES).exchange("GET", path, headers)
        except OSError as error:
            raise CheckFailed(f"{self._name} gave no answer to HTTP: {reason(error)}") from None
        finally:
            hang_up(writer)

    def _redirect(self, path: str, answer: HttpAnswer) -> str:
        """Return the path to which the `answer` for `path` redirects, if the check is to follow it; else "".

        Only redirects to the same scheme, name and port are followed.
        """
        if not (self._follows and 300 <= answer.status < 400):
            return ""
        target = self._target_of(path, answer)
        for origin in (self._origin, *self._inner_origins):
            if target.startswith(f"{origin}/"):
                return target.removeprefix(origin)
        return ""

    def _target_of(self, path: str, answer: HttpAnswer) -> str:
        with suppress(ValueError):
            return urldefrag(urljoin(self._origin + path, quote(answer.location, safe=punctuation))).url
        return ""

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the checked server, with unverified TLS for an HTTPS URL. Raises CheckFailed."""
        if not self._secure:
            return await connect(self._host, self._port)
        return await connect(self._host, self._port, ssl=tls.unchecked(), server_hostname=self._server_name)

    def _check_certificate(self, writer: asyncio.StreamWriter) -> None:
        """Raise CheckFailed if the server's certificate on this connection expires within `lasts_s`."""
        from cryptography.x509 import load_der_x509_certificate  # Slow to import, and few checks need it.

        certificate_der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        end = load_der_x509_certificate(certificate_der).not_valid_after_utc
        if end.timestamp() < time.time() + (self._lasts_s or 0):
            raise CheckFailed(f"the certificate of {self._name} ends on {end:%Y-%m-%d}")


def _symptom(answer: HttpAnswer) -> CheckSymptom:
    """Classify a bad HTTP `answer`: the application behind a proxy may be dead, refuses on purpose, or errs."""
    if answer.status in (HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT):
        return CheckSymptom.UNKNOWN
    refuses = answer.status in (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.TOO_MANY_REQUESTS)
    if refuses and not any(words in answer.body for words in _PROXY_PAGES):
        return CheckSymptom.DELIBERATE
    return CheckSymptom.BAD_ANSWER
