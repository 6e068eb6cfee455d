# SPDX-License-Identifier: Apache-2.0
"""Decides for which host names to ask the certificate authority next, within its rate limits. Pure.

Let's Encrypt allows five failed validations for a name in an hour, and 300 orders for an account in three hours. It
pauses a name that fails several times a day for months. It issues 50 certificates a week for a registered domain,
however many names each has. A renewal with the same names does not count.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

_HOUR_S = 3600.0
_FIRST_PAUSE_S = 120.0
_LONGEST_PAUSE_S = 24 * _HOUR_S
_HOURLY_FOR_NAME = 4
_HOURLY_RETRIES = 40
"""For all names together. The account's other orders are left for first tries and renewals."""
_MOST_ALONE = 20
"""The names of a domain that has more share certificates. The rest of its 50 are left for others who use it."""
_MOST_SHARING = 25
"""Each profile of Let's Encrypt allows so many names in a certificate."""
_DETAIL = re.compile(r"^ *(?:Domain|Identifier): (\S+)\n *Type: .*\n *Detail: (.+)", re.MULTILINE)
_ORDER_ERROR = re.compile(r"^acme\.messages\.Error: (?:urn:\S+ :: )?(.+)", re.MULTILINE)
_NOISE = ("  ", "Ask for help", "Exiting abnormally", "Traceback")
_DOMAIN_LIMIT = re.compile(r"too many certificates (\(\d+\) )?already issued for \"")
_MOST_CHARACTERS = 300


@dataclass(frozen=True, slots=True)
class HostOrders:
    """The orders for one host name that have brought no certificate yet."""

    count: int = 0
    times_s: tuple[float, ...] = ()
    """The Unix times of the latest ones."""
    addresses: tuple[str, ...] = ()
    """The name's addresses at the latest one, by this node's resolver."""
    certificate: str = ""
    """The `CertificateOrder.name` of the latest one. Release 7227c079 has none: it is the host name."""

    def with_order(self, now_s: float, addresses: Sequence[str], certificate: str) -> HostOrders:
        """Return this record after an order of `certificate` at the Unix time `now_s`, with these `addresses`."""
        return HostOrders(self.count + 1, (*self.times_s, now_s)[-_HOURLY_FOR_NAME:], tuple(addresses), certificate)

    def times_in_last_hour(self, now_s: float) -> list[float]:
        """Return the times of the orders in the hour before `now_s`."""
        return [time_s for time_s in self.times_s if abs(now_s - time_s) < _HOUR_S]  # The clock may be set back.

    def may_join(self, now_s: float) -> bool:
        """Return whether the name may be part of another name's order, although its own pause has not passed."""
        is_rested = abs(now_s - self.times_s[-1]) >= _FIRST_PAUSE_S
        return is_rested and len(self.times_in_last_hour(now_s)) < _HOURLY_FOR_NAME

    def is_due(self, now_s: float, addresses: Sequence[str]) -> bool:
        """Return whether to order again: the name has got new `addresses`, or a pause has passed that doubles."""
        if len(self.times_in_last_hour(now_s)) >= _HOURLY_FOR_NAME:
            return False
        pause_s = min(_FIRST_PAUSE_S * 2 ** min(self.count - 1, 20), _LONGEST_PAUSE_S)
        return bool(set(addresses) - set(self.addresses)) or abs(now_s - self.times_s[-1]) >= pause_s


@dataclass(frozen=True, slots=True)
class OrderFailure:
    """Why an order has brought no certificate for a host name."""

    cause: str
    is_limited: bool = False
    """The name's domain has had all its certificates for now."""
    is_rejected: bool = False
    """The authority has refused the whole order because of this name, so certbot could not leave the name out."""


@dataclass(frozen=True, slots=True)
class CertificateOrder:
    """The host names for which to order one certificate."""

    hosts: tuple[str, ...]

    @property
    def name(self) -> str:
        """certbot's name of the certificate.

        A shared one has no host's name: an order for that host alone would replace it, and the other names would go.
        """
        if len(self.hosts) == 1:
            return self.hosts[0]
        checksum = hashlib.sha256(" ".join(sorted(self.hosts)).encode()).hexdigest()
        return f"{_domain(self.hosts[0])}_{checksum[:8]}"

    def certbot_options(self) -> list[str]:
        """Return the options for `certbot certonly`."""
        # Without its traceback, the certbot of Debian 12 hides why the authority has refused an order.
        options = ["--debug", "--cert-name", self.name, "--domain", ",".join(self.hosts)]
        # certbot stores this option. So a name that fails is left out at a renewal, too, and is then ordered anew.
        return [*options, "--allow-subset-of-names"] if len(self.hosts) > 1 else options


def next_order(
    addresses: Mapping[str, Sequence[str]],
    orders: Mapping[str, HostOrders],
    failures: Mapping[str, OrderFailure],
    all_hosts: Collection[str],
    now_s: float,
) -> CertificateOrder | None:
    """Return the certificate to order at the Unix time `now_s`, or None.

    `addresses` has each name that lacks a certificate, with what it resolves to. `failures` has the end of each name's
    latest order, and `all_hosts` the names of all sites. Names without an earlier order come first, and among equals
    those that resolve. A name that this node cannot resolve is tried too: the authority's resolver may know it.
    """
    recent_times_s = {time_s for record in orders.values() for time_s in record.times_in_last_hour(now_s)}
    may_retry = len(recent_times_s) < _HOURLY_RETRIES
    hosts = sorted(addresses, key=lambda host: (orders.get(host, HostOrders()).count, not addresses[host], host))
    due = [host for host in hosts if host not in orders or (may_retry and orders[host].is_due(now_s, addresses[host]))]
    if not due:
        return None
    first, domain = due[0], _domain(due[0])
    rejected = {host for host, failure in failures.items() if failure.is_rejected}
    is_crowded = sum(_domain(host) == domain for host in all_hosts) > _MOST_ALONE
    is_limited = first in failures and failures[first].is_limited
    if first in rejected or not (is_crowded or is_limited):
        return CertificateOrder((first,))
    # Names that are not due come along. Else each would take a certificate at the end of its own pause.
    early = [host for host in hosts if host in orders and addresses[host] and orders[host].may_join(now_s)]
    sharing = [host for host in dict.fromkeys([*due, *early]) if _domain(host) == domain and host not in rejected]
    return CertificateOrder(tuple(sharing[:_MOST_SHARING]))


def _domain(host: str) -> str:
    """Return the last two labels of `host`. All names of a registered domain have the same, also below `co.uk`."""
    return ".".join(host.split(".")[-2:])


def read_failure(output: str, host: str) -> OrderFailure:
    """Return why certbot, by its `output`, has got no certificate for `host`."""
    details = dict(_DETAIL.findall(output))
    if host in details:
        return OrderFailure(details[host][:_MOST_CHARACTERS].rstrip(". "))
    if not (order_errors := _ORDER_ERROR.findall(output)):
        lines = [line for line in output.splitlines() if not line.startswith(_NOISE)]
        return OrderFailure(" ".join(" ".join(lines).split())[-_MOST_CHARACTERS:].rstrip(". "))
    order_error = order_errors[-1]
    is_limited = _DOMAIN_LIMIT.search(order_error) is not None
    is_named = host in (word.rstrip(".") for word in re.findall(r"[\w.-]+", order_error))
    cause = order_error[:_MOST_CHARACTERS].rstrip(". ")
    return OrderFailure(cause, is_limited, is_rejected=is_named and not is_limited)
