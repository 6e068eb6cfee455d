# SPDX-License-Identifier: Apache-2.0
"""From keepalived.conf to modules."""

from __future__ import annotations

import json

import pytest

from farmd.base.errors import ConfigError
from farmd.config.keepalived.folder import read_import, write_import
from farmd.config.keepalived.lines import ConfLines
from farmd.config.keepalived.modules import NodeFile, import_files
from farmd.config.module.review import review
from farmd.findings.catalogue.keepalived import OUTPUT_EXISTS
from tests.raising import raises_kind
from tests.unit.fake_farmd import farmctl


def instance(more="", name="VI_1", vip="192.0.2.100/24"):
    return f"vrrp_instance {name} {{\n  interface eth0\n  virtual_ipaddress {{\n    {vip}\n  }}\n{more}\n}}\n"


def script(more="", name="chk", command="/bin/true"):
    return f'vrrp_script {name} {{\n  script "{command}"\n{more}\n}}\n'


@pytest.fixture
def imported(tmp_path):
    """Imports a file for each node, and proves that the modules read back as they were made."""

    def run(*texts, nodes=(), encoding="utf-8"):
        files = []
        for node, text in zip("abc", texts, strict=False):
            (tmp_path / f"{node}.conf").write_bytes(text.encode(encoding))
            files.append(NodeFile(node, tmp_path / f"{node}.conf", node))
        found = import_files(files, nodes)
        write_import(tmp_path / "out", found, [one.node for one in files], overwrite=True)
        for module in found.modules:
            read = review(tmp_path / "out" / module.name, lambda finding: pytest.fail(finding.text))
            assert (read.checks, read.hooks, read.failback) == (module.checks, module.hooks, module.failback)
        return found

    return run


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ('a "b # c" ! d\ne \\# f # g', ['a "b # c"', "e # f"]),
        ("@me a\n@you b\n@^me c\n@^you d", ["a", "d"]),
        ("$A=1.${B}\n$B=2\n${A}.3 $B $Bx x$B.", ["1.2.3 2 $Bx x$B."]),
        ("$IF=@you\n$IF a\n@me $P=7\n$P", ["7"]),
        ("$M= \\\n a $N \\ \n# comment\n @me b\n$N=1\n$M\nc", ["a 1", "b", "c"]),
        ("~SEQ(I, 2) ~SEQx(J, 0x0f, 0x10) ${I}.$J", ["1.f", "1.10", "2.f", "2.10"]),
        ("~LST({A, B}, {1,2},{3,4}) $A $B", ["1 2", "3 4"]),
        ("${_PWD}/x ${_INSTANCE} ${_HASH}", ["/etc/keepalived/x me #"]),
    ],
)
def test_lines_are_expanded_as_keepalived_does(tmp_path, text, lines):
    (path := tmp_path / "k.conf").write_text(text)
    assert [line.code for line in ConfLines(path, "me").read()] == lines


def test_the_includes_of_a_copied_file_come_from_the_copy(tmp_path):
    (tmp_path / "d").mkdir()
    for name, text in {"d/1.conf": "one\ninclude x", "d/x": "${_PWD}", "d/2.cfg": "two"}.items():
        (tmp_path / name).write_text(text)
    (path := tmp_path / "k.conf").write_text("include /etc/keepalived/d/*.{conf,cfg}\ninclude d/*.no\ninclude e/*")
    reader = ConfLines(path, "me")
    assert [line.code for line in reader.read()] == ["one", "/etc/keepalived/d", "two"]
    assert [line.number for line in reader.unmatched] == [3]


def test_two_files_become_one_module(imported):
    more = "track_script { chk }\nauthentication {\nauth_pass sesame\n}\n"
    more += "notify \"/n.sh 'a b'\" nobody\nnotify_master /m.sh"
    first = script("interval 2\nweight -20\nfall 3") + instance(f"priority 150\npreempt_delay 5\n{more}")
    found = imported(first, first.replace("150", "140").replace("eth0", "ens3"), nodes="abc")
    (module,) = found.modules
    assert (module.priorities, module.failback, module.failback_delay_s) == ({"a": 150, "b": 140, "c": 0}, True, 5)
    assert [(one.target, one.weight, one.fall, one.nodes) for one in module.checks] == [
        ("/bin/true", -20, 3, ()),
        ("eth0", 0, 1, ("a",)),
        ("ens3", 0, 1, ("b",)),
    ]
    assert [(one.command, one.on, one.user, one.instance) for one in module.on_node("b").hooks] == [
        ("/m.sh", ("master",), "", ""),
        ("/n.sh 'a b'", (), "nobody", "VI_1"),
    ]
    assert not module.is_on("c")
    assert "lost" not in {note.fate for note in found.notes}
    assert "sesame" not in repr(found)


@pytest.mark.parametrize(
    ("first", "second", "failback"),
    [
        ("", "", True),
        ("nopreempt", "", False),
        ("nopreempt\nstate MASTER", "nopreempt", True),
        ("nopreempt\ntrack_script { chk weight -60 }", "", ("b",)),
    ],
)
def test_preemption_becomes_failback(imported, first, second, failback):
    assert imported(script() + instance(f"priority 150\n{first}"), instance(second)).modules[0].failback == failback


def test_a_sync_group_is_one_module_without_weighted_scripts(imported):
    group = "vrrp_sync_group G {\n group {\n VI_1\n VI_2\n }\n notify /g.sh\n}\n"
    text = (
        group + script("weight 2") + instance("track_script { chk }") + instance("", "VI_2", "2001:db8::1/64 dev eth1")
    )
    (module,) = imported(text).modules
    assert (module.name, list(map(str, module.vips))) == ("G", ["192.0.2.100", "2001:db8::1"])
    assert [check.target for check in module.checks] == ["eth0", "eth1"]
    assert [hook.group for hook in module.hooks] == ["G"]


def test_tracked_things_become_checks(imported):
    text = script("weight 5 reverse\nrise 2", command="/c 'a b' | x")
    text += 'vrrp_track_process p {\nprocess haproxy\nquorum 2\n}\ntrack_file f {\nfile "/f"\nweight 0\n}\n'
    tracks = "dont_track_primary\ntrack_script { chk }\ntrack_process { p }\ntrack_file { f }"
    reverse, process, file = imported(text + instance(tracks)).modules[0].checks
    assert (reverse.target, reverse.weight, reverse.fall) == ("! /c 'a b' '|' x", -5, 2)
    assert (process.target, process.at_least, process.action) == ("haproxy", 2, "wait")
    assert file.target.endswith(" /f")


def test_what_would_stop_working_is_recorded(imported, tmp_path):
    imported("virtual_server 192.0.2.100 80 {\n real_server 192.0.2.1 80 {\n }\n}\n" + instance("priorty 5"))
    assert [place.rpartition(":")[2] for place in read_import(tmp_path / "out").lost] == ["1", "10"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_file_from_windows_reads_like_a_clean_one(imported, encoding):
    clean = imported(instance()).modules
    text = "! für alle\n" + instance().replace(" {", "\n{").removesuffix("}\n")
    assert imported(text.replace("\n", "\r\n"), encoding=encoding).modules == clean


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (instance(vip="192.0.2.300"), 4),
        (instance("priority high"), 6),
        (instance("priority {{ priority }}"), 6),
        (instance("priority ${P}"), 6),
        (instance('notify "/x'), 6),
        (instance("notify \u201c/x\u201d"), 6),
        (instance("track_script {") + instance(name="VI_2"), 1),
        (instance() + instance(name="VI_2"), 8),
        ("$A=x$A\n$A", 2),
        ("$A=${A}${A}\n$A", 2),
        ("\ninclude *.conf", 2),
        ("~SEQ(I, 1, 0, 2) x", 1),
        ("", 0),
    ],
)
def test_an_error_has_its_place(imported, text, line):
    with pytest.raises(ConfigError) as caught:
        imported(text)
    assert caught.value.problems[0].line == line


def test_an_edited_module_is_not_overwritten(imported, tmp_path):
    found = imported(instance())
    (tmp_path / "out" / "VI_1" / "module.toml").write_text("# mine")
    with raises_kind(OUTPUT_EXISTS):
        write_import(tmp_path / "out", found, ["a"], overwrite=False)


def test_the_command_needs_no_cluster_and_names_nodes_after_files(tmp_path):
    for node, priority in (("lb1", 101), ("lb2", 100)):
        (tmp_path / node).mkdir()
        (tmp_path / node / "keepalived.conf").write_text(instance(f"priority {priority}"))
    files = [str(tmp_path / node / "keepalived.conf") for node in ("lb1", "lb2")]
    done = farmctl("import", "keepalived", *files, "-o", str(tmp_path / "out"), "--config", "/nonexistent", "--json")
    assert json.loads(done.stdout)["data"]["modules"] == ["VI_1"], done.stderr
    assert review(tmp_path / "out" / "VI_1", print).priorities == {"lb1": 101, "lb2": 100}
