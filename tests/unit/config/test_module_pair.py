# SPDX-License-Identifier: Apache-2.0
"""A module of mode `mirror`: its file, what it adds to the farm, and the mirror that follows from both."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from farmd.base.clock import boot_id
from farmd.base.errors import ConfigError, Refused
from farmd.base.findings.catalogue.changes import REPLICA_NODE_AWAY
from farmd.base.findings.catalogue.files import DATA_DIRECTORY_MISSING
from farmd.base.findings.catalogue.mirror_changes import (
    IMAGE_CANNOT_SHRINK,
    MIRROR_CHANGE_HAS_NO_UNDO,
    MIRROR_SETTING_IS_FIXED,
    NODES_REORDERED,
    STANDBY_MOVE_NEEDS_PRIMARY,
)
from farmd.base.phrases import in_bytes
from farmd.cluster.engine.settings.fingerprint import check_change
from farmd.config.farm import reader
from farmd.config.mirror import reader as mirror_reader
from farmd.config.mirror.reader import check
from farmd.config.module import store as modulestore
from farmd.config.module.folder import load_modules
from farmd.config.module.pair import mirror_of
from farmd.config.module.reader import parse_module
from farmd.config.module.writer import render_module
from farmd.control.revisions.files import ClusterFiles
from farmd.daemon.changes import rules
from farmd.daemon.changes.edits import with_module
from farmd.daemon.changes.host_rules import unsafe_moves
from farmd.daemon.changes.initial_data import check_new_pairs
from farmd.daemon.changes.proposal import Proposal, Via
from farmd.mirror.node.arbitration import arbiters
from farmd.model.mirror.arbiter import Claim, ClaimReason
from farmd.model.mirror.generation import Generation
from farmd.modules import memory
from tests.raising import raises_kind
from tests.support.config.module_pair import (
    FARM,
    PAIR,
    farm,
)

CLIENTS = '[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = 5432\n'
KEYS = Path("/keys")


def problems(*modules: str) -> str:
    with pytest.raises(ConfigError) as caught:
        farm(*modules)
    return "\n".join(f"{one.file}:{one.line}: {one.cause}. {one.next_step}" for one in caught.value.problems)


def test_nobody_has_its_clients_until_the_primary_asks_for_them() -> None:
    config = farm(PAIR + CLIENTS)

    assert [group.name for group in config.groups] == ["default", "db1"]
    assert set(config.weights[1].values()) == {0}
    assert set(config.weights[0].values()) == {100}


def test_both_nodes_and_the_third_know_each_other_without_being_told() -> None:
    first, second = (mirror_of(farm(PAIR, me=me), farm(PAIR, me=me).modules[0], KEYS) for me in ("node1", "node2"))

    assert first is not None
    assert second is not None
    assert (check(first).node, check(second).node) == (1, 2)
    assert first.mirror == second.mirror
    assert (first.listen, first.peer) == (second.peer, second.listen) == ("192.0.2.1:7800", "192.0.2.2:7800")
    assert first.arbiter == second.arbiter == "voters:1=192.0.2.1:4808,2=192.0.2.2:4808,3=192.0.2.3:4808"
    assert (first.keys, second.keys) == ("/keys/node-1", "/keys/node-2")
    third = farm(PAIR, me="node3")
    assert mirror_of(third, third.modules[0], KEYS) is None


def test_its_text_can_be_written_again() -> None:
    more = 'exclude = ["*.pid"]\nmirror_port = 7801\ntakeover = "manual"\ndefault_primary = "node2"\n'
    more += 'works_in = "/srv/db/data"\ntrial_at = "03:30"\n'
    unit = 'services = ["db@1"]\n[settings."db@1"]\nType = "notify"\nExecStop = ""\n'
    module = parse_module(PAIR + more + unit + CLIENTS, Path("/m/db/module.toml"))

    assert parse_module(render_module(module), Path("/m/db/module.toml")) == module


def test_the_first_directory_can_be_in_an_image_that_can_only_grow() -> None:
    plain = PAIR.replace('"/srv/db"', '"/srv/db", "/etc/db"')
    text = f'{plain}image = "2G"\n'
    config = farm(text)
    (module,) = config.modules
    mirror = mirror_of(config, module, KEYS)

    assert mirror is not None
    assert [each.image_bytes for each in check(mirror).directories] == [2 << 30, 0]
    assert parse_module(render_module(module), module.file) == module
    assert "not a size" in problems(f'{plain}image = "1M"\n')
    assert "nothing can be excluded" in problems(f'{text}exclude = ["*.pid"]\n')
    with raises_kind(MIRROR_SETTING_IS_FIXED, what="whether it has an image"):
        check_change(farm(plain), config)
    check_change(config, larger := farm(text.replace("2G", "3G")))
    with raises_kind(IMAGE_CANNOT_SHRINK, size=in_bytes(3 << 30)):
        check_change(larger, config)
    with raises_kind(MIRROR_CHANGE_HAS_NO_UNDO):
        rules.check(Proposal(Via.UNDO, larger, config))


def test_two_servers_without_a_third_leave_it_to_a_person() -> None:
    config = farm(PAIR)
    two = replace(config, members=config.members[:2])
    mirror = mirror_of(two, two.modules[0], KEYS)

    assert mirror is not None
    assert mirror.arbiter == "operator"


async def test_two_servers_with_a_tiebreaker_ask_its_store(tmp_path: Path) -> None:
    config = farm(PAIR)
    two = replace(config, members=config.members[:2], tiebreaker=f"file:{tmp_path}")
    mirror = mirror_of(two, config.modules[0], KEYS)
    assert mirror is not None

    arbiter = arbiters.make(check(mirror), tmp_path, None)
    before = (await arbiter.read()).generation
    answer = await arbiter.claim(Claim(before, Generation(1, 7), ClaimReason.START), requested=True)
    assert answer.granted
    assert (await arbiter.read()).generation == Generation(1, 7)
    store = mirror_of(replace(two, tiebreaker="https://store.example/votes"), config.modules[0], KEYS)
    assert store is not None
    assert check(store).arbiter == "https://store.example/votes"


def test_all_directories_but_the_first_and_the_exclusions_may_change() -> None:
    before = farm(PAIR)
    for other in (PAIR + CLIENTS, PAIR + 'exclude = ["*.log"]', PAIR.replace('"/srv/db"', '"/srv/db", "/srv/ts"')):
        check_change(before, farm(other))
    check_change(before, farm())
    for other in ('"/srv/data"', '"/srv/ts", "/srv/db"'):
        with raises_kind(MIRROR_SETTING_IS_FIXED, module="db1", what="its first directory, /srv/db,"):
            check_change(before, farm(PAIR.replace('"/srv/db"', other)))


def test_no_number_may_have_two_owners() -> None:
    (module,) = farm(PAIR + "user_ids = { db = [105, 108] }\ngroup_ids = { other = [105, 9] }").modules
    assert parse_module(render_module(module), module.file) == module
    assert "108 is a number of db, too" in problems(PAIR + "user_ids = { db = [105, 108], other = [108, 110] }")


def test_a_module_that_names_no_port_gets_a_free_one_and_keeps_it(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(reader, "parse", partial(reader.parse, host_name="node1"))
    (farm_toml := tmp_path / "farm.toml").write_text(FARM)
    for name in ("one", "two", "two", "one"):
        (source := tmp_path / "sources" / name).mkdir(parents=True, exist_ok=True)
        (source / "module.toml").write_text(PAIR.replace("/srv/db", str(source)))
        modulestore.add(farm_toml, source)
    assert {one.name: one.pair.port for one in load_modules(farm_toml)} == {"one": 7800, "two": 7801}


@pytest.mark.parametrize(
    ("me", "was", "cause"),
    [
        ("node1", {"settled": True}, ""),
        ("node1", {"wanted": True}, "is not its primary"),
        ("node2", {"wanted": False}, ""),
        ("node2", {"wanted": True}, "could still take it over"),
        ("node2", {"wanted": False, "settled": True}, "could still take it over"),
    ],
)
def test_a_standby_moves_only_if_it_is_stopped_and_the_other_node_serves(tmp_path: Path, me, was, cause) -> None:
    before, after = farm(PAIR), farm(PAIR.replace("node2", "node3"))
    after = replace(after, state_dir=tmp_path, me=next(one for one in after.members if one.name == me))
    memory.save(tmp_path / "modules/db1", memory.ModuleMemory(boot=boot_id(), **was))
    assert [cause in str(one) for one in unsafe_moves(after, before)] == [True] * bool(cause)


def test_a_standby_moves_only_if_both_future_nodes_agree_and_not_by_an_edit_before_a_start() -> None:
    before, after = farm(PAIR), farm(PAIR.replace("node2", "node3"))
    one, two, three = (member.id for member in after.members[:3])
    check_new_pairs(before, after, {one, three})
    for agreed, kind, values in (
        ({one, two}, REPLICA_NODE_AWAY, {"node": "node3"}),
        ({two, three}, STANDBY_MOVE_NEEDS_PRIMARY, {"stays": "node1"}),
    ):
        with raises_kind(kind, **values):
            check_new_pairs(before, after, agreed)
    with raises_kind(STANDBY_MOVE_NEEDS_PRIMARY):
        rules.check(Proposal(Via.START_MODULES, before, after))


def test_a_mistyped_directory_is_not_replicated_instead_of_the_data(tmp_path: Path) -> None:
    farm_toml, data, source = tmp_path / "farm.toml", tmp_path / "data", tmp_path / "db"
    farm_toml.write_text(FARM + '[node]\nname = "node1"\n')
    source.mkdir()
    (source / "module.toml").write_text(PAIR.replace("/srv/db", str(data)))
    with raises_kind(DATA_DIRECTORY_MISSING, path=data, me="node1"):
        modulestore.add(farm_toml, source)
    data.mkdir()
    assert modulestore.add(farm_toml, source) == "db"

    (source / "module.toml").write_text(PAIR.replace("/srv/db", str(tmp_path)))
    with raises_kind(MIRROR_SETTING_IS_FIXED):
        modulestore.add(farm_toml, source)


def test_several_directories_are_told_apart_by_their_whole_path() -> None:
    config = farm(PAIR.replace('["/srv/db"]', '["/var/lib/postgresql", "/etc/postgresql"]'))
    mirror = mirror_of(config, config.modules[0], KEYS)

    assert mirror is not None
    assert [each.name for each in check(mirror).directories] == ["var-lib-postgresql", "etc-postgresql"]


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ('mode = "mirror"\nnodes = ["a"]\ndirectories = ["/srv/db"]', "a mirror has two nodes"),
        ('mode = "mirror"\nnodes = ["a", "a"]\ndirectories = ["/srv/db"]', "a mirror has two nodes"),
        ('mode = "mirror"\nnodes = ["a", "b"]', "nothing says which directories"),
        (PAIR.replace("/srv/db", "srv/db"), '"srv/db" is not a directory'),
        (PAIR + 'exclude = ["a//b"]', "empty component"),
        (PAIR + 'takeover = "never"', 'is "never"'),
        (PAIR + 'default_primary = "node9"', '"node9" is not a node of this mirror'),
        ('directories = ["/srv/db"]', '"directories" means nothing in mode "farm"'),
    ],
)
def test_an_error_in_its_file_is_named(wrong: str, said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_module(wrong, Path("/m/db/module.toml"))

    assert said in str(caught.value)
    assert caught.value.problems[0].line > 0


def test_what_is_wrong_in_this_farm_is_said_of_the_module() -> None:
    assert '/m/db1/module.toml:0: "node7" is not a node of this cluster' in problems(PAIR.replace("node2", "node7"))
    said = problems(PAIR, PAIR.replace("/srv/db", "/srv"))
    assert "the mirror of module db1 uses port 7800 already. Write mirror_port = 7801," in said
    assert "/srv holds /srv/db of module db1" in said


@pytest.mark.parametrize(
    ("old", "new", "kind", "values"),
    [
        ('"node1", "node2"', '"node2", "node1"', NODES_REORDERED, {"nodes": ["node1", "node2"]}),
        ('"node1", "node2"', '"node2", "node3"', NODES_REORDERED, {"nodes": ["node3", "node2"]}),
        ("mode =", "mirror_port = 7805\nmode =", MIRROR_SETTING_IS_FIXED, {"what": "its mirror_port"}),
    ],
)
def test_a_mirror_keeps_its_numbers_and_its_port(old: str, new: str, kind, values) -> None:
    """1. Somebody adds a module again, on its other node. 2. After its next restart no replica would know its
    record."""
    with raises_kind(kind, **values):
        rules.check(Proposal(Via.DIFF, farm(PAIR), farm(PAIR.replace(old, new))))


@pytest.mark.parametrize(("mode", "port", "goes"), [(PAIR, 5432, True), (PAIR, 80, False), ("", 5432, False)])
def test_a_removed_database_takes_the_rule_along_that_would_spread_its_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str, port: int, goes: bool
) -> None:
    monkeypatch.setattr(reader, "load", partial(reader.load, host_name="node1"))
    (tmp_path / "modules/db").mkdir(parents=True)
    (tmp_path / "modules/db/module.toml").write_text(mode + CLIENTS)
    rule = f'[[rule]]\nname = "init"\n\n# where\nvip = "192.0.2.100"\nprotocol = "tcp"\nport = {port}  # why\n\n'
    path, text = tmp_path / "farm.toml", f'{FARM}{rule}# Ours.\n[[vip]]\naddress = "192.0.2.100"\n'
    path.write_text(text)
    left = text.replace(rule, "") if goes else text

    assert with_module(ClusterFiles(text, {}, {}), reader.load(path), "db", None, None)[0].farm_toml == left
    with pytest.raises(Refused), modulestore.dropping_replaced_rules(path, "db"):
        raise Refused("the change", "no majority", "Wait")
    assert path.read_text() == text
    with modulestore.dropping_replaced_rules(path, "db") as had:
        assert (had, path.read_text()) == (goes, left)


@pytest.mark.parametrize(
    ("lines", "timers"),
    [
        ("", (2, 30, 5)),
        ('standby_timeout = "1500ms"\ndisk_timeout = "3m"\n', (1.5, 180, 5)),
        ("standby_timeout = 20\n", (20, 30, 20)),
    ],
)
def test_a_module_sets_its_mirrors_timers(lines: str, timers: tuple[float, ...]) -> None:
    config = farm(PAIR + lines)
    (module,) = config.modules
    text = mirror_reader.as_text(mirror_of(config, module, KEYS))
    mirror = mirror_reader.parse(text, Path("mirror.toml"))

    assert (mirror.stall_s, mirror.handover_s, mirror.peer_timeout_s) == timers
    assert parse_module(render_module(module), module.file).pair == module.pair
    assert ("timeout" in text) is bool(lines), "the previous release must read the file of an unchanged module"


@pytest.mark.parametrize("line", ['standby_timeout = "200ms"', 'disk_timeout = "1s"', 'disk_timeout = "2h"'])
def test_a_timer_that_cannot_work_is_refused(line: str) -> None:
    assert "Write a duration from" in problems(f"{PAIR}{line}\n")
