# SPDX-License-Identifier: Apache-2.0
"""farmd orders certificates within the authority's limits. tests/servers/test_host_names.py runs certbot itself."""

import os

from farmd.config.module.acme_accounts import LETS_ENCRYPT, find_accounts
from farmd.proxy.certificate_orders import HostOrders, failure_cause, next_host

HOUR_S = 3600


def failing_orders(hosts, seconds, addresses_at=lambda now_s: []):
    """Return the time and the name of each order, if all fail, and each takes 30 seconds."""
    records, orders = {}, []
    for now_s in range(0, seconds, 30):
        addresses = dict.fromkeys(hosts, addresses_at(now_s))
        if host := next_host(addresses, records, now_s):
            records[host] = records.get(host, HostOrders()).with_order(now_s, addresses[host])
            orders.append((now_s, host))
    return orders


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
    failed = {"a": HostOrders().with_order(0, [])}
    assert next_host({"a": ["192.0.2.1"], "b": [], "c": ["192.0.2.1"]}, failed, HOUR_S) == "c"
    assert next_host({"a": ["192.0.2.1"], "b": []}, failed, HOUR_S) == "b"


def test_the_cause_is_the_authoritys_own_or_else_certbots_last_words():
    problem = "  Domain: a.example\n  Type:   dns\n  Detail: DNS problem: NXDOMAIN looking up A\n\nHint: ...\n"
    assert failure_cause(problem) == "DNS problem: NXDOMAIN looking up A"
    assert failure_cause("Another instance\nis running.\nAsk for help or search\n") == "Another instance is running"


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
