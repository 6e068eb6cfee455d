# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

import pytest

from farmd.files.shared_paths.changes import (
    ChangeKind,
    in_safe_order,
    merged,
    overwritten,
    read_changes,
    readable,
    staying,
)
from farmd.files.shared_paths.versions import (
    PeerVersions,
    Version,
    is_bypassed,
    is_conclusive,
    next_version,
    version_at,
)

ADDED, REMOVED, CHANGED, TOUCHED, PERMISSIONS = ChangeKind


def test_a_change_includes_all_below_it_unless_it_is_of_permissions():
    found = merged({"a/b": CHANGED, "c": PERMISSIONS, "a": PERMISSIONS}, {"a": REMOVED, "c/d": ADDED, "ab": ADDED})

    assert found == {"a": REMOVED, "c": PERMISSIONS, "c/d": ADDED, "ab": ADDED}


@pytest.mark.parametrize(
    ("todo", "links", "expected"),
    [
        ({"a": CHANGED, "b/c": CHANGED, "b/1": REMOVED, "z": ADDED, "": PERMISSIONS}, {}, ["z", "b/c", "a", "b/1"]),
        ({"a": ADDED, "b": CHANGED, "c": CHANGED}, {"a": "b/file", "b": "c"}, ["c", "b", "a"]),
        ({"a": ADDED, "b": ADDED}, {"a": "b", "b": "a"}, ["a", "b"]),
    ],
)
def test_names_are_exchanged_after_those_that_they_may_refer_to(todo, links, expected):
    assert in_safe_order(todo, links) == expected


def test_own_changes_stay_if_they_are_new_names_or_in_another_site_and_not_in_the_way():
    local = {"shop/cache": ADDED, "shop/a": CHANGED, "shop/b": ADDED, "blog/a": CHANGED}

    assert staying(local, {"shop/b": ADDED}, "shop", keeps_additions=True).keys() == {"shop/cache", "blog/a"}
    assert staying(local, {"shop/b": ADDED}, "", keeps_additions=False) == {}
    assert staying({"all": REMOVED}, {"all/shop/a": ADDED}, "all/shop", keeps_additions=True) == {}


@pytest.mark.parametrize(
    ("local", "todo", "lost"),
    [
        ({"a": CHANGED}, {"a": CHANGED, "b": CHANGED}, {"a"}),
        ({"a": TOUCHED}, {"a": CHANGED}, set()),
        ({"a": CHANGED}, {"a": TOUCHED}, set()),
        ({"a": REMOVED}, {"a": ADDED}, {"a"}),
        ({"d": ADDED}, {"d/theirs": ADDED, "d/mine": REMOVED}, {"d/mine"}),
        ({"d/mine": ADDED}, {"d": REMOVED}, {"d"}),
        ({"d/same": ADDED}, {"d": PERMISSIONS}, set()),
    ],
)
def test_only_what_a_person_would_miss_is_a_conflict(local, todo, lost):
    assert overwritten(local, todo).keys() == lost


@pytest.mark.parametrize("name", ["/etc/passwd", "../x", "a/../../x", "a//b", "", "a/", "a\0b", "."])
def test_a_name_that_could_lead_elsewhere_is_refused(name):
    with pytest.raises(ValueError, match="not a name"):
        read_changes({name: "changed"})


def test_any_name_is_shown_on_one_line():
    assert readable("a\nb\udcff\x1b[2J") == "a\\nb\\xff\\x1b[2J"


def test_a_version_outranks_all_known_ones_even_by_a_slow_clock():
    made = next_version([Version(500, "b", 7), Version(900, "a", 3)], 100, "c", "", "")

    assert (made.at_ns, made.number) == (901, 8)


def test_a_returning_node_needs_all_answers_or_a_sure_one_and_no_publication():
    plain, sure = PeerVersions({}, {}), PeerVersions({}, {}, is_sure=True)

    assert is_conclusive(["b", "c"], {"b": plain, "c": plain})
    assert is_conclusive(["b", "c"], {"b": sure})
    assert not is_conclusive(["b", "c"], {"b": plain})
    assert not is_conclusive(["b", "c"], {"b": sure, "c": PeerVersions({}, {}, is_publishing=True)})


def test_a_rollback_never_takes_a_missed_version_for_an_older_one():
    history = [Version(10, "a", 1), Version(30, "a", 3, parent_ns=10), Version(60, "a", 6, parent_ns=50)]

    assert [version_at(history, at) for at in (5, 20, 30, 50, 70)] == [*history[:1] * 2, history[1], None, history[2]]
    assert version_at(history[1:], 10) is None
    assert is_bypassed(Version(20, "b", 2), history)
    assert not is_bypassed(Version(50, "b", 5), history)
