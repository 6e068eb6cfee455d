# SPDX-License-Identifier: Apache-2.0
"""farmd rewrites keys of a module.toml, and keeps what people have written."""

from __future__ import annotations

import pytest

from farmd.config.toml_text import with_top_values

TEXT = """\
# Ours.
mode = "mirror"
directories = [
  "/srv/db",
]   # both nodes
user_ids = { db = [1, 2] }

[settings.db]
exclude = "not this one"
"""


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_keys_are_replaced_or_added_above_the_tables(line_end):
    values = {"directories": ("/srv/db", "/srv/tä"), "exclude": ("*.tmp",), "user_ids": {"a.b": (3, 4)}}
    assert with_top_values(TEXT.replace("\n", line_end), values).splitlines()[:6] == [
        "# Ours.",
        'exclude = ["*.tmp"]',
        'mode = "mirror"',
        'directories = ["/srv/db", "/srv/tä"]   # both nodes',
        'user_ids = { "a.b" = [3, 4] }',
        "",
    ]


def test_a_key_that_is_a_table_is_refused():
    with pytest.raises(ValueError, match="user_ids"):
        with_top_values('mode = "mirror"\n[user_ids]\ndb = [1, 2]\n', {"user_ids": {"db": [3, 4]}})
