# SPDX-License-Identifier: Apache-2.0
"""The access logs of proxies.

`logs/errors.txt` has lines of Caddy 2.6, Traefik 3.7 and HAProxy 2.6, with another client and the status 502.
"""

from ipaddress import ip_address
from pathlib import Path

import pytest

from farmd.host.log_lines import parse_line

LINES = (Path(__file__).parent / "logs/errors.txt").read_text().splitlines()
CADDY, TRAEFIK_JSON, TRAEFIK_COMMON, HAPROXY, *_ = LINES


@pytest.mark.parametrize("client", ["192.0.2.7", "2001:db8::7"])
@pytest.mark.parametrize("line", LINES, ids=range(len(LINES)))
def test_the_lines_of_caddy_traefik_and_haproxy_are_understood(line, client):
    assert parse_line(line.replace("CLIENT", client)) == (ip_address(client).packed, 502)


@pytest.mark.parametrize("line", [HAPROXY, CADDY, TRAEFIK_COMMON], ids=range(3))
@pytest.mark.parametrize(
    "header", ["2027-01-01T12:59:02.614728+00:00 node1 haproxy[812]: ", "Jan 11 12:59:02 node1 caddy: "]
)
def test_syslog_may_put_its_header_before_a_line(header, line):
    assert parse_line(header + line.replace("CLIENT", "::ffff:192.0.2.7")) == (bytes([192, 0, 2, 7]), 502)


@pytest.mark.parametrize("line", [TRAEFIK_JSON, TRAEFIK_COMMON], ids=range(2))
@pytest.mark.parametrize("clients", ["198.51.100.1,192.0.2.7", "198.51.100.1, 192.0.2.7"])
def test_of_forwarded_addresses_the_one_counts_that_the_proxy_has_added(line, clients):
    assert parse_line(line.replace("CLIENT", clients)) == (bytes([192, 0, 2, 7]), 502)


@pytest.mark.parametrize(
    "line",
    [
        "192.0.2.7:34560 [01/Jan/2027:12:59:02.947] tcp app/a 1/-1/0 500 SC 1/1/0/0/0 0/0",
        '192.0.2.7:34560 [01/Jan/2027:12:59:02.947] web app/a 0/0/0/-1/9 -1 0 - - CD-- 1/1/0/0/0 0/0 "GET / HTTP/1.1"',
        "Jan  1 12:59:02 node1 haproxy[812]: 192.0.2.7:34560 [01/Jan/2027:12:59:02.947] web/1: SSL handshake failure",
        "Jan  1 12:59:02 node1 haproxy[812]: Server app/a is DOWN, reason: Layer7 wrong status, code: 500",
    ],
)
def test_haproxys_lines_without_an_answer_have_no_status(line):
    assert parse_line(line) is None
