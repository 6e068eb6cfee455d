# SPDX-License-Identifier: Apache-2.0
"""Signing in with a company's account: the console, farmd's real API, and a provider that speaks TLS."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest

from farmd.base.errors import ConfigError, NotFound, NotPermitted
from farmd.control.access import accounts, openid, owners
from farmd.control.access.authenticator import Authenticator
from farmd.daemon.accounts.openid import OpenIdRoutes
from farmd.daemon.runtime.merged_list import ListBody
from farmd.model.runtime.callers import AccessRole
from tests.support.web.openid import provider, token
from tests.unit.interfaces.console.browsing import Site


async def test_who_is_in_the_list_signs_in_with_the_companys_account(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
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

        company.name, company.subject = "stranger", "2"
        status, page = await company.sign_in(site)
        assert (status, "There is no account of that name" in page) == (403, True)


async def test_the_name_may_be_at_user_info_and_an_account_stays_with_its_person(tmp_path, monkeypatch) -> None:
    async with provider(tmp_path, monkeypatch) as company:
        site = Site(tmp_path)
        company.subject_at_user_info = "1"
        assert "control may view" in (await company.sign_in(site))[1]
        company.name = "admin"
        assert "control may view" in (await company.sign_in(site))[1]

        site = Site(tmp_path)  # farmd was restarted.
        company.name, company.subject = "control", "2"
        assert "about another person than its ID token" in (await company.sign_in(site))[1]
        company.subject_at_user_info = "2"
        assert "belongs to another person" in (await company.sign_in(site))[1]


def people(*names):
    known = {}
    for name in names:
        known = accounts.with_account(known, name, AccessRole.CONTROL, "hash")
    return known


def test_an_account_is_free_again_after_its_removal_or_with_another_provider() -> None:
    ada, known = openid.Person("https://id.example", "farmd", "1", "ada"), people("ada")
    other = replace(ada, subject="2")
    _, first = owners.account_of(ada, frozenset(), known, 10)
    _, later = owners.account_of(other, frozenset(), known, 20)  # On a node that was cut off.

    assert owners.parse(owners.render(first | later)) == first | later
    with pytest.raises(NotPermitted):
        owners.account_of(other, first | later, accounts.with_account(known, "ada", None, "another password"), 30)
    assert owners.account_of(replace(other, issuer="https://new.example"), first, known, 30)[0] == "ada"
    anew = accounts.with_account(accounts.without_account(known, "ada"), "ada", AccessRole.CONTROL, "hash")
    assert owners.account_of(other, first, anew, 30)[0] == "ada"


async def test_a_node_that_was_away_asks_the_others_whose_account_it_is(tmp_path: Path) -> None:
    guard, reachable = Authenticator(), []
    guard.accounts = people("ada")

    class Nodes:
        async def call_all(self, method, path, body, **_):
            answers = [await desk._take(ListBody(**body)) for desk in reachable]
            return {"old": NotFound(path, "", "")} | {n: SimpleNamespace(data=one) for n, one in enumerate(answers)}

    one, two = (OpenIdRoutes(tmp_path, Path(mkdtemp(dir=tmp_path)), guard, Nodes(), print) for _ in range(2))
    ada = openid.Person("https://id.example", "farmd", "1", "ada")
    assert await one._account_of(ada) == "ada"
    reachable.extend((one, two))
    with pytest.raises(NotPermitted):
        await two._account_of(replace(ada, subject="2"))


def test_only_what_the_provider_says_to_us_now_counts(tmp_path: Path) -> None:
    company = openid.OpenIdProvider("https://id.example", "farmd", "x", claim="email")
    good = {"iss": company.issuer, "aud": ["farmd"], "exp": 100, "nonce": "n", "sub": "1"}
    good |= {"email": "Ada@example.com", "email_verified": True}

    def name(claims: dict[str, Any]) -> str:
        return openid.name_in(company, openid.claims_in(company, token(claims), "n", 50))

    assert name(good) == "ada@example.com"
    assert name(good | {"aud": ["project", "farmd"], "azp": "farmd"}) == "ada@example.com"
    assert name({key.replace("email_verified", "xms_edov"): value for key, value in good.items()}) == "ada@example.com"

    wrongs: list[dict[str, Any]] = [{"iss": "https://evil"}, {"aud": "other"}, {"aud": ["farmd", "other"]}]
    wrongs += [{"exp": -1000}, {"nonce": "m"}, {"email_verified": False}, {"email": None, "email_verified": None}]
    wrongs += [{"aud": ["farmd", "other"], "azp": "other"}, {"aud": "other", "azp": "farmd"}, {"sub": ""}]
    for wrong in wrongs:
        with pytest.raises(NotPermitted):
            name(good | wrong)
    for text in ("", "a.b.c", "a.W10.c"):
        with pytest.raises(NotPermitted):
            openid.claims_in(company, text, "n", 50)

    (tmp_path / openid.FILE).write_text('issuer = "http://plain"\nclient = "farmd"\nsecret = "x"\n')
    with pytest.raises(ConfigError, match="https://"):
        openid.read_provider(tmp_path)
    (tmp_path / openid.FILE).write_text('issuer = "https://id.example"\nclient = "farmd"\nsecret = 12345\n')
    with pytest.raises(ConfigError, match=r"openid.toml:3:.*secret") as wrong_type:
        openid.read_provider(tmp_path)
    assert "12345" not in str(wrong_type.value)
