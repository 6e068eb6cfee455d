# SPDX-License-Identifier: Apache-2.0
"""One of three servers runs out of something. Its clients are served elsewhere, and it comes back by itself."""

import time

import pytest

from farmd.base.service_manager import HANG_S
from farmd.lab.farm import Farm
from tests.servers import misfortunes
from tests.servers.customers import Customers
from tests.servers.shop import open_shop

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.long]

_NOTICED_S = 10
"""A shortage has been acted on by then. Clients that are served earlier may only have been lucky."""


@pytest.fixture(scope="module")
def shop(package):
    with open_shop(package) as shop:
        yield shop


@pytest.fixture
def customers(shop):
    shop.wait_healthy()
    with Customers(shop) as customers:
        yield customers


def standby_of(primary):
    return {"node1": "node2", "node2": "node1"}[primary]


def serves_during(fault, shop, customers, node, lasts_s=_NOTICED_S, meanwhile=lambda: None):
    """Require that all clients are served while `fault` lasts on `node`, and that all is well afterwards."""
    try:
        with fault(shop, node):
            begun_s = time.monotonic()
            Farm(shop).wait("all clients are served", lambda: customers.are_served(begun_s + lasts_s), seconds=75)
            meanwhile()
    except Exception as error:
        error.add_note(f"{customers.failures(time.monotonic() - 15)[-8:]}\n{shop.report()}")
        raise
    ended_s = time.monotonic()
    shop.wait_healthy()
    failed_s = max((attempt.ended_s for attempt in customers.failures(begun_s)), default=begun_s) - begun_s
    print(f"{node}: clients failed for {failed_s:.0f} s; healthy {time.monotonic() - ended_s:.0f} s after the fault")
    customers.wait_served()


def test_a_primary_out_of_processes_hands_over_and_is_named(shop, customers):
    primary = shop.primary()

    def is_named():
        done = shop.server("node3").run(["farmctl", "status", "--check"])  # Only the text has other nodes' causes.
        return done.returncode == 3 and "[node-run-out]" in done.stdout

    def wait_named():
        Farm(shop).wait("status names the cause", is_named, seconds=30)

    serves_during(misfortunes.no_processes, shop, customers, primary, meanwhile=wait_named)

    assert shop.primary() == standby_of(primary)


def test_a_primary_out_of_descriptors_is_replaced_and_keeps_its_farmd(shop, customers):
    primary = shop.primary()
    main_pid = ["systemctl", "show", "--property=MainPID", "farmd"]
    before = shop.server(primary).run(main_pid).stdout

    serves_during(misfortunes.no_descriptors, shop, customers, primary, lasts_s=HANG_S + 5)

    assert shop.primary() == standby_of(primary)
    assert shop.server(primary).run(main_pid).stdout == before


@pytest.mark.parametrize("fault", [misfortunes.no_processes, misfortunes.no_descriptors])
def test_a_standby_that_has_run_out_holds_nothing_up(shop, customers, fault):
    primary = shop.primary()

    serves_during(fault, shop, customers, standby_of(primary))

    assert shop.primary() == primary


def test_clients_leave_a_third_node_out_of_descriptors(shop, customers):
    serves_during(misfortunes.no_descriptors, shop, customers, "node3")


def test_a_primary_with_a_full_disk_hands_over(shop, customers):
    primary = shop.primary()

    serves_during(misfortunes.full_disk, shop, customers, primary)

    assert shop.primary() == standby_of(primary)
