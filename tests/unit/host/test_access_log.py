# SPDX-License-Identifier: Apache-2.0
"""Access logs, as servers write and logrotate moves them."""

import json
import os
from contextlib import closing
from ipaddress import ip_address

import pytest

from farmd.base.findings.catalogue.access_logs import (
    ACCESS_LOG_NOT_A_FILE,
    ACCESS_LOG_NOT_UNDERSTOOD,
    ACCESS_LOG_UNREADABLE,
)
from farmd.host.access_log import STRANGE_LINES, TAIL_BYTES, TAIL_LINES, AccessLog
from farmd.host.log_lines import parse_line

TIME = "[02/Mar/2026:10:00:00 +0100]"


def line(status=200, client="192.0.2.7", user="-", request="GET / HTTP/1.1", agent="curl"):
    return f'{client} - {user} {TIME} "{request}" {status} 512 "-" "{agent}"\n'


def lines(status, count):
    return "".join(line(status, f"192.0.2.{n}") for n in range(count))


def append(path, text):
    with path.open("ab") as file:
        file.write(text.encode("latin-1"))


def votes(log, text=""):
    """The numbers of good and bad clients, after `text` was logged."""
    if text:
        append(log.path, text)
    outcomes = log.read()
    return outcomes.good.bit_count(), outcomes.bad.bit_count()


@pytest.fixture
def log(tmp_path):
    with closing(AccessLog(tmp_path / "access.log")) as log:
        assert votes(log, lines(500, 9)) == (0, 0)
        yield log


@pytest.mark.parametrize("client", ["192.0.2.7", "2001:db8::7"])
@pytest.mark.parametrize(
    "form",
    [
        f'CLIENT - - {TIME} "GET /" 502 -\r',
        line(502, "CLIENT", request=""),
        line(502, "CLIENT", user='""'),
        line(502, "CLIENT", user="Jo \xff\x85 Doe", request="\\x16\\x03\0"),
        "shop.example:443 " + line(502, "CLIENT", user='""'),
        "198.51.100.1:80 " + line(502, "CLIENT"),
        '{"remote_addr": "CLIENT", "request": "GET /\xff\\x22\\\\x", "status": "502"}',
        '{"request": {"remote_ip": "127.0.0.1", "client_ip": "CLIENT"}, "status": 502}',
    ],
)
def test_the_usual_formats_are_understood(form, client):
    assert parse_line(form.replace("CLIENT", client)) == (ip_address(client).packed, 502)


@pytest.mark.parametrize("field", ["user", "request", "agent"])
@pytest.mark.parametrize("quote", ['\\"', "\\x22"])
@pytest.mark.parametrize("text", ['" 500 1 "', f'192.0.2.9 {TIME} "GET /" 500 1', "\\", '\\" 500 ', '"" ', " 500 "])
def test_a_clients_text_is_neither_status_nor_address(field, quote, text):
    plain = line(**{field: text.replace("\\", "\\\\").replace('"', quote)})
    nested = json.dumps({"request": {field: text, "status": 500, "remote_ip": "192.0.2.7"}, "status": 200})

    assert parse_line(plain) == parse_line(nested) == (bytes([192, 0, 2, 7]), 200)


def test_a_client_has_one_vote_and_the_node_itself_none(log):
    same = ("192.0.2.7", "192.0.2.7:4000", "::ffff:192.0.2.7", "[::ffff:c000:207]:4001")
    own = ("127.0.0.1", "127.8.0.1", "::1", "::ffff:127.0.0.1", "unix:")

    assert votes(log, "".join(line(500, client) for client in same + own)) == (0, 1)
    assert votes(log) == (0, 0)


def test_only_the_servers_own_errors_are_bad(log):
    assert [one for one in (200, 404, 499, 500, 501, 503, 505, 599, 600) if votes(log, line(one))[1]] == [500, 503, 599]


def test_a_line_counts_when_it_is_whole(log):
    assert {votes(log, letter) for letter in line(500)[:-1]} == {(0, 0)}
    assert votes(log, "\n") == (0, 1)


def test_the_rest_of_a_line_is_not_taken_for_a_line(log):
    assert votes(log, "begin" + line(500).rjust(TAIL_BYTES)) == (0, 0)
    log.close()
    votes(log, "begin")
    assert votes(log, line(500) + line()) == (1, 0)


def test_only_the_newest_lines_count(log):
    assert votes(log, lines(500, 200) * 20 + lines(200, TAIL_LINES)) == (TAIL_LINES, 0)
    assert votes(log) == (0, 0)


def test_a_rotated_log_is_read_until_the_server_writes_the_new_one(log):
    old = log.path.rename(log.path.with_suffix(".1"))
    assert (votes(log), log.finding) == ((0, 0), None)
    log.path.touch()
    assert votes(log) == (0, 0)
    append(old, lines(500, 2))
    assert [votes(log, lines(200, 30)), votes(log), votes(log)] == [(0, 2), (30, 0), (0, 0)]


@pytest.mark.parametrize("clear", [os.unlink, lambda path: os.truncate(path, 0)], ids=["deleted", "truncated"])
def test_a_cleared_log_is_read_from_its_start(log, clear):
    clear(log.path)
    assert votes(log, lines(500, 3)) == (0, 3)


def test_a_log_may_come_later(tmp_path):
    with closing(AccessLog(tmp_path / "later")) as log:
        assert (votes(log), log.finding) == ((0, 0), None)
        assert votes(log, line()) == (1, 0)


@pytest.mark.parametrize(
    ("make", "kind"),
    [(os.mkfifo, ACCESS_LOG_NOT_A_FILE), (lambda path: path.symlink_to(path), ACCESS_LOG_UNREADABLE)],
)
def test_an_unreadable_log_is_reported_and_its_old_lines_never_count(log, make, kind):
    log.path.unlink()
    make(log.path)
    assert (votes(log), log.finding.kind) == ((0, 0), kind)
    log.path.unlink()
    assert (votes(log, lines(500, 9)), log.finding) == ((0, 0), None)
    assert votes(log, line()) == (1, 0)


@pytest.mark.parametrize(
    "text",
    ["secret\n", '{"secret":' * 1500 + "\n", '{"remote_ip": "\\ud800\\u0000"}\n', "secret" * TAIL_BYTES],
    ids=["words", "deep", "no address", "endless"],
)
def test_another_format_is_reported_without_its_content(log, text):
    for _ in range(STRANGE_LINES):
        assert log.finding is None
        assert votes(log, text) == (0, 0)
    assert log.finding == ACCESS_LOG_NOT_UNDERSTOOD(path=str(log.path))
    assert (votes(log, "\n" + line()), log.finding) == ((1, 0), None)


def test_errors_are_counted_exactly_in_a_quiet_log_and_estimated_in_a_busy_one(log):
    votes(log, lines(500, 3) + lines(200, 5))
    assert log.errors == 3
    votes(log, (line(500) + line() * 3) * 1000)
    assert log.errors == pytest.approx(1003)


def test_the_nodes_own_checks_are_no_clients(tmp_path):
    with closing(AccessLog(tmp_path / "access.log", {ip_address("192.0.2.7").packed})) as log:
        votes(log, line())
        assert (votes(log, line(503) + line(200, "192.0.2.8")), log.errors) == ((1, 0), 0)
