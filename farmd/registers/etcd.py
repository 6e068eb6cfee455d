# SPDX-License-Identifier: Apache-2.0
"""Registers in an etcd cluster (3.4 or newer), by its JSON gateway: https://etcd.io/docs/v3.4/dev-guide/api_grpc_gateway/"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from farmd.registers.store import ANSWER_S, StoredValue, no_answer
from farmd.registers.web import StoreClient


class _Rejected(ValueError):
    """etcd has refused a request and done nothing: status 401 if a token has expired, 400 if its users have changed."""


class EtcdStore:
    """Implements `farmd.registers.store.RegisterStore`. A value's tag is the revision in which its key last changed."""

    def __init__(self, place: str, credentials: Mapping[str, str]) -> None:
        """Prepare requests to the etcd cluster at the URL `place`, whose hosts are separated by commas.

        `credentials` may have a user's `id` and `secret`, and the TLS settings of `StoreClient`.
        """
        self._place, self._credentials = place, credentials
        url = urlsplit(place)
        self._hosts = url.netloc.split(",")
        self._prefix = url.path.strip("/") or "farmd"
        self._client = StoreClient(credentials, is_encrypted=url.scheme == "etcds")
        self._token = ""

    def read(self, name: str) -> StoredValue:
        """Return the current value of the register `name`, as a majority of etcd's members confirms it."""
        entries = self._ask("/v3/kv/range", {"key": self._key(name)}).get("kvs", [])
        return (
            StoredValue(base64.b64decode(entries[0]["value"]), str(entries[0]["mod_revision"]))
            if entries
            else StoredValue()
        )

    def swap(self, name: str, old: StoredValue, new: bytes) -> StoredValue | None:
        """Write `new` to the register `name` if it still holds `old`, and return it with its tag; otherwise None.

        This is one etcd transaction. A key that does not exist has revision 0.
        """
        key = self._key(name)
        condition = {"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": old.tag or "0"}
        change = {"request_put": {"key": key, "value": _text(new)}}
        answer = self._ask("/v3/kv/txn", {"compare": [condition], "success": [change]})
        return StoredValue(new, str(answer["header"]["revision"])) if answer.get("succeeded") else None

    def _key(self, name: str) -> str:
        """Return the etcd key of the register `name`, in base64."""
        return _text(f"{self._prefix}/{name}".encode())

    def _ask(self, path: str, question: Mapping[str, Any]) -> dict[str, Any]:
        """Post `question` to etcd's members in turn, and return the first answer. Raises PeerError if none answers.

        A member that fails is asked last from then on. So a transaction, which only the first member gets, goes to the
        member that has answered the reading before it.
        """
        last_error: object = "no host"
        for host in self._hosts:
            try:
                return self._ask_logged_in(host, path, question)
            except (OSError, ValueError, KeyError) as error:
                last_error, self._token = error, ""
                self._hosts = sorted(self._hosts, key=host.__eq__)
                if path.endswith("txn"):
                    break  # this member may have made the change; the next member would then report a conflict
        raise no_answer(self._place, last_error)

    def _ask_logged_in(self, host: str, path: str, question: Mapping[str, Any]) -> dict[str, Any]:
        """Post `question` to `host` and return the answer, logging in first if there is no valid token."""
        if self._token:
            with suppress(_Rejected):
                return self._post(host, path, question)
        if "id" in self._credentials:
            self._token = ""
            login = {"name": self._credentials["id"], "password": self._credentials.get("secret", "")}
            self._token = str(self._post(host, "/v3/auth/authenticate", login)["token"])
        return self._post(host, path, question)

    def _post(self, host: str, path: str, question: Mapping[str, Any]) -> dict[str, Any]:
        """Post `question` as JSON to `path` on `host`, and return etcd's parsed answer.

        Raises `_Rejected` for status 400 or 401, ValueError for any other answer that is no success of etcd, and
        OSError if `host` cannot be reached.
        """
        headers = {"Content-Type": "application/json"} | ({"Authorization": self._token} if self._token else {})
        body = json.dumps(question).encode()
        answer = self._client.request(host, "POST", path, headers, body, ANSWER_S / len(self._hosts))
        data: dict[str, Any] = {}
        with suppress(ValueError, TypeError):
            data = dict(json.loads(answer.body))
        if answer.status == 200 and "header" in data:  # Without a header, somebody else has answered.
            return data
        message = data.get("message") or " ".join(answer.body[:200].decode(errors="replace").split())
        raise (_Rejected if answer.status in (400, 401) else ValueError)(f"status {answer.status}: {message!r}")


def _text(data: bytes) -> str:
    """Encode `data` as base64 text, as etcd's JSON gateway takes bytes."""
    return base64.b64encode(data).decode()
