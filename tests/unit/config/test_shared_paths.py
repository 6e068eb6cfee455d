# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.config.farm.config_id import agreed_text, config_id, with_agreed
from farmd.config.farm.reader import parse
from farmd.config.module.reader import parse_module
from farmd.config.module.sharing import certbot_module, proposed_shared_paths, with_shared
from farmd.config.module.writer import render_module

FARM = """
[farm]
name = "shop"
[node]
interfaces = ["eth0"]
[[member]]
name = "node1"
number = 0
addresses = ["192.0.2.11"]
"""


def module(text):
    return parse_module(text, Path("/etc/farmd/modules/web/module.toml"))


def farm(*paths, modules=()):
    text = FARM + "".join(f'[[shared]]\npath = "{path}"\n' for path in paths)
    return parse(text, Path("/etc/farmd/farm.toml"), host_name="node1", modules=modules)


def test_what_farmctl_proposes_is_read_back():
    web = module(with_shared("", proposed_shared_paths("nginx", "nginx", ["reload-php"])))
    (certificates,) = module(certbot_module("certbot.timer", web.shared)).shared

    assert list(web.shared) == proposed_shared_paths("nginx", "nginx", ["reload-php"])
    assert module(render_module(web)).shared == web.shared
    assert (certificates.validate, certificates.certbot) == ("nginx -t -q", True)
    assert farm("/srv/a/", modules=[web]).shared_paths == ("/etc/nginx", "/srv/a", "/var/www")


@pytest.mark.parametrize("path", ["/", "/etc", "/var/lib", "/proc/1", "/srv/../etc", "/srv/a/b", "/srv", "."])
def test_a_path_that_overlaps_another_or_farmds_own_is_refused_with_its_line(path):
    with pytest.raises(ConfigError) as caught:
        farm("/srv/a", path)

    assert [problem.line for problem in caught.value.problems] == [13]


@pytest.mark.parametrize("table", ['path = "www"', 'path = "/srv"\nexclude = ["*"]', 'path = "/srv"\nkeep = 0'])
def test_a_module_names_an_absolute_path_and_sound_exclusions(table):
    with pytest.raises(ConfigError):
        module(f"[[shared]]\n{table}\n")


def test_two_files_cannot_share_one_directory():
    with pytest.raises(ConfigError, match=r"web/module.toml.*overlaps /srv"):
        farm("/srv", modules=[module('[[shared]]\npath = "/srv/www"\n')])


def test_nodes_must_agree_on_the_paths():
    without, sharing = farm(), farm("/srv")

    assert config_id(without, b"k" * 16) != config_id(sharing, b"k" * 16)
    assert with_agreed(sharing, agreed_text(without)).shared_paths == ()
