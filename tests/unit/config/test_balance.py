# SPDX-License-Identifier: Apache-2.0
"""The keys `balance` and `access_log`."""

from ipaddress import ip_address
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.cluster.engine.settings.fingerprint import fingerprint
from farmd.config.edit import Set, edit
from farmd.config.farm import reader
from farmd.config.farm.config_id import agreed_text, config_id, with_agreed
from farmd.config.module.reader import parse_module
from farmd.config.module.writer import FIRST, render_module
from farmd.control.joining import farm_text
from tests.unit.config.samples import FARM

LOAD = 'balance = "load"\naccess_log = "/var/log/shop.log"'


def module(settings, name="shop", port=80):
    text = f'{settings}\n[[vip]]\naddress = "198.51.100.80"\n[[rule]]\nport = {port}\n'
    return parse_module(text, Path(name, "module.toml"))


def farm(*modules, text=FARM, **settings):
    text = edit(text, *(Set(("farm", key), value) for key, value in settings.items()))
    return reader.parse(text, Path("farm.toml"), host_name="north", modules=modules)


def test_each_file_decides_for_its_own_groups():
    assert farm(module("")).balanced == set()
    assert farm(module(""), module('mode = "light"', "job", 81), balance="load").balanced == {0}
    assert farm(module(LOAD)).balanced == {1}
    assert farm(module(LOAD)).access_logs == {1: (Path("/var/log/shop.log"),)}
    assert farm(module(LOAD.replace("load", "fixed"))).access_logs == {}


def test_nothing_is_balanced_without_a_filter():
    text = FARM.replace("drop_without_rule = false", "")
    assert farm(module(LOAD), text=text, balance="load", delivery="external").balanced == set()


def test_a_change_needs_no_new_view_or_engine():
    before = farm(module(""))
    after = farm(module(LOAD), balance="load")

    assert config_id(before, bytes(16)) == config_id(after, bytes(16))
    assert fingerprint(before) == fingerprint(after)


def test_indexes_are_those_of_the_configuration_in_force():
    in_force = agreed_text(farm(module('mode = "light"', "job", 81), module(LOAD)))
    config = with_agreed(farm(module(LOAD), balance="load"), in_force)

    assert (config.balanced, set(config.access_logs)) == ({0, 2}, {2})


def test_the_keys_are_written_as_they_were_read():
    shop = module('balance = " Load"\naccess_log = ["/a.log ", "/b c.log", "/a.log"]')

    assert (shop.balance, shop.access_logs) == ("load", (Path("/a.log"), Path("/b c.log")))
    assert parse_module(render_module(shop), shop.file) == shop


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ('balance = "leastconn"', "leastconn"),
        ('balance = "load"\nmode = "light"', "means nothing"),
        ('access_log = "/a"\nmode = "light"', "means nothing"),
        ('access_log = "access.log"', "absolute path"),
        ('access_log = "/var/log/"', "absolute path"),
        ('access_log = "/a\\u0000b"', "absolute path"),
        ('access_log = ["/a", 1]', "absolute path"),
        ('access_log = "/var/log/*.log"', "a pattern"),
    ],
)
def test_a_mistake_is_named_with_its_line(settings, cause):
    with pytest.raises(ConfigError) as raised:
        module(settings)

    assert [(one.line, cause in one.cause) for one in raised.value.problems] == [(1, True)]


def test_new_clusters_and_modules_follow_load():
    text = farm_text.first("web", farm_text.NewMember("north", 0, "192.0.2.1"), ip_address("192.0.2.9"), (), None)

    assert farm(text=text).balanced_plain_groups == {"default"}
    assert module(FIRST.format(name="shop")).balance == "load"
