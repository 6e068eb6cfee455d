# SPDX-License-Identifier: Apache-2.0
"""An edit of one member leaves the others as they are, in any valid farm.toml."""

import pytest

from farmd.config.edit import values_of
from farmd.control.joining import farm_text
from farmd.control.joining.farm_text import NewMember
from farmd.control.revisions.files import shared
from farmd.interfaces.console.views.add_vip import with_ports

MEMBERS = [{"name": f"node{n}", "number": n, "addresses": [f"192.0.2.{n}"]} for n in (1, 2, 3)]
TABLES = "".join(f'\n[[member]]\nname = "node{n}"\nnumber = {n}\naddresses = ["192.0.2.{n}"]\n' for n in (1, 2, 3))
CLEAN = f"""\
[farm]
profile = "exclusive"
gateway = "192.0.2.254"
voters = ["node1", "node2", "node3"]

[[group]]
weights = {{ node2 = 5, node3 = 7 }}
{TABLES}weight = 0
role = "witness"
"""
WRITTEN = {
    "clean": CLEAN,
    "empty lines": CLEAN.replace("\n", "\n\n# a remark\n"),
    "crlf": CLEAN.replace("\n", "\r\n"),
    "quoted": CLEAN.replace("member", '"member"').replace("farm", "'farm'").replace("addresses", '"addresses"'),
    "inline and dotted": """\
farm.profile = 'exclusive'
farm.gateway = "192.0.2.254"
farm.voters = [
  "node1",  # [rack 1]
  "node2",
  "node3",
]
group = [{ weights.node2 = 5, weights.'node3' = 7 }]
member = [
  { name = "node1", number = 1, addresses = ["192.0.2.1"] },
  { name = "node2", number = 2, addresses = ["192.0.2.2"] },
  { name = "node3", number = 3, addresses = ["192.0.2.3"], weight = 0, role = "witness" }
]""",
}


@pytest.fixture(params=WRITTEN)
def text(request):
    return shared(WRITTEN[request.param])


def test_a_removed_member_takes_its_weight_role_and_vote_along(text):
    assert values_of(farm_text.without_member(text, "node3")) == {
        "farm": {"profile": "available", "gateway": "192.0.2.254", "voters": ["node1", "node2"]},
        "group": [{"weights": {"node2": 5}}],
        "member": MEMBERS[:2],
    }


def test_a_replaced_member_gets_only_another_address(text):
    meant = values_of(CLEAN)
    meant["member"][2]["addresses"] = ["192.0.2.99"]
    assert values_of(farm_text.with_address(text, "node3", "192.0.2.99")) == meant


@pytest.mark.parametrize(
    "change",
    [
        lambda text: farm_text.without_member(text, "node3"),
        lambda text: farm_text.with_member(text, NewMember("node4", 4, "192.0.2.4")),
        lambda text: farm_text.with_servers_of(text, text.replace("node3", "node4").replace("r = 2", "r = 9")),
        lambda text: farm_text.with_tiebreaker(text, "file:/vote"),
        lambda text: with_ports(text, "192.0.2.100", "80"),
        farm_text.without_gateway,
    ],
)
def test_a_file_is_edited_like_a_clean_one_and_comes_back_from_the_disk_unchanged(text, change):
    result = change(text)
    assert values_of(result) == values_of(change(CLEAN)) != values_of(CLEAN)
    assert shared(result) == result
