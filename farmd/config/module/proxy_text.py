# SPDX-License-Identifier: Apache-2.0
"""Writes the module.toml of a new proxy. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address

from farmd.model.network.rules import Affinity

PROXY_MODULE = "proxy"
"""The name of the template, and the usual name of its module."""
WEB_PORTS = ("80/tcp", "443/tcp")
REDIRECT_ALL = "http-request redirect scheme https code 301 unless { req.hdr(x-forwarded-proto) https }"


def proxy_module_text(vip: str, ports: Sequence[str] = WEB_PORTS, to: str = "") -> str:
    """Return the module.toml of a proxy at `ports` of `vip`, before all modules that have a `[site]`.

    `to`, as `MODULE:PORT`, gets the requests for all other host names. Without `to`, port 443 needs no certificate
    yet. Raises ValueError if `vip` is no address.
    """
    numbers = [int(text.partition("/")[0]) for text in ports]
    behind = to.partition(":")[0] or "each module that has a [site]"
    lines = [f"# HAProxy on every node, before {behind}", "", "[proxy]"]
    if to:
        lines.append(f'to = "{to}"')
    if to and {80, 443} <= set(numbers):
        lines.append(f"lines = '''\n{REDIRECT_ALL}\n'''")
    lines += ["", "[[vip]]", f'address = "{ip_address(vip)}"']
    for number, text in zip(numbers, ports, strict=True):
        lines += ["", "[[rule]]", f"port = {number}", f'affinity = "{Affinity.CLIENT_IP_PORT}"']
        lines += ['protocol = "udp"'] if text.endswith("/udp") else []
    return "\n".join(lines) + "\n"
