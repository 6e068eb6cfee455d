# SPDX-License-Identifier: Apache-2.0
"""From keepalived.conf to modules."""

from __future__ import annotations

import json
import subprocess
from ipaddress import ip_address
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.keepalived import OUTPUT_EXISTS
from farmd.config.keepalived.claims import Carried, Unneeded
from farmd.config.keepalived.folder import read_import, write_import
from farmd.config.keepalived.lines import ConfLines
from farmd.config.keepalived.modules import NodeFile, import_files
from farmd.config.keepalived.other_keywords import UNNEEDED_KEYWORDS
from farmd.config.module.review import review
from farmd.model.runtime.resources import ResourceState
from farmd.modules.decisions import decide, failover_rules
from tests.lab.keepalived import lvs
from tests.lab.keepalived.running import PAIR, Placed
from tests.lab.keepalived.scenarios import LABS, block
from tests.raising import raises_kind
from tests.unit.fake_farmd import farmctl


def instance(more="", name="VI_1", vip="192.0.2.100/24"):
    return f"vrrp_instance {name} {{\n  interface eth0\n  virtual_ipaddress {{\n    {vip}\n  }}\n{more}\n}}\n"


def script(more="", name="chk", command="/bin/true"):
    return f'vrrp_script {name} {{\n  script "{command}"\n{more}\n}}\n'


@pytest.fixture
def imported(tmp_path):
    """Imports a file for each node, and proves that the modules read back as they were made."""

    def run(*texts, nodes=(), encoding="utf-8", **options):
        files = []
        for node, text in zip("abc", texts, strict=False):
            (tmp_path / f"{node}.conf").write_bytes(text.encode(encoding))
            files.append(NodeFile(node, tmp_path / f"{node}.conf", node))
        found = import_files(files, nodes, **options)
        write_import(tmp_path / "out", found, [one.node for one in files], overwrite=True)
        for module in found.modules:
            read = review(tmp_path / "out" / module.name, lambda finding: pytest.fail(finding.text))
            assert (read.checks, read.hooks, read.failback) == (module.checks, module.hooks, module.failback)
            assert (set(read.rules), read.routes) == (set(module.rules), module.routes)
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
    assert (reverse.weight, reverse.fall) == (-5, 2)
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


def test_a_value_in_a_code_page_is_not_guessed(imported):
    with pytest.raises(ConfigError) as caught:
        imported(instance('notify "/usr/local/bin/prüfe"'), encoding="cp1252")

    assert [problem.line for problem in caught.value.problems] == [6]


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


def fate_of(found, start):
    return next(note for note in found.notes if note.text.startswith(start))


def test_each_claim_of_the_import_has_a_scenario_beside_the_real_keepalived(tmp_path):
    scenarios = [one for turns in LABS.values() for turn in turns for one in turn]
    rows = [("LVS", lvs.SHOWS, lvs.CONF)]
    for one in scenarios:
        placed = Placed(one, 0, "lab", tmp_path)
        assert placed.run(one.setup if one.setup.startswith("cat ") else "")  # Its scripts are examined.
        rows.append((one.name, one.shows, placed.fill(one.conf)))
    unneeded = set()
    for name, shows, conf in rows:
        (tmp_path / "k.conf").write_text(conf)
        found = import_files([NodeFile(node, tmp_path / "k.conf", node) for node in PAIR])
        assert found.claims.issuperset(shows), name
        assert "lost" not in {note.fate for note in found.notes}, name
        unneeded.update(note.text.split()[0] for note in found.notes if note.fate == "unneeded")
    assert {claim for _, shows, _ in rows for claim in shows} == {*Carried, *Unneeded}
    assert set().union(*UNNEEDED_KEYWORDS.values()) <= unneeded


def test_the_guide_explains_each_scenario_in_which_clients_fare_otherwise():
    guide = " ".join((Path(__file__).parents[3] / "docs/how-to/from-keepalived.md").read_text().split())
    steps = [step for turns in LABS.values() for turn in turns for one in turn for step in one.steps]
    assert all(step.because and step.because in guide for step in steps if step.farmd_serves)


@pytest.mark.parametrize(
    ("code", "fate"),
    [
        ("pidof -q nginx || systemctl stop keepalived", "lost"),
        ('echo "down" >>/var/log/x; /etc/init.d/keepalived stop', "lost"),
        ("kill $(cat /run/keepalived.pid)", "lost"),
        ("ps ax | grep keepalived | xargs kill", "lost"),
        (". /etc/keepalived/more.sh", "lost"),
        ("VIP=192.0.2.100\nif ip -4 addr | grep -q $VIP; then curl $VIP; fi", "lost"),
        ("ip a show eth1 | grep -q UP", "differs"),
        ("ip addr add 192.0.2.7/24 dev eth0", "carried"),
        ("# killall keepalived\npidof nginx >/var/log/keepalived/x || logger -t keepalived down", "carried"),
        ('echo "service down, says keepalived"; exit 1', "carried"),
    ],
)
def test_a_script_that_relies_on_keepalived_is_not_carried(imported, tmp_path, code, fate):
    (tmp_path / "more.sh").write_text("killall keepalived")
    (tmp_path / "watch").write_text(f"#!/bin/sh\n{code}\n")
    (tmp_path / "watch").chmod(0o755)
    found = imported(script(command="/etc/keepalived/watch") + instance("track_script { chk }"))
    assert fate_of(found, "script ").fate == fate


def test_a_script_that_is_not_here_is_not_called_carried(imported):
    assert fate_of(imported(instance("notify /no/such")), "notify").fate == "differs"


def test_a_redirection_to_a_port_becomes_a_tcp_check(imported):
    check = imported(script(command="</dev/tcp/::1/80") + instance("track_script { chk }")).modules[0].checks[0]
    assert (check.kind, check.target) == ("tcp", "[::1]:80")


@pytest.mark.parametrize(("command", "timeout_s", "status"), [("true", 60, 1), ("false", 60, 0), ("sleep 600", 1, 0)])
def test_a_reversed_script_passes_if_it_fails_or_hangs(imported, command, timeout_s, status):
    found = imported(
        script(f"timeout {timeout_s}", command=command) + instance("track_script { chk weight 0 reverse }")
    )
    assert subprocess.call(found.modules[0].checks[0].target, shell=True) == status


def test_an_interface_with_a_weight_never_makes_its_module_wait(imported):
    rules = failover_rules(imported(instance("track_interface { eth1 weight -5 }")).modules[0])
    assert not decide(rules, {"intf.eth1": ResourceState.DOWN}, {}).waits_for
    assert decide(rules, {"intf.eth0": ResourceState.DOWN}, {}).waits_for


def test_routes_may_differ_by_node_and_rules_keep_their_order(imported):
    text = instance(
        block("virtual_rules", "table 1", "inet6 table 2", "table 3") + "virtual_routes { default dev eth1 }"
    )
    assert [(one.ip, one.nodes) for one in imported(text, text.replace("eth1", "ens4")).modules[0].routes] == [
        ("default dev eth1", ("a",)),
        ("default dev ens4", ("b",)),
        ("table 1 preference 16384", ()),
        ("-6 table 2 preference 16384", ()),
        ("table 3 preference 16383", ()),
    ]


def virtual_server(*lines, head="192.0.2.100 80", check="", weight=2):
    servers = block("real_server 192.0.2.1 80", f"weight {weight}", check) + block("real_server 192.0.2.2 80", check)
    return block(f"virtual_server {head}", "lb_kind DR", "protocol TCP", *lines, servers)


REAL_SERVERS = {"nodes": "xyz", "real_servers": {ip_address("192.0.2.1"): "x", ip_address("192.0.2.2"): "y"}}


@pytest.mark.parametrize(
    ("text", "what"),
    [
        (instance(vip="~SEQ(I, 257) 2001:db8::${I}"), "257 VIPs"),
        ("".join(instance(name=f"i{one}", vip=f"192.0.2.{one}") for one in range(1, 129)), "128 modules"),
        (
            "".join(
                virtual_server(head=f"192.0.2.100 {one}", check=f"TCP_CHECK {{ retry {one} }}") for one in range(1, 18)
            ),
            "17 farms",
        ),
    ],
    ids=["VIPs", "modules", "farms"],
)
def test_more_than_a_cluster_holds_is_refused(imported, text, what):
    with pytest.raises(ConfigError, match=what):
        imported(text)


@pytest.mark.parametrize(
    ("lines", "weight", "affinity", "balance"),
    [
        ("", 50, "client-ip-port", "load"),
        ("lb_algo lc\npersistence_timeout", 100, "client-ip", "load"),
        ("lb_algo rr\npersistence_timeout 0", 100, "client-ip-port", "fixed"),
        ("lvs_sched mh\nmh-port", 50, "client-ip-port", "fixed"),
        ("lb_algo wrr\npersistence_granularity 255.255.255.0", 50, "client-network", "fixed"),
    ],
)
def test_a_director_becomes_a_farm_of_its_real_servers(imported, lines, weight, affinity, balance):
    (farm,) = imported(instance() + virtual_server(lines), **REAL_SERVERS).modules
    assert (farm.mode, farm.weights) == ("farm", {"x": 100, "y": weight, "z": 0})
    assert (farm.rules[0].affinity, farm.balance) == (affinity, balance)


def test_virtual_servers_with_equal_real_servers_share_a_module(imported):
    text = block("virtual_server_group g", "192.0.2.101-102 443", "192.0.2.104/31") + virtual_server(head="group g")
    both, other = imported(text + virtual_server() + virtual_server(head="192.0.2.100 25", weight=0)).modules
    assert [(rule.vip.packed[3], len(rule.ports)) for rule in both.rules][1:3] == [(102, 1), (104, 65536)]
    assert (len(both.vips), list(other.weights.values())) == (5, [0, 100])


def test_what_keepalived_ignores_changes_nothing(imported):
    check = block("TCP_CHECK", "nb_get_retry 3") + "lb_kind NAT\n"
    found = imported(virtual_server("lb_algo loadbalance", "protocol QUIC", check=check), **REAL_SERVERS)
    assert found.modules == imported(virtual_server(check=block("TCP_CHECK")), **REAL_SERVERS).modules
    assert {fate_of(found, line).fate for line in ("nb_get", "lb_kind NAT", "lb_algo", "protocol Q")} == {"unneeded"}


def test_a_virtual_server_without_a_protocol_is_for_udp_and_says_so(imported):
    found = imported(virtual_server().replace("protocol TCP", ""), **REAL_SERVERS)
    assert (found.modules[0].rules[0].protocol, fate_of(found, "virtual_server").fate) == ("udp", "differs")


def test_checkers_inherit_their_pace_and_run_on_their_real_server(imported):
    check = block("SSL_GET", "connect_port 443", "nb_get_retry 2", block("url", "path /up", "status_code 401"))
    check += block("DNS_CHECK", "name example.com", "connect_port 53") + block("MISC_CHECK", "misc_path /bin/true")
    (farm,) = imported(virtual_server("delay_loop 6", "virtualhost shop", check=check), **REAL_SERVERS).modules
    assert [(one.target, one.host, one.status, one.interval_s, one.fall) for one in farm.on_node("x").checks] == [
        ("https://192.0.2.1:443/up", "shop", 401, 6, 3),
        ("example.com@192.0.2.1:53", "", None, 6, 4),
        ("/bin/true", "", None, 6, 1),
    ]
    assert not farm.on_node("z").checks


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("lb_kind NAT", "another router"),
        ("lvs_method TUN", "BGP"),
        ("lb_algo fo", "floating"),
        ("protocol SCTP", "UDP"),
    ],
)
def test_a_virtual_server_that_no_farm_replaces_says_what_it_needs(imported, line, says):
    found = imported(instance() + virtual_server(line))
    assert found.modules[0].floating
    assert fate_of(found, "virtual_server").fate == "lost"
    with pytest.raises(ConfigError, match=says):
        imported(virtual_server(line))
