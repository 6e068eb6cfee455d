# SPDX-License-Identifier: Apache-2.0
"""The files of one HAProxy, for versions 2.6 to 3.0. Pure.

No path that a person has named stands in them. Their other values are numbers, addresses and validated names.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from farmd.base.files.upload_names import NEVER_SERVED
from farmd.config.farm.values import HTTPS_PORTS, FarmConfig
from farmd.config.module.proxy_text import REDIRECT_ALL
from farmd.config.module.proxying import ALIVE_PATH, Upstream, upstreams
from farmd.config.module.values import ModuleConfig, ProxySettings
from farmd.model.cluster.nodes import NodeId
from farmd.model.network.rules import Address, Affinity
from farmd.modules.apps.layout import secrets_file
from farmd.modules.proxy.redirects import redirect_rules
from farmd.modules.proxy.routing import DRAWS, ProxyRouting

CONFIG_FILE = "haproxy.cfg"
FIRST_CHOICES = "first-choices.map"
CHALLENGES = "challenges.map"
HOSTS = "hosts.map"
"""For each host name, the backend of its requests."""
SECURE_HOSTS = "secure-hosts.map"
"""The host names that are redirected to HTTPS."""
HOLDS = "holds.map"
"""The sites, by the backends of their requests, that may have a hold file. See `farmd.modules.proxy.holds`."""
HOLD_SCRIPT = "hold.lua"
BLOCKED = "blocked.map"
PASSING = "passing.map"
"""The networks that pass although a block contains them: the nodes, and those that a person has allowed."""
LISTED = "listed"
"""The value of a network in `BLOCKED` or `PASSING`, and of a name in `SECURE_HOSTS`."""
CERTIFICATE_LIST = "tls.list"
NO_RETRY_LIST = "no-retry.list"
SOCKET = "admin.sock"
_NOT_FOUND = "site.-unknown"
"""The backend for unknown host names. No module's name begins with a hyphen."""
NO_ADDRESS = "0.0.0.0"
_OWN_REQUESTS = 2
"""With so many requests under way, the own node counts as busy. It also has other proxies' requests, which this one
does not see."""
_OWN_FILES = 32
"""The same for a request of a file. A browser asks for many at once, and each costs less than a hop to another node."""
_FILES = ".css .js .mjs .svg .png .jpg .jpeg .gif .webp .avif .ico .woff .woff2"
_SLOTS = 16
"""Servers come in blocks of so many, by the nodes' numbers. So a node that joins needs no reload."""
_SITE_SLOTS = 4
"""The same for a site. There may be many, and farmd reads each server's counters every second."""
_LEAST_CLIENT_TIMEOUT_MS = 75_000
ACME_PATH = "/.well-known/acme-challenge/"

_TEXT = """\
# farmd writes this file. Change it with `farmctl module edit {module}`.
global
    description {digest}
    default-path config
    user haproxy
    group haproxy
    stats socket "{socket}" mode 600 level admin
    log stderr format short daemon notice err
    ssl-default-bind-options ssl-min-ver TLSv1.2
    hard-stop-after 1h
    # The headers of a request or an answer must fit. Web servers and browsers take more than HAProxy's 16 KB.
    tune.bufsize 65536
    tune.http.maxhdr 500{load_script}

defaults
    mode http
    log global
    option httplog
    option dontlog-normal
    option log-separate-errors
    timeout http-request 10s
    timeout http-keep-alive {client_timeout_ms}
    timeout client {client_timeout_ms}
    timeout connect 1s
    timeout server {timeout_ms}
    timeout tunnel 1h
    # At a reload, an idle connection gets one more answer. Its next request could cross the graceful reload.
    option idle-close-on-response
    retries 1
    option redispatch 1
    # Not after a timeout, be it this one or the web server's 504: a slow page would only run twice.
    retry-on conn-failure empty-response junk-response 500 502 503
    http-reuse always
    # Idle connections are closed before the application closes them, which a POST could cross.
    default-server source {own_address} pool-purge-delay 500ms{cookie}

{backends}
frontend site
{binds}
    http-request return status 200 if {{ path {alive} }} {{ src_is_local }}
    acl is_challenge path_beg {acme}
    http-request set-var(txn.proof) path,field(4,/),map({challenges}) if is_challenge
    http-request return content-type text/plain lf-string %[var(txn.proof)] if {{ var(txn.proof) -m found }}
{forwarded}{refuse_blocked}
    http-request set-header X-Forwarded-For %[src]
    http-request set-header X-Real-IP %[src]{find_site}
{redirects}{hold}
    http-request set-var(txn.first) rand({draws}),concat(,txn.farmd_draw),map({first_choices},own){if_drawn}{more_rules}
    default_backend {default_backend}
{frontend_lines}
    http-request set-var(txn.farmd_visitor) src unless {{ var(txn.farmd_visitor) -m found }}
    acl farmd_stream req.hdr(upgrade) -m found
    acl farmd_stream req.hdr(accept) -m beg text/event-stream
{choose_backend}
{sections}
"""
_NO_REUSE = """
    # gunicorn closes an idle connection after 2 s, and HAProxy may keep one that long. A POST could cross that.
    option http-server-close"""
_BACKENDS = """\
backend {requests}
    balance {balance}{no_reuse}
    stick-table type integer size 1 store http_fail_rate(1s)
    http-request set-var(txn.farmd_port) str({port})
    # Repeats that fail, too, may be five a second and a fifth of all requests.
    http-request set-var(txn.futile) int(0),table_http_fail_rate({requests}),sub(5),mul(5)
    http-request set-var(txn.repeats) bool(1) if METH_GET || METH_OPTIONS
    http-request unset-var(txn.repeats) if {{ be_sess_rate,sub(txn.futile) lt 0 }} || {{ var(txn.once) -m found }}
    # `show sess` lists the nice value, so farmd can tell the GETs that would not be retried.
    http-request set-nice 1 if {{ method GET HEAD OPTIONS }} !{{ var(txn.repeats) -m found }}
    http-request disable-l7-retry unless {{ var(txn.repeats) -m found }}
    http-request track-sc2 int(0) if {{ var(txn.repeats) -m found }}{prefer_own}{prefer_drawn}
{request_servers}

backend {streams}
    balance {balance}
    timeout server 1h
    http-request set-var(txn.farmd_port) str({port})
    http-request disable-l7-retry if !METH_GET || {{ var(txn.once) -m found }}{prefer_drawn}
{stream_servers}
"""
_STATIC_BACKEND = """
backend {static}
    balance {balance}
    http-request set-var(txn.farmd_port) str({port})
    http-request disable-l7-retry if {{ var(txn.once) -m found }}{prefer_own}{prefer_drawn}
{servers}
"""
_PREFER_OWN = """
    use-server {own} if {{ var(txn.first) -m str own }} {{ srv_conn({own}) lt {most} }}"""
_PREFER_DRAWN = """
    use-server %[var(txn.first)] if { var(txn.first) -m beg id }"""
_NOT_FOUND_BACKEND = f"""\
backend {_NOT_FOUND}
    http-request return status 404 content-type text/plain string "No site has this name.\\n"
"""
_FIND_SITE = f"""
    http-request set-var(txn.farmd_host) req.fhdr(host),field(1,:),rtrim(.),lower
    http-request set-var(txn.farmd_site) var(txn.farmd_host),map({HOSTS})
    http-request set-var(txn.farmd_draw) var(txn.farmd_site) if {{ var(txn.farmd_site) -m beg site. }}
    acl farmd_secure var(txn.farmd_host),map({SECURE_HOSTS}) -m found"""
_HOLD = f"""
    # After a reload, nobody updates the map of the old process.
    acl farmd_held var(txn.farmd_site,application),map({HOLDS}) -m found
    http-request lua.farmd_hold "{{folder}}" if farmd_held || {{{{ stopping }}}}"""
_TO_HTTPS = """
    acl farmd_plain req.hdr(x-forwarded-proto) -m str http
    http-request redirect prefix https://%[var(txn.farmd_host)]{port} code 301 if farmd_secure farmd_plain METH_GET
    http-request redirect prefix https://%[var(txn.farmd_host)]{port} code 308 if farmd_secure farmd_plain"""
_SET_COOKIE = """
    # `cookie insert` alone would set none where `use-server` has chosen.
    http-request set-var(txn.cookie) req.cook({name})
    acl has_cookie srv_name,strcmp(txn.cookie) eq 0
    http-response add-header Set-Cookie "{name}=%[srv_name]; path=/; HttpOnly; SameSite=Lax{secure}" if !has_cookie
    http-response add-header Cache-Control private if !has_cookie"""
_NO_RETRY = f"""
    acl no_retry path -m beg -f {NO_RETRY_LIST}
    acl no_retry path,url_dec -m beg -f {NO_RETRY_LIST}
    http-request set-var(txn.once) bool(1) if no_retry"""
_HIDE_SYNCTHING = f"""
    http-request return status 404 if {{ path,url_dec -m sub {" ".join(NEVER_SERVED)} }}"""
_REFUSE_BLOCKED = f"""
    acl farmd_blocked src,map_ip({BLOCKED}) -m str {LISTED}
    acl farmd_passing src,map_ip({PASSING}) -m str {LISTED}
    http-request set-log-level silent if farmd_blocked !farmd_passing
    http-request deny if farmd_blocked !farmd_passing"""
_ADDRESS_MASKS = {Affinity.CLIENT_IP: "32,128", Affinity.CLIENT_NETWORK: "24,64"}
"""By affinity, how many bits of an IPv4 and of an IPv6 address choose the node."""
_SECTION = re.compile(r"^[ \t]*(backend|listen|frontend|global|defaults|userlist|resolvers|cache|http-errors)\b", re.M)
_FORGEABLE = ("Forwarded", "X-Forwarded-Host", "X-Forwarded-Port", "X-Forwarded-Proto")


@dataclass(frozen=True, slots=True)
class ProxyBackends:
    """The names of HAProxy's backends for one application."""

    requests: str
    streams: str
    """Among the requests, WebSockets and event streams would make an idle node look busy."""
    static: str
    """Empty if the application has no `static`."""

    @classmethod
    def of(cls, upstream: Upstream) -> ProxyBackends:
        """Return the names for `upstream`. Those of the proxy's `to` are fixed, because `lines` may use them."""
        site = f"site.{upstream.module}"
        static = f"{site}.static" if upstream.static else ""
        return cls("application", "streams", static) if upstream.is_default else cls(site, f"{site}.streams", static)

    @property
    def awaited(self) -> tuple[str, ...]:
        """The backends for whose requests a drain waits. Each has checks, and servers that farmd enables."""
        return (self.requests, self.static) if self.static else (self.requests,)


@dataclass(frozen=True, slots=True)
class ProxySite:
    """The settings of one node's HAProxy. Changing them takes a reload, except for `addresses`."""

    module: str
    settings: ProxySettings
    binds: Sequence[tuple[str, int]]
    me: NodeId
    addresses: Mapping[NodeId, Address]
    folder: Path
    upstreams: Sequence[Upstream]
    own_certificates: Path
    """The folder of the certificates that were given to host names."""
    plain_hosts: frozenset[str]
    """The host names of the sites that are meant to be plain HTTP."""

    @classmethod
    def of(cls, config: FarmConfig, module: ModuleConfig) -> ProxySite:
        """Build this node's proxy settings for `module`, which must have a `[proxy]` table."""
        assert module.proxy is not None
        binds = sorted({(config.local_address_for(str(rule.vip)), rule.ports[0]) for rule in module.rules})
        addresses = {node.id: node.addresses[0] for node in config.nodes}
        folder = config.run_dir / "proxy" / module.name
        behind = upstreams(module, config.modules)
        own, plain = own_certificates_folder(config), plain_hosts(config)
        return cls(module.name, module.proxy, binds, config.me.id, addresses, folder, behind, own, plain)

    @property
    def has_tls(self) -> bool:
        """Whether the proxy listens on an HTTPS port, and so serves certificates."""
        return any(port in HTTPS_PORTS for _, port in self.binds)

    @property
    def hosts(self) -> dict[str, str]:
        """The host names of all sites, each with the backend for its requests."""
        return {host: ProxyBackends.of(upstream).requests for upstream in self.upstreams for host in upstream.hosts}

    @property
    def holds_folder(self) -> Path:
        """The folder of the hold files. Only root may enter `folder`."""
        return self.folder.parent.with_name("holds") / self.module

    @property
    def needs_certificate(self) -> bool:
        """Whether the proxy cannot run without a certificate. With sites it can: they get theirs through it."""
        is_only_tls = all(port in HTTPS_PORTS for _, port in self.binds)
        return is_only_tls or (self.has_tls and bool(self.settings.module) and not self.hosts)


Routings = Mapping[str, ProxyRouting]
"""By the backend of an application's requests, where they go. An application that is missing gets none."""


def own_certificates_folder(config: FarmConfig) -> Path:
    """Return the folder of the certificates that were given to host names. A removed node empties it."""
    return secrets_file("", config.state_dir).parent


def plain_hosts(config: FarmConfig) -> frozenset[str]:
    """Return the host names of the sites with `https = false`."""
    sites = [module.site for module in config.modules if module.site]
    return frozenset(host for site in sites if not site.https for host in site.hosts)


def keeps_addresses(upstream: Upstream) -> bool:
    """Return whether a hash of the client's address chooses the node of `upstream`, and not the nodes' load."""
    return upstream.affinity in _ADDRESS_MASKS


def server_name(node: NodeId) -> str:
    """Return the name of `node` in HAProxy, its log and the cookie. It is the same in all proxies."""
    return f"id{node}"


def first_choices(routings: Routings) -> dict[str, str]:
    """Return the entries of the map `FIRST_CHOICES`: for each random draw, the preferred server or "any".

    A site's draws end in the name of its backend.
    """
    entries = {}
    for backend, routing in routings.items():
        suffix = backend if backend.startswith("site.") else ""
        for draw, node in routing.first_choices.items():
            entries[f"{draw}{suffix}"] = "any" if node is None else server_name(node)
    return entries


def render(site: ProxySite, routings: Routings, digest: str, *, has_certificates: bool = True) -> str:
    """Return the text of haproxy.cfg for `site`. The servers of an application that `routings` lacks are disabled.

    `digest` becomes HAProxy's `description`, by which farmd tells which files a running process has loaded. Unless it
    `has_certificates`, its HTTPS ports refuse each handshake.
    """
    settings = site.settings
    # HAProxy takes an empty list of certificates only with `strict-sni`.
    tls = f" ssl crt-list {CERTIFICATE_LIST} alpn h2,http/1.1{'' if has_certificates else ' strict-sni'}"
    binds = [f"    bind {host}:{port}{tls if port in HTTPS_PORTS else ''}" for host, port in site.binds]
    section = _SECTION.search(settings.lines)
    frontend_end = section.start() if section else len(settings.lines)
    frontend_lines = settings.lines[:frontend_end]
    if site.hosts:  # A site is redirected only once it has a certificate.
        frontend_lines = frontend_lines.replace(REDIRECT_ALL, f"{REDIRECT_ALL} || {{ var(txn.farmd_site) -m found }}")
    backends = [_backend_sections(site, upstream, routings) for upstream in site.upstreams]
    default = next((ProxyBackends.of(upstream).requests for upstream in site.upstreams if upstream.is_default), "")
    is_secure = site.has_tls and not site.plain_hosts  # No browser returns a secure cookie in plain HTTP.
    set_cookie = _SET_COOKIE.format(name=settings.cookie, secure="; Secure" * is_secure) if settings.cookie else ""
    has_uploads = any(upstream.has_uploads for upstream in site.upstreams)
    return _TEXT.format(
        module=site.module,
        digest=digest,
        socket=site.folder / SOCKET,
        timeout_ms=round(1000 * settings.timeout_s),
        client_timeout_ms=max(round(1000 * settings.timeout_s), _LEAST_CLIENT_TIMEOUT_MS),
        own_address=f"{site.addresses[site.me]}:",
        cookie=f"\n    cookie {settings.cookie} insert indirect preserve" if settings.cookie else "",
        backends="\n".join(backends if default else [*backends, _NOT_FOUND_BACKEND]),
        binds="\n".join(binds),
        alive=ALIVE_PATH,
        acme=ACME_PATH,
        challenges=CHALLENGES,
        forwarded="\n".join(f"    {line}" for line in _forwarded_rules(settings.trusted_proxies)),
        refuse_blocked=_REFUSE_BLOCKED if settings.trusted_proxies else "",
        find_site=_site_rules(site),
        redirects=redirect_rules(),
        load_script=f"\n    lua-load {HOLD_SCRIPT}" if site.hosts else "",
        hold=_HOLD.format(folder=site.holds_folder) if site.hosts else "",
        draws=DRAWS,
        first_choices=FIRST_CHOICES,
        if_drawn=f" unless {{ req.cook({settings.cookie}) -m found }}" if settings.cookie else "",
        more_rules=set_cookie + (_NO_RETRY if settings.no_retry else "") + (_HIDE_SYNCTHING if has_uploads else ""),
        default_backend=default or _NOT_FOUND,
        frontend_lines=frontend_lines,
        choose_backend="\n".join(f"    {line}" for line in _backend_rules(site)),
        sections=settings.lines[frontend_end:],
    )


def _site_rules(site: ProxySite) -> str:
    """Return the HAProxy rules that look a request's host name up, and redirect it to HTTPS; "" without any site."""
    if not site.hosts:
        return ""
    if not site.has_tls:
        return _FIND_SITE
    port = min(port for _, port in site.binds if port in HTTPS_PORTS)
    return _FIND_SITE + _TO_HTTPS.format(port="" if port == 443 else f":{port}")


def _backend_rules(site: ProxySite) -> list[str]:
    """Return the HAProxy rules that choose a request's backend, unless that is the default one."""
    lines = []
    for upstream in sorted(site.upstreams, key=lambda upstream: upstream.is_default):
        backends = ProxyBackends.of(upstream)
        if_own = "if" if upstream.is_default else f"if {{ var(txn.farmd_site) -m str {backends.requests} }}"
        lines.append(f"use_backend {backends.streams} {if_own} farmd_stream")
        if upstream.static:
            use_static = f"use_backend {backends.static} {if_own} METH_GET {{ path_beg {' '.join(upstream.static)} }}"
            # While no node's nginx runs, the application is asked.
            lines.append(f"{use_static} {{ nbsrv({backends.static}) gt 0 }}")
            # After a reload, the old process still answers its open connections, but its `nbsrv` is always 0.
            lines.append(f"{use_static} {{ stopping }}")
        if not upstream.is_default:
            lines.append(f"use_backend {backends.requests} {if_own}")
    return lines


def _backend_sections(site: ProxySite, upstream: Upstream, routings: Routings) -> str:
    backends = ProxyBackends.of(upstream)
    routing = routings.get(backends.requests)
    own = server_name(site.me)
    prefer_for_files = _PREFER_OWN.format(own=own, most=_OWN_FILES)
    prefer_own = _PREFER_OWN.format(own=own, most=_OWN_REQUESTS) + f"{prefer_for_files} {{ path_end {_FILES} }}"
    prefer_drawn = _PREFER_DRAWN
    balance = "leastconn"
    if keeps_addresses(upstream):  # A consistent hash is the same in all proxies, and moves few clients at a change.
        balance = f"hash var(txn.farmd_visitor),ipmask({_ADDRESS_MASKS[upstream.affinity]})\n    hash-type consistent"
        prefer_own = prefer_for_files = prefer_drawn = ""
    common = {"balance": balance, "port": upstream.port, "prefer_drawn": prefer_drawn}
    text = _BACKENDS.format(
        **common,
        requests=backends.requests,
        streams=backends.streams,
        prefer_own=prefer_own,
        no_reuse="" if upstream.is_default else _NO_REUSE,
        request_servers=_server_lines(site, upstream, routing, upstream.port),
        stream_servers=_server_lines(site, upstream, routing, upstream.port, tracked=backends.requests),
    )
    if upstream.static:
        servers = _server_lines(site, upstream, routing, upstream.static_port)
        text += _STATIC_BACKEND.format(**common, static=backends.static, prefer_own=prefer_for_files, servers=servers)
    return text


def _server_lines(
    site: ProxySite, upstream: Upstream, routing: ProxyRouting | None, port: int, tracked: str = ""
) -> str:
    """Return the `server` lines of a backend at `port` of `upstream`: one for each node, and spare ones.

    Only the nodes in `routing` are enabled. Their checks only connect: a page that fails or hangs on all nodes must not
    take them all out. With the backend `tracked`, each server has the state of its namesake there instead.
    """
    block = _SLOTS if upstream.is_default else _SITE_SLOTS
    sooner = " downinter 250ms" if upstream.hosts else ""  # Held requests wait for the first good check.
    lines = []
    for node in map(NodeId, range(block * (max(site.addresses) // block + 1))):
        name = server_name(node)
        address = site.addresses.get(node, NO_ADDRESS) if routing else NO_ADDRESS
        words = ["server", name, f"{address}:{port}"]
        words += [f"track {tracked}/{name}"] if tracked else [f"check inter 1s{sooner} fall 2 rise 1"]
        words += [f"cookie {name}"] if site.settings.cookie else []
        if routing and node in routing.weights:
            words.append(f"weight {routing.weights[node]}")
        elif not tracked:
            words.append("disabled")
        lines.append("    " + " ".join(words))
    return "\n".join(lines)


def _forwarded_rules(trusted_proxies: Sequence[str]) -> list[str]:
    """Return the HAProxy rules that accept forwarding headers from `trusted_proxies` only, and delete forged ones.

    Behind a trusted proxy, they also set `src` to the client's address. If none is named, a CDN may still stand in
    front. The address that a request claims then chooses among the serving nodes, and counts for nothing else.
    """
    if trusted_proxies:
        lines = [f"acl is_trusted src {network}" for network in trusted_proxies]
        unless = " unless is_trusted"
    else:
        # The first one: some CDNs and cloud balancers append an address of their own after the visitor's.
        lines = ["http-request set-var(txn.farmd_visitor) req.hdr_ip(x-forwarded-for,1)"]
        unless = ""
    lines += [f"http-request del-header {header}{unless}" for header in _FORGEABLE]
    scheme = "%[ssl_fc,iif(https,http)]"
    lines.append(f"http-request set-header X-Forwarded-Proto {scheme} unless {{ req.hdr(x-forwarded-proto) -m found }}")
    for place in (-1, -2) if trusted_proxies else ():  # One trusted proxy may stand behind another.
        lines.append(f"http-request set-src req.hdr_ip(x-forwarded-for,{place}) if is_trusted")
    return lines
