# SPDX-License-Identifier: Apache-2.0
"""The names of checks that have no `name`."""

import json
from pathlib import Path

import pytest

from farmd.config.module.reader import parse_module
from farmd.config.module.review import check_rules


def module_with(*checks, top=""):
    tables = "".join(f"[[check]]\n{key} = {json.dumps(target)}\n" for key, target in checks)
    return parse_module(f"{top}\n{tables}", Path("/shop/module.toml"))


@pytest.mark.parametrize(
    ("key", "target", "name"),
    [
        ("command", "/usr/bin/mysqladmin -pSECRET ping", "mysqladmin"),
        ("command", "MYSQL_PWD=SECRET mysqladmin ping", "mysqladmin"),
        ("command", "A='my SECRET' B=\"a/SECRET b\"; /bin/true", "true"),
        ("command", "A=$(echo SECRET) true", "check"),
        ("command", "A=my\\ SECRET true", "check"),
        ("command", "A=SECRET", "check"),
        ("http", "http://192.0.2.1:81/health", "192.0.2.1-81-health"),
        ("http", "http://192.0.2.1/health?token=SECRET#SECRET", "192.0.2.1-health"),
        ("http", "https://probe:SECRET@SECRET@192.0.2.1/a@b", "192.0.2.1-a-b"),
        ("dns", "example.com@192.0.2.1", "example.com-192.0.2.1"),
    ],
)
def test_a_name_has_no_variable_login_or_query(key, target, name):
    assert [check.name for check in module_with((key, target)).checks] == [name]


def test_checks_that_differ_only_in_a_secret_get_numbers():
    module = module_with(("http", "http://shop/?a"), ("http", "http://shop/"), ("http", "http://shop/?b"))

    assert [check.name for check in module.checks] == ["shop-2", "shop", "shop-3"]


@pytest.mark.parametrize("start", ["deep: if (http.shop-deep-1 == down)", "http_shop-deep-1: if (http.? == down)"])
def test_a_rule_that_uses_the_full_name_still_finds_its_check(start):
    rule = f'failover = "{start} then restart();"'
    module = module_with(("http", "http://shop/?deep=1"), ("http", "http://shop/?deep"), top=rule)

    check_rules(module)
    assert [check.name for check in module.checks] == ["shop-deep-1", "shop"]
