# SPDX-License-Identifier: Apache-2.0
"""The overview shows the notes, and still says that all is well."""

from farmd.base.findings.catalogue.notes import NO_BACKUP, NOBODY_TOLD
from tests.unit.interfaces.console.browsing import answers, words
from tests.unit.interfaces.console.stage import Stage


async def test_notes_stand_on_the_overview_and_change_no_answer(tmp_path):
    site = Stage(tmp_path, "calm")
    await site.sign_in("monitor")
    calm = (await site.browse("GET", "/"))[1]
    (tmp_path / "noted").mkdir()
    site = Stage(tmp_path / "noted", "calm")
    notes = [NO_BACKUP(names="shopdb"), NOBODY_TOLD(mute_nodes=["node3"])]
    site.cluster.said["node3"]["notes"] = [note.as_problem() for note in notes]
    await site.sign_in("monitor")

    page = (await site.browse("GET", "/"))[1]

    assert answers(page) == answers(calm)
    assert [note.text[1:] in words(page) for note in notes] == [True, True]
