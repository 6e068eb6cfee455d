# SPDX-License-Identifier: Apache-2.0
"""Has HAProxy hold a site's requests, or answer them with a maintenance page. Writing blocks.

The map `HOLDS` names the sites whose requests go to a Lua action, so all others cost one lookup. The action sleeps
while the site's *hold file* exists. A file, unlike a map, also reaches the old process after a reload, and its
deadline passes without farmd.

`inspect-delay` would not do: it ends when a body fills the buffer. Nor would a server's queue, because a request gets
503 at once if all servers are down.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from farmd.base.files.handles import scoped
from farmd.base.files.links import open_name, real_path
from farmd.config.module.proxying import Upstream
from farmd.config.module.values import ModuleConfig
from farmd.model.maintenance import HOLD_S
from farmd.modules.proxy.template import ACME_PATH, ProxyBackends, ProxySite

PAGES = ("maintenance.html", "public/maintenance.html")
"""Where a release may have its own page."""
MOST_PAGE_BYTES = 48 << 10
"""The answer must fit into one of HAProxy's buffers."""
_PLAIN_PAGE = """\
<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>Down for maintenance</title>
<body style="font-family: sans-serif; max-width: 30em; margin: 4em auto; padding: 0 1em">
<h1>Down for maintenance</h1>
<p>This site is being worked on. Please try again in a few minutes.
"""
SCRIPT = f"""\
-- farmd writes this file.
local POLL_MS = 50
local holds, read_at_ms = {{}}, {{}}

local function now_ms()
    local now = core.now()
    return now.sec * 1000 + now.usec // 1000
end

local function read_hold(path)
    local file = io.open(path, "rb")
    if not file then return nil end
    local waits, until_s, passing, page = file:read("l", "l", "l", "a")
    file:close()
    return {{waits = waits == "wait", until_s = tonumber(until_s), passing = passing, page = page}}
end

-- All held requests share one reading of the file. A new request needs a fresh one if that has found no hold.
local function current_hold(path)
    if not holds[path] or math.abs(now_ms() - read_at_ms[path]) >= POLL_MS then
        holds[path], read_at_ms[path] = read_hold(path), now_ms()
    end
    local hold = holds[path]
    if hold and (not hold.until_s or now_ms() < hold.until_s * 1000) then return hold end
end

local function passes(txn, hold)
    local method, path = txn.sf:method(), txn.sf:path()
    if method ~= "GET" and method ~= "HEAD" then return false end
    for prefix in hold.passing:gmatch("%S+") do
        if path:sub(1, #prefix) == prefix then return true end
    end
    return false
end

core.register_action("farmd_hold", {{"http-req"}}, function(txn, folder)
    local path = folder .. "/" .. (txn:get_var("txn.farmd_site") or "application")
    local until_ms = now_ms() + {HOLD_S} * 1000
    local hold = current_hold(path)
    while hold and not passes(txn, hold) do
        if not hold.waits or now_ms() >= until_ms then
            local reply = txn:reply({{status = 503, body = hold.page}})
            reply:add_header("content-type", "text/html; charset=utf-8")
            reply:add_header("cache-control", "no-store")
            reply:add_header("retry-after", "{HOLD_S}")
            txn:set_loglevel(core.info)
            return txn:done(reply)
        end
        core.msleep(POLL_MS)
        hold = current_hold(path)
    end
end, 1)
"""


@dataclass(frozen=True, slots=True)
class RequestHold:
    """What a proxy does with the requests of one site in place of passing them on."""

    waits: bool = True
    """A request waits for the hold's end, for `HOLD_S` at most. Otherwise it gets the page at once."""
    passes_static: bool = False
    until_s: int | None = None
    """When the hold lapses, in seconds since 1970."""

    def joined(self, other: RequestHold | None) -> RequestHold:
        """Return the hold that is as strict as both this one and `other`."""
        if other is None:
            return self
        until_s = max(self.until_s, other.until_s) if self.until_s and other.until_s else None
        return RequestHold(self.waits and other.waits, self.passes_static and other.passes_static, until_s)


def write_holds(site: ProxySite, holds: Mapping[str, RequestHold], modules: Iterable[ModuleConfig]) -> None:
    """Make the hold files of the proxy `site` say `holds`, which are by module. Raises OSError."""
    folder, by_name = site.holds_folder, {module.name: module for module in modules}
    held = {ProxyBackends.of(each).requests: each for each in site.upstreams if each.hosts and each.module in holds}
    for file in folder.glob("*"):
        if file.name not in held:
            file.unlink()
    for backend, upstream in held.items():
        for part in (folder.parent, folder):  # HAProxy reads the files after it has given up root.
            part.mkdir(exist_ok=True)
            part.chmod(0o755)
        new = folder / "new"
        new.write_text(_hold_text(holds[upstream.module], upstream, by_name[upstream.module]), encoding="utf-8")
        new.chmod(0o644)
        new.replace(folder / backend)


def _hold_text(hold: RequestHold, upstream: Upstream, module: ModuleConfig) -> str:
    # nginx asks the application for whatever is no file, so below "/" it would let all pages through.
    static = [prefix for prefix in upstream.static if hold.passes_static and prefix != "/"]
    lines = ["wait" if hold.waits else "page", str(hold.until_s or ""), " ".join([ACME_PATH, *static])]
    return "\n".join([*lines, _own_page(module) or _PLAIN_PAGE])


def _own_page(module: ModuleConfig) -> str:
    """Return the maintenance page in the release of `module`; "" if it has none that is fit."""
    for release in (release for shared in module.shared for release in shared.releases):
        for name in PAGES:
            with suppress(OSError, UnicodeError):
                # The application may have made any name in its release a link, or a pipe.
                path = real_path(Path(release.path)) / name
                with scoped(open_name(path, os.O_RDONLY | os.O_NONBLOCK)) as file:
                    facts = os.fstat(file)
                    is_public = stat.S_ISREG(facts.st_mode) and facts.st_mode & stat.S_IROTH
                    if is_public and facts.st_size <= MOST_PAGE_BYTES:
                        return os.read(file, MOST_PAGE_BYTES).decode()
    return ""
