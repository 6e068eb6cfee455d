# SPDX-License-Identifier: Apache-2.0
"""The import's table of the words that keepalived ignores, beside `keepalived --config-test`."""

import subprocess

import pytest

from farmd.config.keepalived.ignored import KNOWN_IN, VALUES
from farmd.lab import netns
from tests.lab.keepalived.scenarios import block

pytestmark = pytest.mark.lab

CHECKERS = ("TCP_CHECK", "HTTP_GET", "SSL_GET", "SMTP_CHECK", "DNS_CHECK", "UDP_CHECK", "PING_CHECK", "MISC_CHECK")
PARENTS = {
    **dict.fromkeys(CHECKERS, "real_server"),
    "real_server": "virtual_server",
    "url": "HTTP_GET",
    "host": "SMTP_CHECK",
}
HEADS = {"virtual_server": "virtual_server 192.0.2.100 80", "real_server": "real_server 192.0.2.11 80"}


def complaints(folder, holder, line):
    """Return what keepalived says of `line` in a block of the kind `holder`."""
    netns.require_tools({"keepalived": "keepalived"})
    while holder:
        line = block(HEADS.get(holder, holder), line)
        holder = PARENTS.get(holder)
    (folder / "conf").write_text(line)
    return subprocess.run(
        ["keepalived", "-t", "-f", folder / "conf"], capture_output=True, text=True, check=False
    ).stderr


@pytest.mark.parametrize("holder", ["virtual_server", *PARENTS])
def test_keepalived_knows_each_word_where_the_table_says_so(tmp_path, holder):
    lines = {word: block(word, "") if word in PARENTS else f"{word} 1" for word in KNOWN_IN}
    known = {word for word in lines if f"Unknown keyword '{word}'" not in complaints(tmp_path, holder, lines[word])}
    assert known == {word for word, holders in KNOWN_IN.items() if holder in holders}


@pytest.mark.parametrize("word", VALUES)
def test_keepalived_knows_the_values_of_the_table(tmp_path, word):
    for value in (*VALUES[word], "other"):
        said = complaints(tmp_path, "virtual_server", f"{word} {value}")
        assert ("Line 2" in said) == (value == "other"), said
