# SPDX-License-Identifier: Apache-2.0
"""The files of one HAProxy, for versions 2.6 to 3.0. Pure.

No path that a person has named stands in them. Their other values are numbers, addresses and validated names.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from farmd.config.farm.values import HTTPS_PORTS, FarmConfig
from farmd.config.module.proxying import ALIVE_PATH, upstreams
from farmd.config.module.values import ModuleConfig, ProxySettings
from farmd.model.cluster.nodes import NodeId
from farmd.model.network.rules import Address, Affinity
from farmd.proxy.redirects import redirect_rules
from farmd.proxy.routing import DRAWS, ProxyRouting

CONFIG_FILE = "haproxy.cfg"
FIRST_CHOICES = "first-choices.map"
CHALLENGES = "challenges.map"
BLOCKED = "blocked.map"
PASSING = "passing.map"
"""The networks that pass although a block contains them: the nodes, and those that a person has allowed."""
LISTED = "listed"
"""The value of a network in `BLOCKED` or `PASSING`."""
CERTIFICATE_LIST = "tls.list"
NO_RETRY_LIST = "no-retry.list"
SOCKET = "admin.sock"
REQUESTS = "application"
STREAMS = "streams"
"""The two backends. Among the requests, WebSockets and event streams would make an idle node look busy."""
NO_ADDRESS = "0.0.0.0"
_OWN_REQUESTS = 2
"""With so many requests under way, the own node counts as busy. It also has other proxies' requests, which this one
does not see."""
_OWN_FILES = 32
"""The same for a request of a file. A browser asks for many at once, and each costs less than a hop to another node."""
_FILES = ".css .js .mjs .svg .png .jpg .jpeg .gif .webp .avif .ico .woff .woff2"
_SLOTS = 16
"""Servers come in blocks of so many, by the nodes' numbers. So a node that joins needs no reload."""
_LEAST_CLIENT_TIMEOUT_MS = 75_000
_ACME = "/.well-known/acme-challenge/"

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
    tune.http.maxhdr 500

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
    balance {balance}
    retries 1
    option redispatch 1
    # Not after a timeout, be it this one or the web server's 504: a slow page would only run twice.
    retry-on conn-failure empty-response junk-response 500 502 503
    http-reuse always
    # Idle connections are closed before the application closes them, which a POST could cross.
    default-server source {own_address} pool-purge-delay 500ms{cookie}

backend {requests}
    stick-table type integer size 1 store http_fail_rate(1s)
    # Repeats that fail, too, may be five a second and a fifth of all requests.
    http-request set-var(txn.futile) int(0),table_http_fail_rate({requests}),sub(5),mul(5)
    http-request set-var(txn.repeats) bool(1) if METH_GET || METH_OPTIONS
    http-request unset-var(txn.repeats) if {{ be_sess_rate,sub(txn.futile) lt 0 }} || {{ var(txn.once) -m found }}
    # `show sess` lists the nice value, so farmd can tell the GETs that would not be retried.
    http-request set-nice 1 if {{ method GET HEAD OPTIONS }} !{{ var(txn.repeats) -m found }}
    http-request disable-l7-retry unless {{ var(txn.repeats) -m found }}
    http-request track-sc2 int(0) if {{ var(txn.repeats) -m found }}
    use-server {own} if {{ var(txn.first) -m str own }} {{ srv_conn({own}) lt {own_requests} }}
    use-server {own} if {{ var(txn.first) -m str own }} {{ srv_conn({own}) lt {own_files} }} {{ path_end {files} }}
    use-server %[var(txn.first)] if {{ var(txn.first) -m beg id }}
{request_servers}

backend {streams}
    timeout server 1h
    http-request disable-l7-retry if !METH_GET || {{ var(txn.once) -m found }}
    use-server %[var(txn.first)] if {{ var(txn.first) -m beg id }}
{stream_servers}

frontend site
{binds}
    http-request return status 200 if {{ path {alive} }} {{ src_is_local }}
    acl is_challenge path_beg {acme}
    http-request set-var(txn.proof) path,field(4,/),map({challenges}) if is_challenge
    http-request return content-type text/plain lf-string %[var(txn.proof)] if {{ var(txn.proof) -m found }}
{forwarded}{refuse_blocked}
    http-request set-header X-Forwarded-For %[src]
    http-request set-header X-Real-IP %[src]
{redirects}
    http-request set-var(txn.first) rand({draws}),map_int({first_choices},own){if_drawn}{set_cookie}{no_retry}
    default_backend {requests}
{frontend_lines}
    use_backend {streams} if {{ req.hdr(upgrade) -m found }} || {{ req.hdr(accept) -m beg text/event-stream }}
{sections}
"""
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
class ProxySite:
    """The settings of one node's HAProxy. Changing them takes a reload, except for `addresses`."""

    module: str
    settings: ProxySettings
    binds: Sequence[tuple[str, int]]
    me: NodeId
    addresses: Mapping[NodeId, Address]
    folder: Path
    affinity: Affinity = Affinity.CLIENT_IP_PORT

    @classmethod
    def of(cls, config: FarmConfig, module: ModuleConfig) -> ProxySite:
        """Build this node's proxy settings for `module`, which must have a `[proxy]` table."""
        assert module.proxy is not None
        binds = sorted({(config.local_address_for(str(rule.vip)), rule.ports[0]) for rule in module.rules})
        addresses = {node.id: node.addresses[0] for node in config.nodes}
        folder = config.run_dir / "proxy" / module.name
        affinity = next((app.affinity for app in upstreams(module, config.modules)), Affinity.CLIENT_IP_PORT)
        return cls(module.name, module.proxy, binds, config.me.id, addresses, folder, affinity)

    @property
    def keeps_addresses(self) -> bool:
        """Whether a hash of the client's address chooses the node, and not the nodes' load."""
        return self.affinity in _ADDRESS_MASKS

    @property
    def has_tls(self) -> bool:
        """Whether the proxy listens on an HTTPS port, and so needs certificates."""
        return any(port in HTTPS_PORTS for _, port in self.binds)

    @property
    def slots(self) -> list[NodeId]:
        """The node ids for which HAProxy has a server, including spare ones for nodes that may join."""
        return [NodeId(number) for number in range(_SLOTS * (max(self.addresses) // _SLOTS + 1))]


def server_name(node: NodeId) -> str:
    """Return the name of `node` in HAProxy, its log and the cookie. It is the same in all proxies."""
    return f"id{node}"


def first_choices(routing: ProxyRouting) -> dict[str, str]:
    """Return the entries of the map `FIRST_CHOICES`: for each random draw, the preferred server or "any"."""
    return {str(draw): "any" if node is None else server_name(node) for draw, node in routing.first_choices.items()}


def render(site: ProxySite, routing: ProxyRouting | None, digest: str) -> str:
    """Return the text of haproxy.cfg for `site`. Without `routing`, all servers are disabled.

    `digest` becomes HAProxy's `description`, by which farmd tells which files a running process has loaded.
    """
    settings = site.settings
    binds = []
    for host, port in site.binds:
        tls = f" ssl crt-list {CERTIFICATE_LIST} alpn h2,http/1.1" if port in HTTPS_PORTS else ""
        binds.append(f"    bind {host}:{port}{tls}")
    section = _SECTION.search(settings.lines)
    frontend_end = section.start() if section else len(settings.lines)
    return _TEXT.format(
        module=site.module,
        digest=digest,
        socket=site.folder / SOCKET,
        timeout_ms=round(1000 * settings.timeout_s),
        client_timeout_ms=max(round(1000 * settings.timeout_s), _LEAST_CLIENT_TIMEOUT_MS),
        own_address=f"{site.addresses[site.me]}:",
        cookie=f"\n    cookie {settings.cookie} insert indirect preserve" if settings.cookie else "",
        set_cookie=_SET_COOKIE.format(name=settings.cookie, secure="; Secure" * site.has_tls)
        if settings.cookie
        else "",
        balance=_balance(site),
        if_drawn=_draw_condition(site),
        refuse_blocked=_REFUSE_BLOCKED if settings.trusted_proxies else "",
        no_retry=_NO_RETRY if settings.no_retry else "",
        requests=REQUESTS,
        streams=STREAMS,
        own=server_name(site.me),
        own_requests=_OWN_REQUESTS,
        own_files=_OWN_FILES,
        files=_FILES,
        request_servers=_server_lines(site, routing, REQUESTS),
        stream_servers=_server_lines(site, routing, STREAMS),
        binds="\n".join(binds),
        alive=ALIVE_PATH,
        acme=_ACME,
        challenges=CHALLENGES,
        forwarded="\n".join(f"    {line}" for line in _forwarded_rules(settings.trusted_proxies)),
        redirects=redirect_rules(settings.port),
        draws=DRAWS,
        first_choices=FIRST_CHOICES,
        frontend_lines=settings.lines[:frontend_end],
        sections=settings.lines[frontend_end:],
    )


def _balance(site: ProxySite) -> str:
    """Return the arguments of HAProxy's `balance` directive: a hash of the client's address, or `leastconn`.

    A consistent hash is the same in all proxies, and moves few clients at a change.
    """
    if site.keeps_addresses:
        return f"hash src,ipmask({_ADDRESS_MASKS[site.affinity]})\n    hash-type consistent"
    return "leastconn"


def _draw_condition(site: ProxySite) -> str:
    """Return the HAProxy condition that ends the rule which draws a request's preferred server; "" for always.

    There is no draw if a hash of the address chooses the node, nor for a request with the proxy's cookie.
    """
    if site.keeps_addresses:
        return " if FALSE"  # The rule stays, because farmd reads its map.
    return f" unless {{ req.cook({site.settings.cookie}) -m found }}" if site.settings.cookie else ""


def _server_lines(site: ProxySite, routing: ProxyRouting | None, backend: str) -> str:
    """Return the `server` lines of an HAProxy `backend`, one for each node id in `site.slots`.

    Only the nodes in `routing` are enabled. Their checks only connect: a page that fails or hangs on all nodes must not
    take them all out.
    """
    lines = []
    for node in site.slots:
        name = server_name(node)
        address = site.addresses.get(node, NO_ADDRESS) if routing else NO_ADDRESS
        words = ["server", name, f"{address}:{site.settings.port}"]
        words += ["check inter 1s fall 2 rise 1"] if backend == REQUESTS else [f"track {REQUESTS}/{name}"]
        words += [f"cookie {name}"] if site.settings.cookie else []
        if routing and node in routing.weights:
            words.append(f"weight {routing.weights[node]}")
        elif backend == REQUESTS:
            words.append("disabled")
        lines.append("    " + " ".join(words))
    return "\n".join(lines)


def _forwarded_rules(trusted_proxies: Sequence[str]) -> list[str]:
    """Return the HAProxy rules that accept forwarding headers from `trusted_proxies` only, and delete forged ones.

    Behind a trusted proxy, they also set `src` to the client's address.
    """
    lines = []
    unless = ""
    if trusted_proxies:
        lines += [f"acl is_trusted src {network}" for network in trusted_proxies]
        unless = " unless is_trusted"
    lines += [f"http-request del-header {header}{unless}" for header in _FORGEABLE]
    scheme = "%[ssl_fc,iif(https,http)]"
    lines.append(f"http-request set-header X-Forwarded-Proto {scheme} unless {{ req.hdr(x-forwarded-proto) -m found }}")
    for place in (-1, -2) if trusted_proxies else ():  # One trusted proxy may stand behind another.
        lines.append(f"http-request set-src req.hdr_ip(x-forwarded-for,{place}) if is_trusted")
    return lines
