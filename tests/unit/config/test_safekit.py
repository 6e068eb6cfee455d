# SPDX-License-Identifier: Apache-2.0
"""SafeKit's packages: what their words mean here, every error with its place, and files that mean harm."""

from __future__ import annotations

import stat
import tracemalloc
import zipfile
from ipaddress import ip_address
from pathlib import Path

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from farmd.base.errors import ConfigError, FarmError
from farmd.base.findings.catalogue.files import NO_MACROS
from farmd.config.farm import reader
from farmd.config.module import store
from farmd.config.module.folder import load_any
from farmd.config.module.source import is_source, stage
from farmd.config.module.values import BootPolicy, CheckPhase, ModuleAction
from farmd.config.safekit.document import SafeElement, parse_xml, render_xml
from farmd.config.safekit.explain import explain_tree
from farmd.config.safekit.reader import parse_userconfig
from farmd.config.safekit.vocabulary import TAGS, WordEffect
from tests.raising import raises_kind
from tests.support.config.safekit import (
    SHOP,
    package,
    read,
)


def test_a_farm_module_means_the_same_here() -> None:
    module = read(SHOP, VIP="192.0.2.100")

    assert (module.mode, module.boot, module.weights) == ("farm", BootPolicy.ON, {"node1": 3, "node2": 1})
    assert (module.guard.max_loop, module.guard.loop_interval_s, module.guard.script_s) == (5, 12 * 3600, 60)
    assert [(rule.vip, rule.protocol, rule.ports, rule.affinity) for rule in module.rules] == [
        (ip_address("192.0.2.100"), "tcp", range(80, 81), "client-ip"),
        (ip_address("192.0.2.100"), "udp", range(53, 54), "packet-id"),
    ]
    assert module.environment == {"SERVICES": "nginx"}
    assert {check.resource: (check.action, check.phase) for check in module.checks} == {
        "proc.nginx": (ModuleAction.RESTART, CheckPhase.RUNNING),
        "tcp.web": (ModuleAction.RESTART, CheckPhase.RUNNING),
        "ping.gw": (ModuleAction.WAIT, CheckPhase.BEFORE),
        "custom.queue": (ModuleAction.STOPSTART, CheckPhase.RUNNING),
        "ip.192.0.2.100": (ModuleAction.STOPSTART, CheckPhase.RUNNING),
    }


def test_a_light_module_with_a_vip_of_one_node() -> None:
    text = SHOP.replace('mode="farm"', 'mode="light"')
    start, end = text.index("<loadbalancing_list>"), text.index("</loadbalancing_list>")
    text = text[:start] + "<loadbalancing_list>" + text[end:]
    text = text.replace('virtual_interface type="vmac_directed"', "real_interface").replace(
        "virtual_interface", "real_interface"
    )

    module = read(text, VIP="192.0.2.100")

    assert module.mode == "light"
    assert [(rule.protocol, len(rule.ports)) for rule in module.rules] == [("tcp", 65536), ("udp", 65536)]


MIRROR = """<!DOCTYPE safe>
<safe>
  <macro name="VIP" value="192.0.2.100"/>
  <service mode="mirror" defaultprim="node1" failover="off">
    <heart pulse="700"><heartbeat name="default" ident="flow"/></heart>
    <vip><interface_list><interface check="on"><real_interface>
      <virtual_addr addr="%VIP%" where="one_side_alias" check="off"/>
      </real_interface></interface></interface_list></vip>
    <rfs async="second" nbrei="3"><replicated dir="/srv/db" mode="read_only">
      <notreplicated path="postmaster.pid"/><notreplicated regexpath=".*\\.tmp$"/></replicated></rfs>
    <user/>
    <errd><proc name="postgres" class="prim"/><proc name="standby" class="second"/></errd>
  </service>
</safe>
"""


def test_a_mirror_module_means_the_same_here() -> None:
    module = read(MIRROR)

    assert module.mode == "mirror"
    assert module.pair is not None
    assert module.pair.nodes == ()
    assert module.pair.directories == ("/srv/db",)
    assert module.pair.exclude == ("/postmaster.pid", "*.tmp")
    assert (module.pair.by_itself, module.pair.default_primary) == (False, "node1")
    assert [check.resource for check in module.checks] == ["proc.postgres"]


def test_a_vip_that_a_package_leaves_empty_is_given_as_a_macro() -> None:
    text = MIRROR.replace('addr="%VIP%"', 'addr=""')

    assert read(text, VIRTUAL_IP="192.0.2.7").vips == (ip_address("192.0.2.7"),)
    with pytest.raises(ConfigError, match="--set VIRTUAL_IP="):
        read(text)


def test_a_package_of_another_distribution_is_told_where_the_data_are() -> None:
    pair = read(MIRROR, DIRECTORY="/var/lib/postgresql/15/main").pair
    assert pair is not None
    assert pair.directories == ("/var/lib/postgresql/15/main",)


def test_a_process_that_is_called_otherwise_here_is_watched_as_its_service() -> None:
    """1. A package watches `mysqld`. 2. Debian's process is `mariadbd`: the database would be stopped for good."""
    text = SHOP.replace('<proc name="nginx" service="yes"', '<proc name="nginx"')
    assert ("proc", "nginx") in {(check.kind, check.target) for check in read(text, VIP="192.0.2.100").checks}
    checks = read(text, VIP="192.0.2.100", SERVICES="mariadb, cache").checks
    assert {check.target for check in checks if check.kind == "service"} == {"mariadb", "cache"}
    assert "nginx" not in {check.target for check in checks}


def test_words_that_mirrors_have_do_no_harm() -> None:
    witness = '<check><splitbrain ident="witness" exec="ping" arg="10.0.0.1"/>'
    text = SHOP.replace('mode="farm"', 'mode="light"').replace("<check>", witness)
    module = read(text.replace('name="master" class="prim"', 'name="master" class="second"'), VIP="192.0.2.100")
    assert "proc.master" not in {check.resource for check in module.checks}


def test_two_packages_for_mirrors_stand_side_by_side_in_a_farm_of_three(tmp_path: Path) -> None:
    """They name neither nodes nor a port: the first was "that of the mirror of" the second."""
    farm_toml = tmp_path / "farm.toml"
    members = (f'[[member]]\nname = "node{n}"\nnumber = {n}\naddresses = ["192.0.2.{n}"]\n' for n in (1, 2, 3))
    farm_toml.write_text('[farm]\nname = "web"\n[node]\nname = "node1"\n' + "".join(members))
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        text = MIRROR.replace("/srv/db", str(tmp_path / name)).replace("192.0.2.100", f"192.0.2.10{name == 'b':d}")
        source = package(tmp_path / f"{name}.safe", {"conf/userconfig.xml": text})
        with pytest.raises(ConfigError, match="--set NODES="):
            store.add(farm_toml, source)
        store.add(farm_toml, source, {"NODES": "node1, node2"})
    store.add(farm_toml, tmp_path / "b.safe", {"NODES": "node1, node2"})

    pairs = [module.pair for module in reader.load(farm_toml).modules if module.pair]
    assert [(pair.nodes, pair.port) for pair in pairs] == [(("node1", "node2"), 7800), (("node1", "node2"), 7801)]
    with pytest.raises(ConfigError, match="not a port"):
        read(MIRROR, MIRROR_PORT="70000")
    with pytest.raises(ConfigError, match="two nodes"):
        read(MIRROR, NODES="node1")


@pytest.mark.parametrize(
    ("old", "new", "line", "cause"),
    [
        ("srv/db", "", 9, "is not a directory"),
        (".*\\.tmp$", "(a|b)+", 10, "is more than an ending"),
        ("postmaster.pid", "../etc", 10, "name nothing below"),
        ('async="second"', 'syncat="0 3 * * *"', 9, "not at certain hours"),
    ],
)
def test_an_error_in_a_mirror_has_its_place(old: str, new: str, line: int, cause: str) -> None:
    text = MIRROR.replace('dir="/srv/db"', 'dir=""') if old == "srv/db" else MIRROR.replace(old, new)
    with pytest.raises(ConfigError) as caught:
        read(text)

    assert [one.line for one in caught.value.problems if cause in one.cause] == [line], caught.value.problems


@pytest.mark.parametrize(
    ("old", "new", "line", "cause"),
    [
        ('value=""', 'value=""', 10, "the macro VIP is empty"),
        ("<!DOCTYPE safe>", '<!DOCTYPE safe [<!ENTITY a "b">]>', 1, "definitions of its own"),
        ("<!DOCTYPE safe>", '<!DOCTYPE safe SYSTEM "file:///etc/passwd">', 1, "definitions of its own"),
        ('<farm><lan name="default"/></farm>', "<frm/>", 7, "cannot have <frm>"),
        ('maxloop="5"', 'maxlop="5"', 6, 'no attribute "maxlop"'),
        ('maxloop="5"', 'maxloop="x"', 6, "is not a number from 0 to 1000"),
        ('maxloop="5"', 'automatic_reboot="on"', 6, "farmd never reboots a node"),
        ('mode="farm"', 'mode="mirror"', 6, "nothing says which directories"),
        ('mode="farm"', 'mode="frm"', 6, 'mode="frm"'),
        ('port="53"', 'port="0"', 15, "is not a number from 1 to 65535"),
        ('filter="on_ipid"', 'filter="on_moon"', 15, 'filter="on_moon"'),
        ('addr="192.0.2.254"', 'addr="gateway"', 24, "is not an IP address"),
        ("== down && ping", "= down && ping", 28, "no == or !="),
        ("</safe>", "</save>", 31, "this is not XML"),
        ("%PORT%", "%PROT%", 14, 'there is no macro "PROT"'),
        ("<user ", "<vhost/><user ", 19, "another host name"),
        ('<var name="SERVICES" ', "<var ", 19, "a <var> has no name"),
        ('power="3"', 'power="4096"', 13, "is not a number from 0 to 255"),
        ('action="restart"', 'action="mine"', 20, 'action="mine"'),
        ("if (tcp.web", "if (remote.web", 28, "which only modules of mode mirror have"),
    ],
)
def test_an_error_has_its_place(old: str, new: str, line: int, cause: str) -> None:
    macros = {} if "empty" in cause else {"VIP": "192.0.2.100"}
    with pytest.raises(ConfigError) as caught:
        read(SHOP.replace(old, new), **macros)

    assert [one.line for one in caught.value.problems if cause in one.cause] == [line], caught.value.problems
    assert all(one.next_step and one.column for one in caught.value.problems)


def test_a_misspelt_word_gets_a_suggestion() -> None:
    with pytest.raises(ConfigError, match=r'Did you mean "maxloop"\?'):
        read(SHOP.replace("maxloop", "maxlop"), VIP="192.0.2.1")


def test_macros_that_name_each_other_end() -> None:
    text = SHOP.replace('value="80"', 'value="%PORT%%PORT%"')
    with pytest.raises(ConfigError, match="in a circle"):
        read(text, VIP="192.0.2.100")


def test_every_word_of_the_example_is_explained() -> None:
    lines = list(explain_tree(parse_xml(SHOP)))

    assert {(one.word, one.effect) for one in lines} >= {("<farm>", WordEffect.IDLE), ("<rule>", WordEffect.DONE)}
    assert len(lines) == sum(1 + len(element.attributes) for element in parse_xml(SHOP).walk())


def test_the_table_of_words_is_closed() -> None:
    named = {child for tag in TAGS.values() for child in tag.children}

    assert named | {"safe"} == set(TAGS)
    assert all(tag.says for tag in TAGS.values())


def test_what_scripts_find_is_the_same_configuration() -> None:
    module = parse_userconfig(SHOP, Path("u"), Path("/m/shop"), {"VIP": "192.0.2.100"})
    again = parse_xml(render_xml(module.tree))

    def content(element: SafeElement) -> object:
        return element.name, element.attributes, [content(child) for child in element.children]

    assert content(again) == content(module.tree)


# -- files from who knows where -----------------------------------------------------------------------------------


def test_a_package_is_unpacked_as_it_is(tmp_path: Path) -> None:
    source = package(tmp_path / "shop.safe", {"conf/userconfig.xml": SHOP, "bin/start_both": "#!/bin/sh\n"})
    target = tmp_path / "modules" / "shop"
    stage(source, target, {"VIP": "192.0.2.100"})

    assert (target / "conf/userconfig.xml").read_text() == SHOP
    assert (target / "bin/start_both").stat().st_mode & 0o111 == 0o111
    assert load_any(target).name == "shop"


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("../evil", "outside of the module"),
        ("/etc/cron.d/evil", "outside of the module"),
        ("bin/../../evil", "outside of the module"),
        ("..\\evil", "outside of the module"),
        ("C:\\evil", "outside of the module"),
    ],
)
def test_nothing_is_written_elsewhere(tmp_path: Path, name: str, cause: str) -> None:
    source = package(tmp_path / "shop.safe", {"conf/userconfig.xml": SHOP, name: "x"})

    with pytest.raises(ConfigError, match=cause):
        stage(source, tmp_path / "a" / "b" / "shop", {})
    assert not list(tmp_path.rglob("evil"))


def test_links_bombs_and_garbage_are_refused(tmp_path: Path) -> None:
    link = zipfile.ZipInfo("bin/start_both")
    link.external_attr = (stat.S_IFLNK | 0o777) << 16
    refused = {
        "is a link": package(tmp_path / "link.safe", {"bin/start_both": "/etc/passwd"}, **{"bin/start_both": link}),
        "more than 32 MiB": package(tmp_path / "bomb.safe", {"conf/userconfig.xml": "\0" * (40 << 20)}),
        "files, more than": package(tmp_path / "many.safe", {f"bin/{number}": "" for number in range(600)}),
        "has neither conf/userconfig.xml nor module.toml": package(tmp_path / "other.safe", {"readme": "hello"}),
    }
    garbage = tmp_path / "garbage.safe"
    garbage.write_bytes(b"not a zip file")
    refused["not a zip file"] = garbage
    damaged = package(tmp_path / "damaged.safe", {"conf/userconfig.xml": SHOP})
    content = bytearray(damaged.read_bytes())
    content[60:90] = b"\xff" * 30
    damaged.write_bytes(content)
    refused["not a zip file: Error"] = damaged
    refused["cannot be unpacked"] = package(tmp_path / "two.safe", {"module.toml": "", "bin": "", "bin/start_both": ""})
    for number, (cause, source) in enumerate(refused.items()):
        with pytest.raises(ConfigError, match=cause):
            stage(source, tmp_path / str(number), {})


def test_macros_do_not_fill_the_memory() -> None:
    """One line of a package could have taken 20 GB of a server that only looks at it."""
    bomb = SHOP.replace('name="SERVICES" value="nginx"', f'name="SERVICES" value="{"x" * 100_000}"')
    bomb = bomb.replace('value="80"', f'value="{"%SERVICES%" * 300}"')
    tracemalloc.start()
    try:
        with pytest.raises(ConfigError, match="more than 512 KiB"):
            read(bomb, VIP="192.0.2.100")
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


def test_a_packages_own_macros_file_may_be_garbage(tmp_path: Path) -> None:
    source = package(tmp_path / "shop.safe", {"conf/userconfig.xml": SHOP, "macros.json": "[1]"})
    stage(source, tmp_path / "shop", {})

    with pytest.raises(ConfigError, match="cannot be read"):
        load_any(tmp_path / "shop")


def test_a_folder_that_is_no_module_hides_no_ready_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # As in /etc, where people type `farmctl module add nginx`.
    Path("nginx").mkdir()

    assert not is_source(Path("nginx"))
    Path("nginx", "module.toml").touch()
    assert is_source(Path("nginx"))


def test_macros_are_for_packages(tmp_path: Path) -> None:
    (tmp_path / "web").mkdir()
    (tmp_path / "web" / "module.toml").write_text("")

    with raises_kind(NO_MACROS):
        stage(tmp_path / "web", tmp_path / "staged", {"A": "b"})


PIECES = sorted(
    {f"<{name}>" for name in TAGS}
    | {f"</{name}>" for name in TAGS}
    | {f' {attribute}="' for tag in TAGS.values() for attribute in tag.attributes}
    | {
        '"',
        "%A%",
        "<",
        ">",
        "/>",
        "&lt;",
        "&x;",
        "<![CDATA[",
        "]]>",
        "<!--",
        "-->",
        "\n",
        "down",
        "if (",
        "1",
        "\0",
        "\u00e9",
    }
)


@seed(20260101)
@settings(max_examples=200, deadline=None, database=None)
@given(st.integers(0, len(SHOP)), st.integers(0, 60), st.lists(st.sampled_from(PIECES), max_size=6))
def test_any_file_is_read_or_refused(at: int, length: int, pieces: list[str]) -> None:
    text = SHOP[:at] + "".join(pieces) + SHOP[at + length :]
    try:
        read(text, VIP="192.0.2.100")
    except FarmError as error:
        assert error.next_step  # noqa: PT017 - either outcome is right
