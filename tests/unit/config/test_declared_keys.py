# SPDX-License-Identifier: Apache-2.0
"""A key's one declaration is enough: no key is lost on its way into a value, or back into a file."""

from dataclasses import MISSING, fields

import pytest

from farmd.config.farm.schema import LimitsTable, SharedTable
from farmd.config.keys import attribute_names, declared_keys
from farmd.config.module import schema, values
from farmd.config.module.check_kinds import CHECK_SYNTAX
from farmd.config.shared_paths import ReleaseCommands, SharedPath
from farmd.model.refusals import ConnectionLimits

TARGETS = {syntax.key for syntax in CHECK_SYNTAX.values()}
TABLES = [
    # The table, the classes that it fills, and the keys that `building` reads itself.
    (
        schema.ModuleFile,
        [values.ModuleConfig, values.Safeguards, values.PairConfig],
        {"vip", "rule", "check", "route", "routing_rule", "ocf", "release"},
    ),
    (schema.CheckTable, [values.ModuleCheck], TARGETS),
    (schema.ModuleRuleTable, [values.ModuleRule], {"port"}),
    (schema.RouteTable, [values.ModuleRoute], set()),
    (schema.HookTable, [values.ModuleHook], set()),
    (schema.OcfTable, [values.OcfAgent], set()),
    (schema.ModuleTimerTable, [values.ModuleTimer], set()),
    (schema.BackupTable, [values.BackupSettings], set()),
    (schema.ProxyTable, [values.ProxySettings], {"to"}),
    (schema.SiteTable, [values.SiteSettings], set()),
    (schema.ReleaseTable, [ReleaseCommands], set()),
    (SharedTable, [SharedPath], set()),
    (LimitsTable, [ConnectionLimits], set()),
]
EACH_TABLE = pytest.mark.parametrize(
    ("table", "classes", "read_by_hand"), TABLES, ids=[row[0].__name__ for row in TABLES]
)


@EACH_TABLE
def test_each_key_fills_exactly_one_attribute(table, classes, read_by_hand):
    filling = [key for value_class in classes for key in attribute_names(table, value_class)]

    assert sorted([*filling, *read_by_hand]) == sorted(table.model_fields)


@EACH_TABLE
def test_an_import_that_builds_the_value_itself_gets_the_default_of_the_key(table, classes, read_by_hand):
    for value_class in classes:
        defaults = {field.name: field.default for field in fields(value_class)}
        for key, attribute in attribute_names(table, value_class).items():
            declared = table.model_fields[key]
            if not declared.is_required() and declared.default is not None and defaults[attribute] is not MISSING:
                assert declared_keys(table)[key].read(declared.default) == defaults[attribute], key
