# SPDX-License-Identifier: Apache-2.0
"""A name server on all addresses may answer from the wrong one. Its check and its template notice that."""

import asyncio
import socket
import subprocess
import sys
from ipaddress import ip_address

import pytest

from farmd.base.findings.catalogue.name_servers import NOT_AT_VIP
from farmd.modules.checks.dns import DnsCheck
from farmd.modules.checks.probe import CheckFailed
from farmd.modules.templates.name_servers import refuse_unusable
from tests.unit.sources import ROOT

pytestmark = pytest.mark.root

VIPS = ["192.0.2.100", "2001:db8::100"]


class Answering(asyncio.DatagramProtocol):
    """It leaves the source of its answers to the kernel, as unbound does by default."""

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, question, client):
        self.transport.sendto(question[:2] + b"\x81\x80" + question[4:], client)


async def outcomes(vip, bound):
    """Return whether the check passes, and whether the template accepts the server. Needs a network of its own."""
    family = socket.AF_INET6 if ":" in vip else socket.AF_INET
    await asyncio.get_running_loop().create_datagram_endpoint(Answering, (bound, 53), family=family)
    check, plan = await asyncio.gather(
        DnsCheck("localhost", vip, 53, None).poll(), refuse_unusable("unbound", ip_address(vip)), return_exceptions=True
    )
    assert isinstance(check, str | CheckFailed)
    assert plan is None or NOT_AT_VIP.matches(plan)
    return isinstance(check, str), plan is None


@pytest.mark.parametrize(
    ("vip", "is_here", "bound", "expected"),
    [
        *((vip, True, vip, (True, True)) for vip in VIPS),
        (VIPS[0], True, "0.0.0.0", (False, False)),
        (VIPS[1], True, "::", (False, False)),
        (VIPS[0], False, "0.0.0.0", (False, False)),
        (VIPS[0], False, "127.0.0.1", (False, False)),
    ],
)
def test_only_a_server_that_answers_from_the_vip_is_good(vip, is_here, bound, expected):
    prepare = "ip link set lo up" + f"; ip address add {vip} dev lo {'nodad' * (':' in vip)}" * is_here
    program = f"import asyncio, {__name__} as test; print(asyncio.run(test.outcomes({vip!r}, {bound!r})))"
    command = ["unshare", "--net", "sh", "-ec", f'{prepare}; exec "$@"', "sh", sys.executable, "-c", program]
    assert subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout == f"{expected}\n"
