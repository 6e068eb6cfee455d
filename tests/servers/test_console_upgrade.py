# SPDX-License-Identifier: Apache-2.0
"""Sessions in a cluster of two releases, and its upgrade from the console. The tests are the steps of one story."""

import pytest

from farmd.lab.farm import Farm
from tests.browser.conftest import Person, chromium_of
from tests.released import recordings
from tests.servers.conftest import newer
from tests.servers.database import NODES, form_farm, must
from tests.support.web.sessions import admits, cookie_of, sign_out, ticket_path

pytestmark = pytest.mark.lab

PASSWORD = "a long enough password"


@pytest.fixture(scope="module")
def farm(module_servers, package):
    """node1 has this tree's package, and the others have the previous release."""
    lab = module_servers(len(NODES), clients=1)
    form_farm(lab, recordings.package())
    lab.api("node2").set_user("ops", role="admin", password=PASSWORD)
    lab.server("node1").install(package)
    Farm(lab).wait_serving(NODES, seconds=120)
    return Farm(lab)


@pytest.fixture(scope="module")
def browser(farm, tmp_path_factory):
    yield from chromium_of(farm, tmp_path_factory.mktemp("browser"))


@pytest.fixture(scope="module")
def signed_out():
    return []


def url(farm, node, path="/"):
    return f"https://{farm.lab.plan.host(node).addresses[0].ip}:4807{path}"


def test_a_session_goes_to_an_old_node_and_back_and_signing_out_ends_its_renewal(farm, browser, signed_out):
    person = Person(browser, farm, "ops", PASSWORD)
    person.page.goto(url(farm, "node2", ticket_path(person.page)))
    person.reads("Live from node2")
    signed_out.append(cookie_of(person.page))
    person.page.goto(url(farm, "node1", ticket_path(person.page)))
    person.reads("Live from node1")
    assert admits(browser, url(farm, "node1"), signed_out[0])

    sign_out(person.page)

    assert not admits(browser, url(farm, "node1"), signed_out[0])
    person.page.context.close()


def test_the_console_upgrades_all_nodes_and_they_learn_of_the_sign_out(farm, browser, package, tmp_path, signed_out):
    person = Person(browser, farm, "ops", PASSWORD)
    person.page.get_by_role("link", name="Install another version").click()
    person.page.get_by_label("farmd's package").set_input_files(newer(package, tmp_path))
    person.page.get_by_role("button", name="Send it, and show the plan").click()
    person.page.get_by_role("button", name="Install it on all nodes").click(timeout=300_000)

    person.reads("all nodes run", seconds=600)

    for node in NODES:
        assert must(farm.lab, node, "dpkg-query", "--show", "--showformat=${Version}", "farmd") == "9.9.9"
        assert not admits(browser, url(farm, node), signed_out[0])
        assert admits(browser, url(farm, node), cookie_of(person.page))
    person.page.context.close()
