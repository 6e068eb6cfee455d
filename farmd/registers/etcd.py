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
    """etcd has done nothing. It says so with status 401 if a token has ended, and 400 if its users have changed."""


class EtcdStore:
    """Implements `farmd.registers.store.RegisterStore`. A value's tag is the revision in which its key last changed."""

    def __init__(self, place: str, credentials: Mapping[str, str]) -> None:
        self._place, self._credentials = place, credentials
        url = urlsplit(place)
        self._hosts = url.netloc.split(",")
        self._prefix = url.path.strip("/") or "farmd"
        self._client = StoreClient(credentials, is_encrypted=url.scheme == "etcds")
        self._token = ""

    def read(self, name: str) -> StoredValue:
        """See `RegisterStore`. A majority of etcd's members confirms the value."""
        found = self._ask("/v3/kv/range", {"key": self._key(name)}).get("kvs", [])
        return (
            StoredValue(base64.b64decode(found[0]["value"]), str(found[0]["mod_revision"])) if found else StoredValue()
        )

    def swap(self, name: str, old: StoredValue, new: bytes) -> StoredValue | None:
        """See `RegisterStore`. It is one transaction; a key that does not exist has revision 0."""
        key = self._key(name)
        condition = {"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": old.tag or "0"}
        change = {"request_put": {"key": key, "value": _text(new)}}
        answer = self._ask("/v3/kv/txn", {"compare": [condition], "success": [change]})
        return StoredValue(new, str(answer["header"]["revision"])) if answer.get("succeeded") else None

    def _key(self, name: str) -> str:
        return _text(f"{self._prefix}/{name}".encode())

    def _ask(self, path: str, question: Mapping[str, Any]) -> dict[str, Any]:
        """Ask etcd's members in turn until a member answers. Raises PeerError if none does.

        A member that fails is asked last from then on. So a transaction, which only the first member gets, goes to the
        member that has answered the reading before it.
        """
        last: object = "no host"
        for host in self._hosts:
            try:
                return self._ask_logged_in(host, path, question)
            except (OSError, ValueError, KeyError) as error:
                last, self._token = error, ""
                self._hosts = sorted(self._hosts, key=host.__eq__)
                if path.endswith("txn"):
                    break  # this member may have made the change; the next member would then report a conflict
        raise no_answer(self._place, last)

    def _ask_logged_in(self, host: str, path: str, question: Mapping[str, Any]) -> dict[str, Any]:
        if self._token:
            with suppress(_Rejected):
                return self._post(host, path, question)
        if "id" in self._credentials:
            self._token = ""
            person = {"name": self._credentials["id"], "password": self._credentials.get("secret", "")}
            self._token = str(self._post(host, "/v3/auth/authenticate", person)["token"])
        return self._post(host, path, question)

    def _post(self, host: str, path: str, question: Mapping[str, Any]) -> dict[str, Any]:
        headers = {"Content-Type": "application/json"} | ({"Authorization": self._token} if self._token else {})
        body = json.dumps(question).encode()
        answer = self._client.request(host, "POST", path, headers, body, ANSWER_S / len(self._hosts))
        data: dict[str, Any] = {}
        with suppress(ValueError, TypeError):
            data = dict(json.loads(answer.body))
        if answer.status == 200 and "header" in data:  # Without a header, somebody else has answered.
            return data
        said = data.get("message") or " ".join(answer.body[:200].decode(errors="replace").split())
        raise (_Rejected if answer.status in (400, 401) else ValueError)(f"status {answer.status}: {said!r}")


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()
