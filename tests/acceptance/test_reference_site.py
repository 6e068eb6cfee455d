# SPDX-License-Identifier: Apache-2.0
"""A real browser among the visitors of the reference site, which has the README's commands and all defaults."""

import time

import pytest

from farmd.lab.pool import PoolFault
from farmd.lab.visits import RequestKind
from tests.support.reference_site import failed, reference_site

pytestmark = [pytest.mark.lab, pytest.mark.real_time, pytest.mark.timeout(900)]

WITHIN_S = 5
GOOD_PAGES = 12


def test_chromium_on_a_node_that_begins_to_answer_500_gets_good_pages_again_within_5_s():
    """The node's checks pass, and only the site's own log shows the status."""
    with reference_site() as site, site.crowd() as crowd, site.chromium() as tab:
        site.farm.wait("visitors ask for everything", lambda: {view.kind for view in crowd.views()} == set(RequestKind))
        assert {view.node for view in crowd.next_views(200)} == set(site.nodes)
        assert (tab.protocol(), failed(crowd.views() + tab.views())) == ("h2", [])
        node = tab.node()

        fault_s = time.monotonic()
        with site.fault(PoolFault.ERRORS, node):
            site.farm.wait("it has gone on", lambda: len(tab.pages(fault_s + WITHIN_S)) >= GOOD_PAGES, seconds=60)
            pages = tab.pages(fault_s)
            problems = site.farm.problems(node)
            print(site.run(node, "farmctl events | tail -20"))
            print([(round(view.began_s - fault_s, 1), view.status, view.node) for view in pages])

    errors = failed(pages)
    assert (500, node) in {(view.status, view.node) for view in errors}
    good_again = pages[pages.index(errors[-1]) + 1 :]
    assert good_again, "its last page has failed"
    waited_s = good_again[0].began_s + good_again[0].took_s - fault_s
    print(f"good pages again after {waited_s:.1f} s")
    assert waited_s <= WITHIN_S
    assert node not in {view.node for view in good_again}
    assert "node-fails-clients" in problems
