# SPDX-License-Identifier: Apache-2.0
"""The first of the reference site's promises, with the README's commands and all defaults.

`tests/servers/test_reference_site.py` has the whole list, and also runs it with the proxy.
"""

import pytest

from tests.support.reference_site import assert_chromium_leaves_a_failing_node, reference_site

pytestmark = [pytest.mark.lab, pytest.mark.real_time, pytest.mark.timeout(900)]


def test_chromium_on_a_node_that_begins_to_answer_500_gets_good_pages_again_within_5_s():
    with reference_site() as site:
        assert_chromium_leaves_a_failing_node(site)
