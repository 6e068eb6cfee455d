# SPDX-License-Identifier: Apache-2.0
"""HAProxy's rules that make an application's redirects name the public URL. Pure.

A web server builds its redirects from its own scheme and port, which no visitor can reach behind a proxy.
"""

from __future__ import annotations

_RULES = r"""    http-request set-var(txn.host) req.fhdr(host)
    http-request set-var(txn.scheme) req.hdr(x-forwarded-proto,1)
    http-request set-var(txn.asked) pathq,bytes(1) if METH_GET
    acl redirects res.fhdr(location) -i -m beg http:// https://
    http-response set-var(txn.inner) var(txn.host),lower,regsub(:\d+$,),concat(:,txn.farmd_port) if redirects
    http-response set-var(txn.page) res.fhdr(location),field(4,/,0) if redirects
    acl to_inner_port res.fhdr(location),field(3,/),lower,strcmp(txn.inner) eq 0
    http-response set-header Location %[res.fhdr(location),field(1,:)]://{public} if redirects to_inner_port
    acl to_plain_http res.fhdr(location) -i -m beg http://
    acl to_same_site res.fhdr(location),field(3,/),strcmp(txn.host) eq 0
    acl came_secure var(txn.scheme) -m str https
    # A page that sends its own visitors to plain HTTP means it, and would else redirect to itself.
    acl to_same_page var(txn.page),strcmp(txn.asked) eq 0
    http-response set-header Location https://{public} if to_plain_http to_same_site came_secure !to_same_page"""


def redirect_rules() -> str:
    """Return HAProxy frontend rules that rewrite an application's redirects to the public scheme and port.

    The backend sets `txn.farmd_port` to the port behind the proxy. The rules change only a `Location` that names the
    site which the visitor asked for.
    """
    return _RULES.format(public="%[var(txn.host)]/%[var(txn.page)]")
