# SPDX-License-Identifier: Apache-2.0
"""Translates the checkers of an LVS real server into checks that this server runs on itself."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from string import punctuation
from urllib.parse import quote

from farmd.config.farm.values import THIS_NODE
from farmd.config.keepalived.claims import Carried
from farmd.config.keepalived.scripts import NodeScripts
from farmd.config.keepalived.statements import ConfStatement, LineFate
from farmd.config.keepalived.tracking import waiting_check
from farmd.config.module.values import CheckKind, ModuleCheck
from farmd.model.network.rules import at_port

_RETRIES = {"TCP_CHECK": 1, "HTTP_GET": 1, "SSL_GET": 1, "SMTP_CHECK": 1, "DNS_CHECK": 3, "MISC_CHECK": 0}
"""The checkers that become checks, each with keepalived's default."""
_DELAY_LOOP_S = 60.0
_CONNECT_S = 5.0
_USUAL_STATUS = range(200, 400)
INHERITED = ("delay_loop", "connect_timeout", "retry", "virtualhost")
"""A virtual server sets these for its real servers, and a real server for its checkers."""


def server_checks(
    server: ConfStatement, service: ConfStatement, host: str, port: int, scripts: NodeScripts
) -> Iterator[ModuleCheck]:
    """Translate the checkers of the real `server` in the virtual server `service` into module checks.

    The checks run on the real server, which reaches itself at `host` and by default at `port`. `scripts` translates the
    commands and users of MISC_CHECK. Marks each statement for the import's report; PING_CHECK and UDP_CHECK yield no
    check.
    """
    for checker in server.all("PING_CHECK", "UDP_CHECK"):
        if checker.all("require_reply"):
            checker.mark_lost("farmd has no such check: write a [[check]] with a `command` for it")
        else:
            checker.mark_differing("no check: farmd itself notices a lost node, and a port on which nothing listens")
            checker.block.clear()
    for checker in server.all(*_RETRIES):
        scopes = (checker, server, service)
        interval_s = _inherited_number(scopes, 86400, _DELAY_LOOP_S, "delay_loop") or _DELAY_LOOP_S
        if checker.keyword == "MISC_CHECK":
            checks = [_misc_check(checker, scripts)]
            timeout_s = _inherited_number(scopes, 86400, 0, "misc_timeout") or interval_s
        else:
            targets = checker.all("host") or [checker]
            checks = [check for target in targets for check in _network_checks(scopes, target, host, port)]
            timeout_s = _inherited_number(scopes, 86400, 0, "connect_timeout") or _CONNECT_S
        fall = int(_inherited_number(scopes, 99, _RETRIES[checker.keyword], "retry", "nb_get_retry")) + 1
        yield from (replace(check, interval_s=interval_s, timeout_s=timeout_s, fall=fall) for check in checks)


def _innermost_setting(scopes: Sequence[ConfStatement], *keywords: str) -> ConfStatement | None:
    """Return the statement with one of `keywords` from the first of `scopes` that has one, or None."""
    return next(filter(None, (scope.last(*keywords) for scope in scopes)), None)


def _inherited_number(scopes: Sequence[ConfStatement], most: float, default: float, *keywords: str) -> float:
    """Return the number that the first of `scopes` with one of `keywords` sets, or else `default`.

    Marks that statement as carried over. Raises ConfigError unless the number is from 0 to `most`.
    """
    if (setting := _innermost_setting(scopes, *keywords)) is None:
        return default
    key = {"delay_loop": "interval", "retry": "fall, which is one more"}.get(keywords[0], "timeout")
    setting.mark_claimed(Carried.PACE, key=key)
    return setting.number(0, most, is_whole=False)


def _network_checks(
    scopes: Sequence[ConfStatement], target: ConfStatement, host: str, port: int
) -> Iterator[ModuleCheck]:
    """Yield the `http`, `tcp`, `dns` or digest checks for a checker that connects to `target`, and mark its statements.

    `scopes` is the checker, its real server and its virtual server. `target` is the checker itself or one of its `host`
    blocks. The checks go to `host` and `port`, unless `connect_ip` or `connect_port` names others.
    """
    checker, server, _ = scopes
    is_page = checker.keyword.endswith("_GET")
    claim = Carried.PAGE_CHECK if is_page else Carried.PORT_CHECK
    checker.mark_claimed(claim)
    places = (target, checker)
    if named := _innermost_setting(places, "connect_ip"):
        named.mark_claimed(claim)
        host = host if named.address() == server.address() else str(named.address())
        if named.address().is_loopback:
            named.mark_differing("this address means the real server now, and not the director")
    if named := _innermost_setting(places, "connect_port"):
        named.mark_claimed(claim)
        port = int(named.number(1, 65535))
    endpoint = at_port(host, port)
    if not port or (is_page and not checker.all("url")):
        checker.mark_lost("it names no port, or no url")
    elif is_page:
        scheme = "https" if checker.keyword == "SSL_GET" else "http"
        for url in checker.all("url"):
            yield (page := _http_check((url, *scopes), f"{scheme}://{endpoint}", port))
            if digest := url.last("digest"):
                yield _digest_check(digest, page, at_port(str(server.address()), port))
    elif checker.keyword != "DNS_CHECK":
        if checker.keyword == "SMTP_CHECK":
            for statement in (checker, *checker.all("host", "helo_name")):
                statement.mark_differing("a `tcp` check, which waits for no greeting")
        yield waiting_check(CheckKind.TCP, f"port-{port}", endpoint)
    elif (name := checker.last("name")) and name.value != ".":
        for statement in (checker, name, *checker.all("type")):
            statement.mark_differing("a `dns` check, which asks for the name's address")
        yield waiting_check(CheckKind.DNS, name.value, f"{name.value}@{endpoint}")
    else:
        checker.mark_lost("a `dns` check needs a name: add one that the server knows")


def _http_check(scopes: Sequence[ConfStatement], site: str, port: int) -> ModuleCheck:
    """Translate the `url` block that is first in `scopes` into an `http` check, and mark its statements.

    `site` is `scheme://host:port`, and `port` goes into the check's name. The other scopes may set `virtualhost`.
    """
    url = scopes[0]
    path = url.last("path")
    host = _innermost_setting(scopes, "virtualhost")
    for statement in filter(None, (url, path, host)):
        statement.mark_claimed(Carried.PAGE_CHECK)
    page = quote(path.value.removeprefix("/"), safe=punctuation) if path else ""
    check = waiting_check(CheckKind.HTTP, f"page-{port}", f"{site}/{page}")
    regex = url.last("regex")
    is_plain = not any(option.keyword.startswith("regex_") for option in url.block)
    if regex and is_plain and not re.search(r"[][\\^$.|?*+(){}]", regex.value):
        regex.mark_claimed(Carried.PAGE_CHECK)
        check = replace(check, text=regex.value)
    return replace(check, host=host.value.partition(":")[0].lower() if host else "", status=_expected_status(url))


def _digest_check(digest: ConfStatement, page: ModuleCheck, own_endpoint: str) -> ModuleCheck:
    """Return a `command` check that fetches the URL of `page` with curl, and compares its MD5 sum with `digest`.

    `own_endpoint`, the real server's address and port, replaces `this-node:PORT` in the URL. Marks `digest` as
    differing.
    """
    digest.mark_differing(
        "a `command` check, which needs curl on the real server; a `text` in the `http` check costs less"
    )
    url = re.sub(rf"(?<=://){THIS_NODE}:\d+", own_endpoint, page.target, count=1)
    fetch = shlex.join(["curl", "-gks", "--noproxy", "*", *["-H", f"Host: {page.host}"] * bool(page.host), url])
    return waiting_check(CheckKind.COMMAND, "digest", f"{fetch} | md5sum | grep -Fiqe {shlex.quote(digest.value)}")


def _expected_status(url: ConfStatement) -> int | None:
    """Return the HTTP status that the `url` block requires, or None if it names none or several.
    Marks its statements.
    """
    lines = url.all("status_code")
    codes = [int(line.number(100, 599, end)) for line in lines for word in line.words[1:] for end in word.split("-")]
    if len(codes) == 1:
        lines[0].mark_claimed(Carried.PAGE_CHECK)
        return codes[0]
    for statement in lines or [url]:
        if all(code in _USUAL_STATUS for code in codes):
            statement.mark_differing("any status from 200 to 399 passes")
        else:
            statement.mark_lost("a check takes one `status`, or else 200 to 399")
    return None


def _misc_check(checker: ConfStatement, scripts: NodeScripts) -> ModuleCheck:
    """Translate the MISC_CHECK block `checker` into a `command` check. Raise ConfigError if it has no misc_path."""
    if (path := checker.last("misc_path")) is None:
        raise checker.line.error("this MISC_CHECK has no misc_path", 'Add misc_path "...".')
    command = scripts.command(path, Carried.SCRIPT)
    user = checker.last("user")
    for statement in filter(None, (checker, path, user)):
        if statement.fate is not LineFate.LOST:
            statement.mark_differing("a `command` check on the real server, which needs the script and its user")
    if dynamic := checker.last("misc_dynamic"):
        dynamic.mark_differing("only status 1 fails, but no status sets the weight; see `sets_weight`")
        command += "; [ $? != 1 ]"
    return replace(waiting_check(CheckKind.COMMAND, "misc", command), user=scripts.user(user.words[1:] if user else ()))
