# SPDX-License-Identifier: Apache-2.0
"""The lines of a virtual server that keepalived skips with a message in its log, so that the import skips them, too."""

from __future__ import annotations

from farmd.config.keepalived.claims import Unneeded
from farmd.config.keepalived.statements import ConfStatement

_SERVERS = ("virtual_server", "real_server")
_PAGES = ("HTTP_GET", "SSL_GET")
_CONNECTING = (*_PAGES, "TCP_CHECK", "SMTP_CHECK", "DNS_CHECK", "UDP_CHECK", "PING_CHECK", "host")
_PACED = (*_SERVERS, *_CONNECTING, "MISC_CHECK")
KNOWN_IN = {
    **dict.fromkeys(("lb_kind", "lb_algo", "lvs_sched", "protocol", "persistence_timeout"), ("virtual_server",)),
    **dict.fromkeys(("lvs_method", "weight"), _SERVERS),
    **dict.fromkeys(("retry", "delay_loop", "delay_before_retry"), _PACED),
    **dict.fromkeys(("connect_ip", "connect_port"), _CONNECTING),
    **dict.fromkeys(("nb_get_retry", "url"), _PAGES),
    **dict.fromkeys(("path", "status_code", "digest", "regex"), ("url",)),
    **dict.fromkeys(("misc_timeout", "misc_dynamic", "user"), ("MISC_CHECK",)),
    **dict.fromkeys(("host", "helo_name"), ("SMTP_CHECK",)),
    **dict.fromkeys(("name", "type"), ("DNS_CHECK",)),
    "connect_timeout": (*_SERVERS, *_CONNECTING),
    "virtualhost": (*_SERVERS, *_PAGES, "url"),
    "require_reply": ("UDP_CHECK",),
}
"""The blocks in which keepalived knows each word that the import reads."""
_SCHEDULERS = ("rr", "wrr", "lc", "wlc", "lblc", "lblcr", "sh", "mh", "dh", "fo", "ovf", "sed", "nq", "twos")
VALUES = {
    **dict.fromkeys(("lb_algo", "lvs_sched"), _SCHEDULERS),
    **dict.fromkeys(("lb_kind", "lvs_method"), ("NAT", "DR", "TUN")),
    "protocol": ("TCP", "UDP", "SCTP"),
}


def skip_ignored(holder: ConfStatement) -> None:
    """Mark what keepalived ignores in the block of `holder`, at any depth. `all` and `last` then leave it out."""
    if holder.keyword not in (*_PACED, "url"):
        return
    for statement in holder.block:
        word = statement.keyword
        if word in KNOWN_IN and holder.keyword not in KNOWN_IN[word]:
            statement.mark_claimed(Unneeded.MISPLACED, block=holder.keyword)
        elif word in VALUES and _normalized_value(statement) not in VALUES[word]:
            statement.mark_claimed(Unneeded.UNKNOWN_VALUE)
        else:
            skip_ignored(statement)
            continue
        statement.is_ignored = True
        statement.block.clear()


def _normalized_value(statement: ConfStatement) -> str:
    return statement.value.upper() if statement.keyword == "protocol" else statement.value
