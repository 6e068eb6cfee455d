# SPDX-License-Identifier: Apache-2.0
"""Which changes of a schema the old code survives. The statements run in a real SQLite."""

import sqlite3
from contextlib import closing

import pytest

from farmd.model.migrations import DataLineage
from farmd.modules.databases.schemas import SQLITE_QUERY, PartKind, SchemaPart, changes_between, parts_in


def changes_of(script):
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript("CREATE TABLE item(id INTEGER, name TEXT); CREATE INDEX by_name ON item(name)")
        before = list(parts_in(row for (row,) in database.execute(SQLITE_QUERY)))
        database.executescript(script)
        after = parts_in(row for (row,) in database.execute(SQLITE_QUERY))
        return {change.text: change.is_harmless for change in changes_between(before, after)}


@pytest.mark.parametrize(
    ("script", "changes"),
    [
        ("", {}),
        ("CREATE TABLE tag(name TEXT NOT NULL); CREATE UNIQUE INDEX one ON tag(name)", {"adds the table tag": True}),
        ("ALTER TABLE item ADD price INTEGER", {"adds the column item.price": True}),
        ("ALTER TABLE item ADD price INTEGER NOT NULL DEFAULT 0", {"adds the column item.price": True}),
        ("ALTER TABLE item ADD price INTEGER NOT NULL", {"adds the column item.price (required)": False}),
        ("DROP INDEX by_name", {"removes the index by_name": True}),
        ("CREATE UNIQUE INDEX one ON item(name)", {"adds the constraint one": False}),
        ("ALTER TABLE item RENAME id TO n", {"removes the column item.id": False, "adds the column item.n": True}),
        ("DROP TABLE item", {"removes the table item": False}),
    ],
)
def test_only_what_old_code_need_not_know_is_harmless(script, changes):
    assert changes_of(script) == changes


@pytest.mark.parametrize(("columns", "is_harmless"), [(("price",), True), (("price", "name"), False)])
def test_a_new_rule_is_harmless_if_it_is_only_about_new_columns(columns, is_harmless):
    before = [SchemaPart(PartKind.TABLE, "item", ""), SchemaPart(PartKind.COLUMN, "item", "name")]
    after = [*before, SchemaPart(PartKind.COLUMN, "item", "price"), SchemaPart(PartKind.RULE, "item", "r", "", columns)]

    assert all(change.is_harmless for change in changes_between(before, after)) is is_harmless


@pytest.mark.parametrize(("table", "count"), [("item", 1), ("alembic_version", 0), ("_prisma_migrations", 0)])
def test_changed_rows_are_harmful_except_a_frameworks_own_notes(table, count):
    before, after = ([SchemaPart(PartKind.ROWS, table, "", counter)] for counter in ("0", "5"))

    assert [change.is_harmless for change in changes_between(before, after)] == [False] * count


def test_the_last_two_migrations_keep_their_copies_and_replaced_data_never_expire():
    first = DataLineage().after("1", "1", "before_1")
    second = first.after("2", "2", "before_2")
    third = second.after("3", "3", "before_3")
    back = third.after("4", "2", "undone_4")
    later = back.after("5", "5", "before_5").after("6", "6", "before_6")

    assert (third.copies, second.expired_by(third)) == ({"1": "before_2", "2": "before_3"}, ["before_1"])
    assert (back.copies, third.expired_by(back)) == ({"1": "before_2", "3": "undone_4"}, ["before_3"])
    assert back.expired_by(later) == ["before_2"]
