# SPDX-License-Identifier: Apache-2.0
"""A browser without a network, before the real console and the real API of a farm that is not there."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict
from functools import cache, partial
from html import unescape
from html.parser import HTMLParser
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlencode

from cryptography.hazmat.primitives.kdf.argon2 import Argon2id
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.types import ASGIApp, Message

from farmd.base.errors import BadRequest, FarmError
from farmd.base.net.http_client import HttpAnswer
from farmd.client import Answer
from farmd.config.farm.keyring import KeyRing
from farmd.control.access import accounts
from farmd.control.access.authenticator import Authenticator
from farmd.daemon.accounts.openid import OpenIdRoutes
from farmd.daemon.accounts.sessions import Sessions
from farmd.daemon.accounts.users import Users
from farmd.daemon.api import server
from farmd.daemon.changes.requests import ChangeBody
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.routes import ApiRoute
from farmd.interfaces.console.site import Console
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk
from farmd.model.runtime.callers import AccessRole
from tests.unit.interfaces.console.forecast import ForecastingFarmd

PASSWORD = "correct horse"


OURS = {"sec-fetch-site": "same-origin"}


async def send(
    app: ASGIApp, method: str, target: str, headers: Mapping[str, str], body: bytes = b""
) -> tuple[int, dict[str, str], bytes]:
    """One request, without a network; of an endless answer the first piece."""
    path, _, query = target.partition("?")
    fields = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
    scope: dict[str, Any] = {
        "type": "http",
        "method": method,
        "path": unquote(path),
        "raw_path": path.encode(),
        "query_string": query.encode(),
    }
    scope |= {"headers": [(b"host", b"node1:4807"), *fields], "client": ("192.0.2.9", 1), "server": ("node1", 4807)}
    scope |= {"scheme": "https", "http_version": "1.1", "state": {}, "root_path": ""}
    given, got, status = [body], bytearray(), 0
    answered: dict[str, str] = {}
    ended = asyncio.Event()

    async def receive() -> Message:
        if given:
            return {"type": "http.request", "body": given.pop(), "more_body": False}
        await ended.wait()
        return {"type": "http.disconnect"}

    async def answer(message: Message) -> None:
        nonlocal status
        if message["type"] == "http.response.start":
            status = message["status"]
            for name, value in ((name.decode(), value.decode()) for name, value in message["headers"]):
                assert value == value.strip()  # Or the server would not send it.
                answered[name] = f"{answered[name]}\n{value}" if name in answered else value
        else:
            got.extend(message["body"])
            if message.get("more_body") and got:
                ended.set()

    await app(scope, receive, answer)
    return status, answered, bytes(got)


class AloneNodes:
    """A cluster of one."""

    others: tuple[str, ...] = ()

    async def call(self, node: str, method: str, path: str, body: Any = None, *, within_s: float = 5.0) -> Answer[Any]:
        raise FarmError(node, "there is none", "")

    async def call_all(self, method: str, path: str, body: Any = None, **_: Any) -> dict[str, Answer[Any] | FarmError]:
        return {}


@cache
def _hashed_password():
    """The hash names its own cost. With the real one, signing in would take most of these tests' time."""
    cheap = Argon2id(salt=bytes(16), length=32, iterations=1, lanes=1, memory_cost=8)
    return cheap.derive_phc_encoded(PASSWORD.encode())


class Site:
    """The console and what is behind it; `ask` is a browser that keeps its cookie."""

    def __init__(self, folder: Path, more: Sequence[ApiRoute] = ()) -> None:
        self.guard = guard = Authenticator(KeyRing.new())
        self.farm = ForecastingFarmd(folder)
        for name in ("admin", "control", "monitor"):
            new = accounts.with_account(guard.accounts, name, AccessRole(name), _hashed_password())
            guard.accounts = new
        people = Users(folder, guard, AloneNodes(), self.farm.log.append)  # type: ignore[arg-type]
        guard.accounts = guard.accounts or new
        sessions = Sessions(folder, guard, AloneNodes(), self.farm.log.append)
        company = OpenIdRoutes(folder, folder, guard, AloneNodes(), self.farm.log.append)  # type: ignore[arg-type]
        self.commands: list[dict[str, Any]] = []
        """What was asked of the paths below."""
        revision = {
            "number": 7,
            "made_at": "2026-08-01T12:00:00.000Z",
            "made_by": "ops on node1",
            "why": "farmctl apply",
        }
        revision |= {"confirm_s": 0}
        known = {"revision": revision, "farm_toml": "# ours\n", "is_in_force": True}
        known["modules"] = {"shop": 'services = ["nginx"]\n'}
        usual = (
            ApiRoute("/v1/configuration", "Configuration", self._say(known)),
            ApiRoute("/v1/configuration/revisions", "RevisionList", self._say({"revisions": [revision]})),
            ChangeRoute("/v1/configuration", "Change", self._configure),
        )
        self._api = server.from_network(
            server.build(self.farm, [*people.routes, *sessions.routes, *company.routes, *more, *usual], guard)
        )
        self.cookies: dict[str, str] = {}
        self.forget()

    def forget(self) -> None:
        """Start the console anew, so that the next page does not come from its last poll of the cluster."""
        self.app = Starlette(routes=Console(self).routes)

    def _say(self, data: dict[str, Any]) -> Callable[[Request], Awaitable[dict[str, Any]]]:
        async def answer(_: Request) -> dict[str, Any]:
            return data

        return answer

    async def _configure(self, body: ChangeBody) -> Prepared:
        text = body.farm_toml or body.module_toml or ""
        if "prot" in text:
            place = "farm.toml:2:1" if body.farm_toml else "module.toml:2:1"
            raise BadRequest(place, '"prot" is unknown', 'Did you mean "port"?')
        risks = (Risk("data-set-aside", "The standby's files are set aside", Needs.CODE),) if body.data_on else ()
        steps = (PlanStep("change-settings", "All nodes get it"),)
        plan = ChangePlan("Change the settings", steps, risks, "-# ours\n+# yours", basis=text)
        return Prepared(plan, partial(self._take, {name: value for name, value in asdict(body).items() if value}))

    async def _take(self, fields: dict[str, Any]) -> dict[str, Any]:
        self.commands.append(fields)
        return {"revision": 8, "text": "revision 8 is on all nodes", "difference": "", "later": []}

    async def ask(self, method: str, target: str, headers: Mapping[str, str], body: bytes = b"") -> HttpAnswer:
        """What the console asks farmd."""
        status, _, got = await send(self._api, method, target, headers, body)
        return HttpAnswer(status, got)

    async def browse(
        self, method: str, target: str, *, headers: Mapping[str, str] = OURS, **form: str
    ) -> tuple[int, str]:
        """Status, and the page or where it leads."""
        known = {"cookie": "; ".join(f"{name}={value}" for name, value in self.cookies.items())}
        status, got, body = await send(self.app, method, target, {**headers, **known}, urlencode(form).encode())
        for cookie in got.get("set-cookie", "").splitlines():
            assert cookie.startswith("__Host-farmd")
            assert {"HttpOnly", "Secure", "Path=/", "SameSite=lax"} <= set(cookie.split("; "))
            name, _, value = cookie.partition(";")[0].partition("=")
            self.cookies[name] = value
            if "Max-Age=0" in cookie:
                del self.cookies[name]
        return status, got.get("location", "") or body.decode()

    async def page(self, target: str) -> str:
        """The page at `target`, which must be there."""
        status, page = await self.browse("GET", target)
        assert status == 200, page
        return page

    async def agree(self, target: str, **more: str) -> tuple[int, str]:
        """Open the page at `target`, and send its form with `more` fields, as a person who has read the plan."""
        return await self.browse("POST", target, **hidden_fields(await self.page(target)) | more)

    async def sign_in(self, name: str) -> None:
        status, _ = await self.browse("POST", "/login", name=name, password=PASSWORD)
        assert status == 303


def tags(page: str) -> list[dict[str, str]]:
    """The attributes of each element."""
    attributes = []
    parser = HTMLParser()
    parser.handle_starttag = lambda _, pairs: attributes.append({name: value or "" for name, value in pairs})
    parser.feed(page)
    return attributes


def hidden_fields(page: str) -> dict[str, str]:
    return {tag["name"]: tag["value"] for tag in tags(page) if tag.get("type") == "hidden"}


def marked(page: str, attribute: str) -> list[str]:
    """The values of an attribute such as `data-code`."""
    return [tag[attribute] for tag in tags(page) if attribute in tag]


def words(html: str) -> str:
    """What a reader sees."""
    return " ".join(re.sub(r"<[^>]+>", " ", html.partition("<body>")[2]).split())


def answers(page: str) -> list[str]:
    """The three headings."""
    found = re.findall(
        r'<div class="answer">.*?<h2[^>]*>(.*?)</h2>', page.partition('data-live="answers"')[2], re.DOTALL
    )
    return [unescape(one) for one in found]
