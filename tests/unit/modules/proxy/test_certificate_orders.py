# SPDX-License-Identifier: Apache-2.0
"""farmd orders certificates within the authority's limits. tests/servers/test_host_names.py runs certbot itself."""

import os

import pytest

from farmd.config.module.acme_accounts import LETS_ENCRYPT, find_accounts
from farmd.modules.proxy.certificate_orders import HostOrders, OrderFailure, next_order, read_failure

HOUR_S = 3600
MANY = [f"name{number}.example.com" for number in range(100)]
REFUSAL = """Exiting abnormally:
Traceback (most recent call last):
  File "acme/client.py", line 1, in _check_response
acme.messages.Error: urn:ietf:params:acme:error:{}

During handling of the above exception, another exception occurred:

AttributeError: can't set attribute
Ask for help or search for solutions
"""
"""As certbot 2.1 writes it under Python 3.11."""
LIMIT = REFUSAL.format('rateLimited :: too many certificates (50) already issued for "example.com" in the last 168h')


def play(hosts, seconds, authority, addresses_at=lambda now_s: []):
    """Return the time and the order of each try, and the names left lacking. Each try takes 30 seconds.

    `authority` returns the names in the certificate of an order, and certbot's output.
    """
    lacking, records, failures, orders = list(hosts), {}, {}, []
    for now_s in range(0, seconds, 30):
        addresses = dict.fromkeys(lacking, addresses_at(now_s))
        if order := next_order(addresses, records, failures, hosts, now_s):
            orders.append((now_s, order))
            issued, output = authority(order, now_s)
            lacking = [host for host in lacking if host not in issued]
            for host in order.hosts:
                records[host] = records.get(host, HostOrders()).with_order(now_s, addresses[host], order.name)
                failures[host] = read_failure(output, host)
    return orders, lacking


def failing_orders(hosts, seconds, addresses_at=lambda now_s: []):
    orders, _ = play(hosts, seconds, lambda *_: ((), ""), addresses_at)
    return [(time_s, order.name) for time_s, order in orders]


def most_within(orders, span_s):
    return max(sum(first_s <= time_s < first_s + span_s for time_s, _ in orders) for first_s, _ in orders)


def test_a_name_that_keeps_failing_is_tried_soon_and_then_daily():
    orders = failing_orders(["a"], 10 * 24 * HOUR_S)
    assert [time_s for time_s, _ in orders[:3]] == [0, 120, 360]
    assert (most_within(orders, HOUR_S), orders[-1][0] - orders[-2][0]) == (4, 24 * HOUR_S)


def test_new_addresses_bring_a_try_at_once_but_only_four_in_an_hour():
    orders = failing_orders(["a"], 100 * HOUR_S, lambda now_s: ["192.0.2.1"] if now_s >= 90 * HOUR_S else [])
    assert (90 * HOUR_S, "a") in orders
    assert most_within(failing_orders(["a"], 5 * HOUR_S, lambda now_s: [str(now_s)]), HOUR_S) == 4


def test_a_hundred_failing_names_leave_orders_for_the_others():
    orders = failing_orders([f"name{number}" for number in range(100)], 12 * HOUR_S)
    assert len({host for _, host in orders[:100]}) == 100
    assert most_within(orders, 3 * HOUR_S) < 250


def test_a_new_name_comes_before_a_failed_one_and_one_in_the_dns_first():
    failed = {"a": HostOrders().with_order(0, [], "a")}
    assert next_order({"a": ["192.0.2.1"], "b": [], "c": ["192.0.2.1"]}, failed, {}, "abc", HOUR_S).hosts == ("c",)
    assert next_order({"a": ["192.0.2.1"], "b": []}, failed, {}, "ab", HOUR_S).hosts == ("b",)


def test_only_the_names_of_a_crowded_domain_share_certificates():
    few = [f"name{number}.example.org" for number in range(20)]
    orders, lacking = play([*MANY, *few], HOUR_S, lambda order, _: (order.hosts, ""))
    assert (sorted(len(order.hosts) for _, order in orders), lacking) == ([1] * 20 + [25] * 4, [])
    assert {order.name for _, order in orders} & {*MANY, *few} == set(few)


def test_a_name_for_which_the_whole_order_is_refused_is_ordered_alone():
    def authority(order, _):
        if MANY[1] in order.hosts:
            return (), REFUSAL.format(f'rejectedIdentifier :: Cannot issue for "{MANY[1]}": forbidden by policy')
        return order.hosts, ""

    orders, lacking = play(MANY, 600, authority)
    assert (lacking, orders[-1][1].hosts) == ([MANY[1]], (MANY[1],))


@pytest.mark.parametrize(("count", "hours"), [(15, 9), (100, 48)])
def test_names_that_wait_for_the_limit_of_their_domain_share_the_next_certificates(count, hours):
    issued = []

    def authority(order, now_s):
        if len(issued) >= now_s // (202 * 60):
            return (), LIMIT
        issued.append(order)
        return order.hosts, ""

    assert play(MANY[:count], hours * HOUR_S, authority, lambda _: ["192.0.2.1"])[1] == []


@pytest.mark.parametrize("word", ["Domain", "Identifier"])
def test_the_cause_is_the_authoritys_own_for_that_name_or_else_certbots_last_words(word):
    problems = "".join(f"\n  {word}: {name}.example\n  Type:   dns\n  Detail: no A for {name}\n" for name in "ab")
    assert read_failure(problems, "b.example") == OrderFailure("no A for b")
    assert read_failure("Another instance\nis running.\nAsk for help\n", "a").cause == "Another instance is running"
    limited = read_failure(LIMIT, "example.com")
    assert (limited.is_limited, limited.is_rejected) == (True, False)


def test_the_newest_account_comes_last_and_those_of_dry_runs_do_not_count(tmp_path):
    assert find_accounts(tmp_path) == []
    servers = ("ca.example:14000/acme/dir", LETS_ENCRYPT[8:], "acme-staging-v02.api.letsencrypt.org/directory")
    for number, server in enumerate(servers):
        (folder := tmp_path / "accounts" / server / f"id{number}").mkdir(parents=True)
        (folder / "regr.json").touch()
        os.utime(folder / "regr.json", (number, number))
    assert [(account.server, account.ident) for account in find_accounts(tmp_path)] == [
        ("https://ca.example:14000/acme/dir", "id0"),
        (LETS_ENCRYPT, "id1"),
    ]
