# SPDX-License-Identifier: Apache-2.0
"""`farmctl` as a whole: every exit code, errors as sentences, start-up, completion, and the smaller verbs."""

from __future__ import annotations

import contextlib
import json
import os
import re
import socket
import stat
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest
import typer

from farmd.base import errors
from farmd.base.envelope import envelope
from farmd.base.errors import BadRequest, ConfigError, FarmError, Problem
from farmd.base.findings.catalogue.client import FARMD_TIMED_OUT, NO_SOCKET
from farmd.base.findings.catalogue.tools import FILE_EXISTS, FILTER_DISAGREES, NEW_FILE_UNWRITABLE
from farmd.base.findings.catalogue.usage import COMMAND_IS_LOCAL
from farmd.client import Answer, Client, read_answer
from farmd.interfaces.cli.command_line import build_app, run_command_line
from farmd.interfaces.cli.errors import MEANING, ExitCode, exit_code
from farmd.interfaces.cli.main import parse_everyday_command, run
from farmd.interfaces.cli.report.explain import parse_endpoint, parse_service
from tests.unit.alone import write_farm
from tests.unit.fake_farmd import (
    Served,
    clean_environment,
    farmctl,
    farmctl_command,
    line_of,
    member,
    running_farmctl,
    serving,
)
from tests.unit.interfaces.cli.failing import fails

# -- exit codes and errors --------------------------------------------------------------------------------------------


def test_every_kind_of_error_has_its_exit_code() -> None:
    expected = {
        "FarmError": 1,
        "KernelError": 1,
        "PeerError": 1,
        "RemoteError": 1,
        "BadRequest": 2,
        "NotFound": 4,
        "NotPermitted": 5,
        "DaemonUnreachable": 6,
        "AnswerLost": 6,
        "TimedOut": 7,
        "Refused": 8,
        "ConfigError": 9,
    }
    kinds = [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, FarmError)]
    arguments = {ConfigError: [(Problem("f", 1, 1, "a", "b"),)], errors.RemoteError: ["unknown", "a", "b", "c"]}
    seen = {}
    for kind in kinds:
        error = kind(*arguments.get(kind, ["a", "b", "c"]))
        seen[kind.__name__] = int(exit_code(error))
    assert seen == expected


def test_the_help_lists_every_exit_code(ctl):
    text = ctl("help", "exit-codes").out
    assert set(MEANING) == set(ExitCode)
    for code, meaning in MEANING.items():
        assert re.search(rf"^ +{int(code)}  {re.escape(meaning)}$", text, re.MULTILINE)


@pytest.mark.parametrize("arguments", [[], ["lab"]])
def test_no_verb_shows_the_help(ctl, arguments):
    out, err = ctl(*arguments)

    assert err == ""
    assert "Usage: farmctl" in out


@pytest.mark.parametrize("family", [["module"], ["mirror"], ["user"], ["lab"]])
def test_the_list_of_verbs_has_whole_sentences(ctl, family, monkeypatch):
    """A sentence that is too long for a terminal of 80 columns would end in "..."."""
    monkeypatch.setenv("COLUMNS", "80")
    listed = ctl(*family, "--help").out.partition("Commands:")[2].partition("\n\n")[0]
    assert listed.count("\n") > 4
    assert [line for line in listed.splitlines() if line.endswith("...")] == []


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (
            ["drian"],
            "farmctl: no such command 'drian'. Did you mean `farmctl drain`? See `farmctl --help`.",
        ),
        (["node", "remove"], "farmctl node remove: missing argument 'NODE'. See `farmctl node remove --help`."),
        (["status", "--wrong"], "farmctl status: no such option: --wrong"),
        (["node", "weight", "node1", "many"], "farmctl node weight: invalid value for 'N'"),
        (["node", "weight", "node1", "256"], "farmctl node weight: invalid value for 'N'"),
        (["--timeout", "x", "status"], "farmctl: invalid value for '--timeout'"),
        (["lab", "cut", "n1"], "farmctl lab cut: missing argument 'TO'"),
        (["debug", "explain", "somewhere"], "farmctl: somewhere: it is not an address"),
    ],
)
def test_wrong_usage_is_2_and_one_line_on_stderr(ctl, arguments, says):
    out, err = ctl(*arguments, code=2)

    assert out == ""
    assert err.startswith(says)
    assert err.count("\n") == 1


def test_a_verb_is_known_without_the_other_families() -> None:
    for verb in typer.main.get_group(build_app()).commands:
        assert verb in typer.main.get_group(build_app(["--json", verb])).commands


def test_a_missing_daemon_is_6(tmp_path: Path) -> None:
    result = farmctl("--socket", str(tmp_path / "api.sock"), "status")
    assert (result.returncode, result.stdout) == (6, "")
    assert result.stderr == (
        f"farmctl: socket {tmp_path}/api.sock: there is no such socket, so farmd does not run, "
        "or listens on another socket. "
        "See `systemctl status farmd`: if it is active, try again in some seconds. --socket names another socket.\n"
    )


def test_a_missing_daemon_of_a_lab_names_the_command_that_starts_it() -> None:
    error = fails(["--socket", "/run/farmd-lab/nolab/node2/api.sock", "undrain", "node2"], 6, NO_SOCKET)

    assert "run `farmctl lab start --name nolab node2`" in error.next_step


def test_a_daemon_that_hangs_is_7(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as deaf:
        deaf.bind(str(tmp_path / "api.sock"))
        deaf.listen()
        fails(["--timeout", "0.1", "--socket", str(tmp_path / "api.sock"), "status"], 7, FARMD_TIMED_OUT, within_s=0.1)


@pytest.mark.root
def test_a_socket_that_one_may_not_open_is_5() -> None:
    # The first run imports everything while we may still read it.
    script = (
        "import os, sys; from farmd.interfaces.cli.main import parse_everyday_command, run; "
        "run(['--socket', '/nowhere', 'counters']); "
        "os.setgroups([]); os.setgid(65534); os.setuid(65534); sys.exit(run(sys.argv[1:]))"
    )
    with tempfile.TemporaryDirectory() as folder, serving(Path(folder)) as farm:
        Path(folder).chmod(0o711)
        command = [sys.executable, "-c", script, "--socket", str(farm.path), "debug", "counters"]
        result = subprocess.run(
            command, env=clean_environment(), capture_output=True, text=True, check=False, timeout=60
        )
    assert (result.returncode, result.stdout) == (5, "")
    assert "you may not open it. Run farmctl as root, or as a member of the socket's group." in result.stderr


def test_refused_and_not_found_come_from_the_daemon(farm: Served, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["drain", "node1"]) == 8
    assert run(["undrain", "node9"]) == 4
    assert capsys.readouterr().err == (
        "farmctl: drain node1: no other node would serve. Bring another node up first, or use --force.\n"
        "farmctl: node node9: the cluster has no such node. It has node1, node2, node3.\n"
    )


def test_a_fault_inside_farmd_is_1(ctl, farm):
    farm.backend.fault = ZeroDivisionError("oh")
    assert "ZeroDivisionError: oh" in ctl("status", code=1).err


def test_a_reader_that_goes_away_is_141_and_silent(farm: Served) -> None:
    with running_farmctl("--socket", str(farm.path), "status", "--watch=0.1", "--json") as writer:
        line_of(writer.stdout)
        assert writer.stdout is not None
        writer.stdout.close()
        assert writer.wait(20) == 141
        assert writer.stderr is not None
        assert writer.stderr.read() == ""


# -- global options, start-up, completion -----------------------------------------------------------------------------


def test_global_options_stand_before_or_after_the_verb(farm: Served) -> None:
    path = str(farm.path)
    before = farmctl("--socket", path, "--json", "debug", "counters")
    after = farmctl("debug", "counters", "--json", "--socket", path, FARMCTL_SOCKET="/nowhere")
    assert json.loads(before.stdout)["kind"] == json.loads(after.stdout)["kind"] == "Counters"


def test_output_into_a_pipe_has_no_colour(farm: Served) -> None:
    assert "\x1b" not in farmctl("--socket", str(farm.path), "status").stdout


@pytest.mark.parametrize(
    ("arguments", "environment", "coloured"),
    [([], {}, True), (["--no-color"], {}, False), ([], {"NO_COLOR": "1"}, False), ([], {"TERM": "dumb"}, False)],
)
def test_a_terminal_gets_colour_unless_somebody_says_no(
    farm: Served, arguments: list[str], environment: dict[str, str], coloured: bool
) -> None:
    ours, its = os.openpty()
    command = farmctl_command("--socket", str(farm.path), *arguments, "status")
    subprocess.run(
        command, stdout=its, env=clean_environment(**{"TERM": "xterm", **environment}), check=True, timeout=60
    )
    os.close(its)
    text = os.read(ours, 65536).decode()
    os.close(ours)
    assert ("\x1b[32mUP\x1b[0m" in text) is coloured


def test_start_up_imports_nothing_heavy() -> None:
    script = "import sys, farmd.interfaces.cli.main; print('\\n'.join(sys.modules))"
    seen = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, env=clean_environment()
    ).stdout.split()
    heavy = {
        "typer",
        "http.client",
        "asyncio",
        "rich",
        "pydantic",
        "cryptography",
        "pyroute2",
        "starlette",
        "uvicorn",
        "scapy",
    }
    assert heavy & set(seen) == set()
    assert [name for name in seen if name.startswith(("farmd.lab", "farmd.daemon", "farmd.host"))] == []


def test_everyday_commands_need_no_typer_and_do_the_same(farm: Served, capsys: pytest.CaptureFixture[str]) -> None:
    farm.append("note", "hello")
    for words in (["status"], ["status", "node1"], ["--json", "status", "--check"], ["--no-color", "events"]):
        line = [*words, "--socket", str(farm.path)]
        command = parse_everyday_command(line)
        assert command is not None
        command()
        quick = _without_times(capsys.readouterr().out)
        assert run_command_line(line) == 0
        assert _without_times(capsys.readouterr().out) == quick


def _without_times(text: str) -> str:
    return re.sub(r"[0-9.]+(s|Z)", "", text)


@pytest.mark.parametrize(
    "line",
    [
        *("", "statu", "status --chck", "status -h", "status --wait=1", "status --wait 60", "status one more"),
        *("story last", "status --node"),
    ],
)
def test_typer_reads_what_is_not_plain(line: str) -> None:
    assert parse_everyday_command(line.split()) is None


def test_completion_knows_verbs_and_node_names(farm: Served, tmp_path: Path, monkeypatch, capsys) -> None:
    def complete(*words: str, socket: Path = farm.path) -> list[str]:
        monkeypatch.setenv("_FARMCTL_COMPLETE", "complete_bash")
        monkeypatch.setenv("COMP_WORDS", " ".join(["farmctl", *words]))
        monkeypatch.setenv("COMP_CWORD", str(len(words)))
        monkeypatch.setenv("FARMCTL_SOCKET", str(socket))
        with contextlib.suppress(SystemExit):
            run([])
        return capsys.readouterr().out.split()

    monkeypatch.setattr("farmd.interfaces.cli.completion._TIMEOUT_S", 30)
    assert complete("dra") == ["drain"]
    assert complete("drain", "node") == ["node1", "node2", "node3"]
    assert complete("node", "re") == ["remove", "replace", "reload"]
    assert complete("node", "remove", "node") == complete("status", "--node", "n") == ["node1", "node2", "node3"]
    assert complete("module", "add", "ng") == ["nginx"]
    assert complete("drain", "--f") + complete("drain", "--j") == ["--force", "--json"]
    assert complete("node", "leave", "--wi") == ["--within"]
    assert complete("drain", "node", socket=tmp_path / "none") == []


def test_version(ctl):
    assert re.fullmatch(r"farmctl \d+\.\d+\.\d+\S*\n", ctl("--version").out)


# -- explain ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "address", "port", "back"),
    [
        ("203.0.113.7", "203.0.113.7", None, "203.0.113.7"),
        ("203.0.113.7:51514", "203.0.113.7", 51514, "203.0.113.7:51514"),
        ("2001:DB8::7", "2001:db8::7", None, "2001:db8::7"),
        ("[2001:db8::7]", "2001:db8::7", None, "2001:db8::7"),
        ("[2001:db8::7]:0", "2001:db8::7", 0, "[2001:db8::7]:0"),
    ],
)
def test_endpoints(text: str, address: str, port: int | None, back: str) -> None:
    endpoint = parse_endpoint(text)
    assert (endpoint.address, endpoint.port, str(endpoint)) == (address, port, back)


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":",
        "203.0.113.7:",
        "203.0.113.7:x",
        "203.0.113.7:70000",
        "203.0.113.7:-1",
        "[::1",
        "[::1]x",
        "[::1]:x",
        "name:80",
    ],
)
def test_what_is_no_endpoint(text: str) -> None:
    with pytest.raises(BadRequest):
        parse_endpoint(text)


def test_services() -> None:
    assert parse_service("192.0.2.1:443") == (parse_endpoint("192.0.2.1:443"), None)
    assert parse_service("[fd77::1]:53/udp") == (parse_endpoint("[fd77::1]:53"), "udp")
    for text in ("192.0.2.1", "192.0.2.1:80/", "192.0.2.1:80/sctp", "/tcp"):
        with pytest.raises(BadRequest):
            parse_service(text)


def test_explain_reads_like_this(farm: Served, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["debug", "explain", "203.0.113.7:51514", "10.77.0.100:80/tcp"]) == 0
    assert farm.backend.asked == [("explain", "203.0.113.7", 51514, "10.77.0.100", 80, "tcp")]
    assert capsys.readouterr().out == (
        """\
client 203.0.113.7:51514 -> node2
  rule      web  10.77.0.100:80/tcp, affinity client-ip
  key       203.0.113.7  (the port does not count)
  hash      siphash-1-3 = 0x9c3f00000000a8a2 -> bucket 2210 of 4096, group default
  owner     node2
  why       view 12 (started), weights: node1 100, node2 100, node3 100
  node1     bucket is held (moved away, keeps its connections)
  proof     the filter on node1 says drop (not-owner): as the nodes agreed
"""
    )


def test_explain_asks_about_other_packets(farm: Served) -> None:
    assert run(["debug", "explain", "203.0.113.7", "10.77.0.100", "--packet", "echo"]) == 0
    assert (
        run(["debug", "explain", "203.0.113.7:5", "10.77.0.100:53/udp", "--packet", "lost-fragment", "--id", "7"]) == 0
    )
    assert farm.backend.asked == [
        ("explain", "203.0.113.7", None, "10.77.0.100", None, None, "echo", None),
        ("explain", "203.0.113.7", 5, "10.77.0.100", 53, "udp", "lost-fragment", 7),
    ]


def test_explain_fails_when_the_program_disagrees(farm: Served, capsys: pytest.CaptureFixture[str]) -> None:
    farm.backend.agrees = False
    fails(["debug", "explain", "203.0.113.7", "--json"], 1, FILTER_DISAGREES, node="node1")
    output = capsys.readouterr()
    assert json.loads(output.out)["data"]["proof"]["agrees"] is False


# -- events and counters ----------------------------------------------------------------------------------------------


def test_events_show_the_newest_last(ctl, farm):
    for number in range(1, 6):
        farm.append("view.started", f"view {number} started")

    lines = ctl("events", "--limit", "2").out.splitlines()
    assert lines[0].split() == ["ID", "WHEN", "TYPE", "TEXT"]
    assert [line.split()[0] for line in lines[1:]] == ["4", "5"]
    assert lines[2].endswith("view.started  view 5 started")

    events = json.loads(ctl("events", "--after", "1", "--limit", "2", "--json").out)["data"]["events"]
    assert [event["id"] for event in events] == [2, 3]


def test_follow_goes_on_across_a_restart_of_farmd(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        with serving(tmp_path) as farm:
            farm.append("note", "one")
            following = stack.enter_context(running_farmctl("events", "-f", "--json", "--socket", str(farm.path)))
            assert json.loads(line_of(following.stdout))["text"] == "one"
            farm.append("note", "two")
            assert json.loads(line_of(following.stdout))["text"] == "two"
        assert "waiting for it" in line_of(following.stderr)
        with serving(tmp_path) as farm:
            farm.append("note", "three")
            event = json.loads(line_of(following.stdout))
    assert (event["id"], event["text"]) == (3, "three")


def test_counters(ctl, farm):
    assert ctl("debug", "counters").out == (
        """\
RULE  VERDICT  REASON      PACKETS
-     drop     lease-over        3
web   drop     not-owner        99
web   pass     accept-own   123456
"""
    )


# -- JSON ------------------------------------------------------------------------------------------------------------


class ClusterOfTwo(Client):
    """Answers as a cluster of which node2 has left, and a module "web" to which two things happened."""

    def _call(self, method: str, target: str, kind: str, *_: Any, **__: Any) -> Answer[Any]:
        happened = [
            {
                "id": n,
                "at": "2026-08-01T12:00:00Z",
                "type": "module.ready",
                "text": "is healthy",
                "data": {"module": "web"},
            }
            for n in (1, 2)
        ]
        data = {
            "FarmStatus": {"members": [member(1), member(2, "left")], "problems": []},
            "Change": {"revision": 7, "text": "revision 7", "difference": "- node2"},
            "Configuration": {"revision": {"number": 7}, "is_in_force": True, "former": [], "is_settled": True},
            "EventList": {"events": happened},
        }[kind]
        return read_answer(200, json.dumps(envelope(kind, data, node="node1")).encode(), "the cluster", kind)


@pytest.mark.parametrize(
    ("command", "kind"),
    [
        ("events web", "EventList"),
        ("module edit web", "Operation"),
    ],
)
def test_json_is_one_answer_in_the_form_of_all(ctl, command, kind, tmp_path, monkeypatch):
    monkeypatch.setattr("farmd.client.Client", ClusterOfTwo)
    monkeypatch.setenv("VISUAL", "true")
    arguments = command.split()
    if "edit" in arguments:
        (tmp_path / "modules" / "web").mkdir(parents=True)
        (tmp_path / "modules" / "web" / "module.toml").write_text('services = ["web"]\n')
        arguments += ["--config", str(tmp_path / "farm.toml")]

    assert json.loads(ctl(*arguments, "--json").out)["kind"] == kind


# -- files ------------------------------------------------------------------------------------------------------------


def test_check_config(ctl, tmp_path):
    file = write_farm(tmp_path, interface="eth0", peers=["10.77.0.12", "10.77.0.13"])

    said = ctl("debug", "check-config", str(file)).out
    assert said == f"{file}: valid. Cluster alone: 3 nodes, 1 VIP, 1 rule; this node is node1.\n"
    assert json.loads(ctl("debug", "check-config", str(file), "--json").out)["data"] == {"valid": True, "problems": []}


def test_with_json_an_error_is_the_last_line_of_stderr(ctl):
    output = ctl("--node", "node2", "debug", "check-config", "farm.toml", "--json", code=2)
    answer = json.loads(output.err.splitlines()[-1])

    assert (output.out, answer["kind"], answer["data"]["finding"]) == ("", "Error", COMMAND_IS_LOCAL.code)
    assert output.err.startswith("farmctl: ")


def test_an_invalid_config_is_9_with_every_problem(ctl, tmp_path):
    file = write_farm(tmp_path, interface="eth0", peers=["10.77.0.12", "10.77.0.13"])
    file.write_text(file.read_text().replace("port = 80", "prot = 80").replace("number = 2", "numbr = 2"))

    output = ctl("debug", "check-config", str(file), code=9)
    assert output.out == ""
    assert len(re.findall(rf"{re.escape(str(file))}:\d+:\d+: ", output.err)) >= 2

    data = json.loads(ctl("debug", "check-config", str(file), "--json", code=9).out)["data"]
    assert data["valid"] is False
    assert all(problem["line"] > 0 for problem in data["problems"])


def test_keygen_makes_a_private_file_once(ctl, tmp_path):
    from farmd.config.farm.keyring import KeyRing

    file = tmp_path / "farm.key"
    assert "`farmctl cluster rekey`" in ctl("cluster", "keygen", str(file)).out
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    text = file.read_text()
    assert KeyRing.parse(text, file).render() == text

    fails(["cluster", "keygen", str(file)], 8, FILE_EXISTS, path=file)
    assert file.read_text() == text
    fails(["cluster", "keygen", str(tmp_path / "no" / "farm.key")], 1, NEW_FILE_UNWRITABLE)


@pytest.mark.parametrize("closed", [1, 2])
def test_a_closed_stream_is_no_failure(closed: int) -> None:
    subprocess.run(
        ["sh", "-c", f'"$0" -m farmd.interfaces.cli drain --help {closed}>&-', sys.executable],
        check=True,
        capture_output=True,
    )
