# SPDX-License-Identifier: Apache-2.0
"""Registers in an object store that speaks S3 and takes conditional writes (`If-Match`, `If-None-Match`).

A request is signed by AWS Signature Version 4, if there are credentials:
https://docs.aws.amazon.com/AmazonS3/latest/API/sig-v4-header-based-auth.html
"""

from __future__ import annotations

import hashlib
import hmac
import http.client
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from urllib.parse import quote, urlsplit

from farmd.base.net import tls
from farmd.registers.store import StoredValue, connection_to, no_answer

_MOST_BYTES = 1 << 16
_CHANGED = (409, 412)
"""The store's answers if another server writes the object at this moment, or if the condition does not hold."""


class ObjectStore:
    """Implements `farmd.registers.store.RegisterStore`. A register is one object."""

    def __init__(self, place: str, credentials: Mapping[str, str]) -> None:
        self._place, self._credentials = place, credentials
        url = urlsplit(place)
        self._host, self._path = url.netloc, url.path.rstrip("/")
        self._tls = tls.public() if url.scheme == "https" else None

    def read(self, name: str) -> StoredValue:
        """See `RegisterStore`."""
        status, tag, data = self._ask("GET", name, {}, b"")
        if status == 404 and b"NoSuchBucket" not in data:
            return StoredValue()
        if status != 200:
            raise no_answer(self._place, _why(status, data))
        return StoredValue(data, tag)

    def swap(self, name: str, old: StoredValue, new: bytes) -> StoredValue | None:
        """See `RegisterStore`. It is one conditional write."""
        condition = {"If-Match": old.tag} if old.tag else {"If-None-Match": "*"}
        status, tag, data = self._ask("PUT", name, condition, new)
        if status in _CHANGED or (status == 404 and old.tag):
            return None
        if status != 200 or not tag:
            raise no_answer(self._place, _why(status, data))
        return StoredValue(new, tag)

    def _ask(self, method: str, name: str, headers: Mapping[str, str], body: bytes) -> tuple[int, str, bytes]:
        path = f"{self._path}/{quote(name)}"
        known = sign(method, path, {"Host": self._host, **headers}, body, self._credentials, datetime.now(UTC))
        connection = connection_to(self._host, self._tls)
        try:
            connection.request(method, path, body or None, known)
            answer = connection.getresponse()
            return answer.status, answer.getheader("ETag", ""), answer.read(_MOST_BYTES)
        except (OSError, http.client.HTTPException) as error:
            raise no_answer(self._place, error) from error
        finally:
            connection.close()


def _why(status: int, answer: bytes) -> str:
    """A refusal with the store's name for it: status 403 may mean a wrong secret, a wrong clock, or too few rights."""
    code = re.search(rb"<Code>(\w{1,64})</Code>", answer)
    return f"status {status}, {code[1].decode()}" if code else f"status {status}"


def sign(
    method: str, path: str, headers: Mapping[str, str], body: bytes, credentials: Mapping[str, str], at: datetime
) -> dict[str, str]:
    """Return `headers` with a signature, or as they are if there are no credentials. `path` has no query."""
    if "id" not in credentials:
        return dict(headers)
    moment, day = at.strftime("%Y%m%dT%H%M%SZ"), at.strftime("%Y%m%d")
    digest = hashlib.sha256(body).hexdigest()
    signed = {name.lower(): value for name, value in headers.items()}
    signed |= {"x-amz-content-sha256": digest, "x-amz-date": moment}
    names = ";".join(sorted(signed))
    lines = "".join(f"{name}:{signed[name].strip()}\n" for name in sorted(signed))
    request = "\n".join((method, path, "", lines, names, digest))
    scope = f"{day}/{credentials.get('region', 'us-east-1')}/s3/aws4_request"
    said = "\n".join(("AWS4-HMAC-SHA256", moment, scope, hashlib.sha256(request.encode()).hexdigest()))
    key = f"AWS4{credentials.get('secret', '')}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    seal = hmac.digest(key, said.encode(), "sha256").hex()
    signed["authorization"] = (
        f"AWS4-HMAC-SHA256 Credential={credentials['id']}/{scope}, SignedHeaders={names}, Signature={seal}"
    )
    return signed
