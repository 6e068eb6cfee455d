# SPDX-License-Identifier: Apache-2.0
"""Registers in an object store that speaks S3 and takes conditional writes (`If-Match`, `If-None-Match`).

A request is signed by AWS Signature Version 4, if there are credentials:
https://docs.aws.amazon.com/AmazonS3/latest/API/sig-v4-header-based-auth.html
"""

from __future__ import annotations

import hashlib
import hmac
import re
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from urllib.parse import quote, urlsplit

from farmd.registers.store import StoredValue, no_answer
from farmd.registers.web import StoreAnswer, StoreClient

_CONFLICT, _CONDITION_FAILED = 409, 412
"""The store's answers if another server writes the object at this moment, or if the condition does not hold."""
_PAUSES_S = (0.2, 0.4, 0.5)
"""Waits before a request is repeated that came too soon. Cloudflare R2 takes one write to an object a second."""


class ObjectStore:
    """Implements `farmd.registers.store.RegisterStore`. A register is one object."""

    def __init__(self, place: str, credentials: Mapping[str, str]) -> None:
        """Prepare requests to the S3 bucket at the URL `place`. They are signed if `credentials` has an `id`."""
        self._place, self._credentials = place, credentials
        url = urlsplit(place)
        self._host, self._path = url.netloc, url.path.rstrip("/")
        self._client = StoreClient(credentials, is_encrypted=url.scheme == "https")
        self._wants_bare_tags = False
        """Some releases of Ceph match an ETag only without its quotes."""

    def read(self, name: str) -> StoredValue:
        """Return the current value of the register `name`, tagged with its ETag; empty if there is no such object."""
        answer = self._ask("GET", name, {}, b"")
        return StoredValue() if _is_missing(answer) else StoredValue(answer.body, self._tag_of(answer))

    def swap(self, name: str, old: StoredValue, new: bytes) -> StoredValue | None:
        """Write `new` to the register `name` if it still holds `old`, and return it with its tag; otherwise None.

        This is one conditional PUT.
        """
        bare = old.tag.strip('"')
        tag = bare if self._wants_bare_tags else old.tag
        answer = self._ask("PUT", name, {"If-Match": tag} if tag else {"If-None-Match": "*"}, new)
        # Leave the quotes out only for a store that has refused a right tag: another might ignore such a condition.
        if answer.status == _CONDITION_FAILED and tag != bare and self.read(name).tag == old.tag:
            answer = self._ask("PUT", name, {"If-Match": bare}, new)
            self._wants_bare_tags = answer.status == 200
        if answer.status in (_CONFLICT, _CONDITION_FAILED) or (tag and _is_missing(answer)):
            return None
        return StoredValue(new, self._tag_of(answer))

    def _tag_of(self, answer: StoreAnswer) -> str:
        """Return the ETag of a successful `answer`. Raises PeerError for any other answer."""
        if answer.status != 200 or not answer.etag:
            raise no_answer(self._place, _describe_failure(answer))
        return answer.etag

    def _ask(self, method: str, name: str, headers: Mapping[str, str], body: bytes) -> StoreAnswer:
        """Send a signed request for the object `name`, and return the answer, whatever its status.

        Retries up to three times if the store asks to slow down. Raises PeerError if it cannot be reached.
        """
        path = f"{self._path}/{quote(name)}"
        signed_headers = sign(method, path, {"Host": self._host, **headers}, body, self._credentials, datetime.now(UTC))
        pauses_s = iter(_PAUSES_S)
        while True:
            try:
                answer = self._client.request(self._host, method, path, signed_headers, body)
            except OSError as error:
                raise no_answer(self._place, error) from error
            if not (answer.status == 429 or _code(answer) == "SlowDown") or (pause_s := next(pauses_s, None)) is None:
                return answer
            time.sleep(pause_s)


def _code(answer: StoreAnswer) -> str:
    """Return the S3 error code in `answer`, such as NoSuchKey; "" if there is none."""
    code = re.search(rb"<Code>(\w{1,64})</Code>", answer.body)
    return code[1].decode() if code and answer.status != 200 else ""


def _is_missing(answer: StoreAnswer) -> bool:
    """Return whether the store itself says that there is no such object. A proxy also says 404 while it is away."""
    return answer.status == 404 and _code(answer) == "NoSuchKey"


def _describe_failure(answer: StoreAnswer) -> str:
    """Describe a failed `answer` by its status and S3 error code, with the needed rights if access was denied.

    Status 403 alone may mean a wrong secret, a wrong clock, or too few rights.
    """
    code = _code(answer)
    rights = ": farmd needs s3:GetObject, s3:PutObject and s3:ListBucket" if code == "AccessDenied" else ""
    return f"status {answer.status}, {code or 'but not from an S3 server'}{rights}"


def sign(
    method: str, path: str, headers: Mapping[str, str], body: bytes, credentials: Mapping[str, str], at: datetime
) -> dict[str, str]:
    """Return a request's `headers` with an AWS Signature Version 4 for the time `at`, which is in UTC.

    `credentials` has `id`, `secret`, and perhaps `token` and `region`. Without an `id`, the headers are returned
    unsigned. `path` must have no query.
    """
    if "id" not in credentials:
        return dict(headers)
    moment, day = at.strftime("%Y%m%dT%H%M%SZ"), at.strftime("%Y%m%d")
    digest = hashlib.sha256(body).hexdigest()
    signed = {name.lower(): value for name, value in headers.items()}
    signed |= {"x-amz-content-sha256": digest, "x-amz-date": moment}
    if token := credentials.get("token"):
        signed["x-amz-security-token"] = token
    names = ";".join(sorted(signed))
    lines = "".join(f"{name}:{signed[name].strip()}\n" for name in sorted(signed))
    request = "\n".join((method, path, "", lines, names, digest))
    scope = f"{day}/{credentials.get('region', 'us-east-1')}/s3/aws4_request"
    string_to_sign = "\n".join(("AWS4-HMAC-SHA256", moment, scope, hashlib.sha256(request.encode()).hexdigest()))
    key = f"AWS4{credentials.get('secret', '')}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    signature = hmac.digest(key, string_to_sign.encode(), "sha256").hex()
    signed["authorization"] = (
        f"AWS4-HMAC-SHA256 Credential={credentials['id']}/{scope}, SignedHeaders={names}, Signature={signature}"
    )
    return signed
