# SPDX-License-Identifier: Apache-2.0
"""HAProxy's rules that make an application's redirects name the public URL. Pure.

A web server builds its redirects from its own scheme and port, which no visitor can reach behind a proxy.
"""

from __future__ import annotations

_RULES = r"""
    http-request set-var(txn.host) req.fhdr(host)
    http-request set-var(txn.scheme) req.hdr(x-forwarded-proto,1)
    http-request set-var(txn.asked) pathq if METH_GET
    acl redirects res.fhdr(location) -m found
    http-response set-var(txn.inner) 'var(txn.host),lower,regsub(":[0-9]+$",),concat(:{port})' if redirects
    acl to_inner_port 'res.fhdr(location),lower,regsub("^https?://([^/?#]+).*","\1"),strcmp(txn.inner)' eq 0
    http-response replace-header Location '^([^/]+//)[^/?#]+(.*)' \1%[var(txn.host)]\2 if to_inner_port
    http-response set-var(txn.plain) var(txn.host),lower if redirects {{ var(txn.scheme) -m str https }}
    acl to_plain_http 'res.fhdr(location),lower,regsub("^http://([^/?#]+).*","\1"),strcmp(txn.plain)' eq 0
    # A page that sends its own visitors to plain HTTP means it, and would else redirect to itself.
    acl to_same_page 'res.fhdr(location),regsub("^[^/]+//[^/?#]+",),strcmp(txn.asked)' eq 0
    http-response replace-header Location ^[^:/]+(://.*) https\1 if to_plain_http !to_same_page"""


def redirect_rules(application_port: int) -> str:
    """Return the frontend's rules. They change only a `Location` that names the site which the visitor asked for."""
    return _RULES.format(port=application_port).lstrip("\n")
