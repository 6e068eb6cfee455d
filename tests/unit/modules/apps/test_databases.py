# SPDX-License-Identifier: Apache-2.0
"""What `databases` and `packages` in a farm-app.toml mean for an application's processes and its module."""

from dataclasses import replace
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError, NotFound
from farmd.config.app.reader import parse_app
from farmd.config.module.reader import parse_module
from farmd.config.module.writer import render_module
from farmd.model.databases import Login, Product
from farmd.modules.apps.launch import environment_of
from farmd.modules.apps.translation import module_changes, provided_databases, with_databases

LOGINS = {
    product.secret: Login("192.0.2.100", port, "shop_a", "pw").url(product)
    for product, port in zip(Product, (5432, 3306, 6380), strict=True)
}


def shop(keys):
    return parse_app(f'name = "shop"\nhosts = ["shop.example"]\n{keys}\n[web]\ncommand = "serve"\n')


def test_processes_get_the_variables_of_the_databases_that_their_release_names():
    environment = environment_of(shop('databases = ["PostgreSQL", "redis"]'), 0, LOGINS)

    assert environment["DATABASE_URL"] == environment["DB_URL"] == "postgresql://shop_a:pw@192.0.2.100:5432/shop"
    assert environment["REDIS_URL"] == "redis://shop_a:pw@192.0.2.100:6380"
    assert (environment["PGPASSWORD"], environment["DB_CONNECTION"]) == ("pw", "pgsql")
    assert "pw" not in "".join(environment_of(shop(""), 0, LOGINS).values())


def test_the_longer_form_gives_more_databases_and_variables():
    app = shop('[databases.mariadb]\nadopt = "old_db"\nmore = ["cable"]\nvariables = { DSN = \'{"u": "{user}"}\' }')

    environment = environment_of(app, 0, {"FARMD_LOGIN_MARIADB": Login("2001:db8::1", 3306, "shop_b", "pw").url("x")})

    assert environment["DATABASE_URL"] == "mysql://shop_b:pw@[2001:db8::1]:3306/old_db"
    assert environment["CABLE_DATABASE_URL"] == "mysql://shop_b:pw@[2001:db8::1]:3306/shop_cable"
    assert (environment["DSN"], environment["DB_HOST"]) == ('{"u": "shop_b"}', "2001:db8::1")


def test_the_environment_and_secrets_win_over_a_databases_variables():
    app = shop('databases = ["mariadb"]\nenvironment = { DB_CONNECTION = "mariadb" }')

    environment = environment_of(app, 0, LOGINS | {"DATABASE_URL": "mine"})

    assert (environment["DB_CONNECTION"], environment["DATABASE_URL"]) == ("mariadb", "mine")


def test_a_person_names_a_database_by_its_product_or_its_entry_of_more():
    app = shop('[databases.redis]\n[databases.postgresql]\nmore = ["cache"]')

    names = [app.database_named(wanted)[1] for wanted in ("", "postgresql", "cache", "redis")]

    assert names == ["shop", "shop", "shop_cache", ""]
    with pytest.raises(NotFound):
        app.database_named("queue")


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ('databases = ["postgres"]', "postgresql"),
        ('databases = ["sqlite"]', '"data"'),
        ('databases = ["postgresql", "mariadb"]', "only one SQL product"),
        ('[databases.redis]\nmore = ["x"]', 'Redis has no "more"'),
        ('[databases.mariadb]\nadopt = "mysql"', "belongs to the server"),
        ('[databases.postgresql]\nadopt = "x\'; DROP"', "not the name of a database"),
        ("[databases.postgresql]\nextensions = ['a\"']", "not the name of an extension"),
        ('[databases.postgresql]\nvariables = { A = "{pass}" }', "does not know {pass}"),
        ('packages = ["nginx-"]', "not the name of a package"),
        ('packages = ["-oAPT::X=1"]', "not the name of a package"),
        ('random_secrets = ["FARMD_LOGIN_REDIS"]', "has a value already"),
    ],
)
def test_a_mistake_is_named_with_its_line(keys, words):
    with pytest.raises(ConfigError) as refused:
        shop(keys)

    (problem,) = refused.value.problems
    assert words in problem.cause + problem.next_step
    assert problem.line == 2 + len(keys.splitlines())


def test_the_module_has_the_recipe_for_a_node_and_keeps_its_databases_through_later_releases():
    app = shop('packages = ["g++"]\nuploads = ["media"]\ndatabases = ["postgresql", "redis"]')
    databases = [replace(database, module="db") for database in app.databases]
    text = with_databases(module_changes(app, {})["shop"], databases)
    module = parse_module(text, Path("/modules/shop/module.toml"))

    assert module.needed_packages == ("g++", "haproxy", "syncthing", "postgresql-client", "redis-tools")
    assert parse_module(render_module(module), module.file).databases == module.databases == tuple(databases)
    assert with_databases(text, databases) == text
    assert module_changes(app, {"shop": text}) == {}
    later = module_changes(shop(""), {"shop": text})["shop"]
    assert "g++" not in later
    assert list(provided_databases(later).values()) == databases
    more = replace(databases[0], extensions=("postgis",))
    assert set(provided_databases(with_databases(later, [more])).values()) == {more, databases[1]}
