# SPDX-License-Identifier: Apache-2.0
"""Describes a database as a list of its parts, and says whether old code survives the difference. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum

from farmd.model.databases import Product
from farmd.model.migrations import SchemaChange

_BOOKKEEPING = re.compile(r"migration|alembic_version|schema_(version|history)|ar_internal_metadata|changelog", re.I)
"""The tables in which frameworks note their migrations."""


class PartKind(StrEnum):
    """What a part of a database is. Each value is its word in a sentence."""

    TABLE = "table"
    COLUMN = "column"
    INDEX = "index"
    """One that is not unique."""
    RULE = "constraint"
    """Whatever may refuse or alter a write: also a unique index, a trigger or a policy."""
    OTHER = "object"
    """A view, a function, a sequence that belongs to no column, or the label of an enum."""
    ROWS = "rows"
    """Its definition changes when a row of the table is updated or deleted."""
    FILE = "file"
    """One of SQLite. Its definition changes at any write."""


@dataclass(frozen=True, slots=True)
class SchemaPart:
    """One row of a query in `QUERIES`."""

    kind: PartKind
    table: str
    name: str
    definition: str = ""
    columns: tuple[str, ...] = ()
    """Those that a rule is about."""
    is_required: bool = False
    """An insert must name this column."""


_OF_POSTGRESQL = """
WITH space AS (SELECT oid FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)'),
own AS (SELECT oid, oid::regclass::text AS name, relkind, relfilenode FROM pg_class
    WHERE relnamespace IN (TABLE space)),
tables AS (SELECT * FROM own WHERE relkind IN ('r', 'p', 'f')),
names AS (SELECT attrelid, attnum, attname FROM pg_attribute)
SELECT json_build_array('table', name, '') FROM tables
UNION ALL SELECT json_build_array('rows', name, '',
    concat_ws(' ', relfilenode, pg_stat_get_tuples_updated(oid), pg_stat_get_tuples_deleted(oid))) FROM tables
UNION ALL SELECT json_build_array('column', name, attname,
    concat_ws(' ', format_type(atttypid, atttypmod), attnotnull, attidentity, pg_get_expr(adbin, adrelid)), '',
    attnotnull AND NOT atthasdef AND attidentity = '')
    FROM tables JOIN pg_attribute ON attrelid = tables.oid AND attnum > 0 AND NOT attisdropped
    LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
UNION ALL SELECT json_build_array(CASE WHEN indisunique THEN 'constraint' ELSE 'index' END, name,
    indexrelid::regclass::text, pg_get_indexdef(indexrelid),
    (SELECT string_agg(attname, ',') FROM names WHERE attrelid = indrelid AND attnum = ANY (indkey)))
    FROM tables JOIN pg_index ON indrelid = tables.oid
UNION ALL SELECT json_build_array('constraint', name, conname, pg_get_constraintdef(c.oid),
    (SELECT string_agg(attname, ',') FROM names WHERE attrelid = conrelid AND attnum = ANY (conkey)))
    FROM tables JOIN pg_constraint c ON conrelid = tables.oid AND contype IN ('c', 'f', 'x')
UNION ALL SELECT json_build_array('constraint', name, tgname, pg_get_triggerdef(g.oid))
    FROM tables JOIN pg_trigger g ON tgrelid = tables.oid AND NOT tgisinternal
UNION ALL SELECT json_build_array('constraint', name, polname, md5(concat(polqual, polwithcheck)))
    FROM tables JOIN pg_policy ON polrelid = tables.oid
UNION ALL SELECT json_build_array('object', '', name, md5(coalesce(pg_get_viewdef(oid), '')))
    FROM own WHERE relkind IN ('v', 'm') OR relkind = 'S' AND NOT EXISTS (SELECT FROM pg_depend
        WHERE (classid, objid) = ('pg_class'::regclass, own.oid) AND deptype IN ('a', 'i'))
UNION ALL SELECT json_build_array('object', '', oid::regprocedure::text, md5(concat(prosrc, prorettype)))
    FROM pg_proc WHERE pronamespace IN (TABLE space)
UNION ALL SELECT json_build_array('object', '', enumtypid::regtype::text || '.' || enumlabel) FROM pg_enum;
"""
_OF_MARIADB = """
SELECT JSON_ARRAY('table', table_name, '') FROM information_schema.tables
    WHERE table_schema = database() AND table_type <> 'VIEW';
SELECT JSON_ARRAY('column', table_name, column_name, concat_ws(' ', column_type, is_nullable, column_default, extra),
    '', is_nullable = 'NO' AND column_default IS NULL AND extra = '')
    FROM information_schema.columns WHERE table_schema = database();
SELECT JSON_ARRAY(if(min(non_unique), 'index', 'constraint'), table_name, index_name,
    group_concat(column_name ORDER BY seq_in_index), group_concat(column_name))
    FROM information_schema.statistics WHERE table_schema = database() GROUP BY table_name, index_name;
SELECT JSON_ARRAY('constraint', table_name, concat(constraint_name, ' (foreign key)'), min(referenced_table_name),
    group_concat(column_name)) FROM information_schema.key_column_usage
    WHERE table_schema = database() AND referenced_table_name IS NOT NULL GROUP BY table_name, constraint_name;
SELECT JSON_ARRAY('constraint', table_name, concat(constraint_name, ' (check)'), '', constraint_name)
    FROM information_schema.table_constraints WHERE table_schema = database() AND constraint_type = 'CHECK';
SELECT JSON_ARRAY('constraint', event_object_table, trigger_name, md5(action_statement))
    FROM information_schema.triggers WHERE trigger_schema = database();
SELECT JSON_ARRAY('object', '', table_name, md5(view_definition)) FROM information_schema.views
    WHERE table_schema = database();
SELECT JSON_ARRAY('object', '', routine_name, md5(routine_definition)) FROM information_schema.routines
    WHERE routine_schema = database();
SELECT JSON_ARRAY('rows', '', '', group_concat(variable_value)) FROM information_schema.global_status
    WHERE variable_name IN ('HANDLER_UPDATE', 'HANDLER_DELETE', 'COM_TRUNCATE');
"""
QUERIES = {Product.POSTGRESQL: _OF_POSTGRESQL, Product.MARIADB: _OF_MARIADB}
"""Each row of their answers is a JSON array. MariaDB counts changed rows only for the whole server."""
SQLITE_QUERY = """
SELECT json_array('table', name, '') FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite%'
UNION ALL SELECT json_array('column', m.name, c.name, c.type || c."notnull" || coalesce(c.dflt_value, ''), '',
    c."notnull" AND c.dflt_value IS NULL) FROM sqlite_master m, pragma_table_info(m.name) c
    WHERE m.type = 'table' AND m.name NOT LIKE 'sqlite%' AND m.rootpage
UNION ALL SELECT json_array(CASE WHEN type = 'view' THEN 'object' WHEN sql LIKE 'CREATE INDEX%' THEN 'index'
    ELSE 'constraint' END, tbl_name, name, sql) FROM sqlite_master WHERE type <> 'table' AND sql IS NOT NULL
"""


def parts_in(rows: Iterable[str], prefix: str = "") -> Iterator[SchemaPart]:
    """Yield the parts in the `rows` of a query's answer. The names of their tables get `prefix`."""
    for row in rows:
        kind, table, name, definition, columns, is_required = [*json.loads(row), "", "", ""][:6]
        names = tuple(filter(None, (columns or "").split(",")))
        yield SchemaPart(PartKind(kind), prefix + table, name, definition or "", names, bool(is_required))


def changes_between(before: Iterable[SchemaPart], after: Iterable[SchemaPart]) -> list[SchemaChange]:
    """Return what has changed from the parts `before` to those `after`, the harmful changes first.

    Old code survives what it need not know of: a new table, a column that it can leave out, and any index.
    """
    old, new = _by_name(before), _by_name(after)
    changes = []
    for key in sorted(old.keys() | new.keys()):
        part = new.get(key) or old[key]
        table_key = (PartKind.TABLE, part.table, "")
        if old.get(key) == new.get(key) or (key != table_key and (table_key in old) != (table_key in new)):
            continue
        if part.kind is PartKind.ROWS:
            if key in old and key in new and not _BOOKKEEPING.search(part.table):
                changes.append(SchemaChange(f"changes or deletes rows{part.table and f' of {part.table}'}", False))
        elif key not in old:
            is_needed = " (required)" * part.is_required
            changes.append(SchemaChange(f"adds {_title(part)}{is_needed}", _is_harmless_addition(part, old)))
        else:
            verb = "changes" if key in new else "removes"
            changes.append(SchemaChange(f"{verb} {_title(part)}", part.kind is PartKind.INDEX))
    return sorted(changes, key=lambda change: change.is_harmless)


_Key = tuple[PartKind, str, str]


def _by_name(parts: Iterable[SchemaPart]) -> dict[_Key, SchemaPart]:
    return {(part.kind, part.table, part.name): part for part in parts}


def _is_harmless_addition(part: SchemaPart, old: Mapping[_Key, SchemaPart]) -> bool:
    if part.kind is PartKind.RULE:
        return bool(part.columns) and all((PartKind.COLUMN, part.table, name) not in old for name in part.columns)
    return not part.is_required


def _title(part: SchemaPart) -> str:
    if part.kind is PartKind.COLUMN:
        return f"the column {part.table}.{part.name}"
    return f"the {part.kind} {part.name or part.table}"
