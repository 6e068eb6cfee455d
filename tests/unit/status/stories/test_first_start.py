# SPDX-License-Identifier: Apache-2.0
"""An application that needs some time to listen has not failed."""

import pytest

from farmd.status.stories.book import StoryBook
from farmd.status.stories.moments import Moment

RUNS = ("module.state", {"runs": True})
HEALTHY = ("module.share", {"serves": True})
NO_LISTENER = ("service.lost", {})
RESTARTED = ("module.restart", {})


@pytest.mark.parametrize(
    ("events", "stories"),
    [
        ([RUNS, NO_LISTENER, HEALTHY], []),
        ([NO_LISTENER, RUNS, HEALTHY], []),
        ([RUNS, NO_LISTENER, RESTARTED], ["module.restart"]),
        ([RUNS, HEALTHY, NO_LISTENER], ["service.lost"]),
        ([NO_LISTENER, RESTARTED, RUNS], ["service.lost"]),
    ],
)
def test_a_missing_listener_begins_no_story_during_the_first_start(events, stories):
    book = StoryBook("node1")
    for number, (kind, data) in enumerate(events):
        book.hear(number, Moment("node1", number, kind, "", data | {"module": "shop"}))
    assert [one.kind for one in book.drafts] == stories
