# SPDX-License-Identifier: Apache-2.0
"""What Redis' answers to PING mean."""

from __future__ import annotations

import pytest

from farmd.checks.kinds import build
from farmd.checks.probe import CheckContext
from farmd.config.module.values import CheckKind, ModuleCheck
from tests.unit.checks.test_checks import said, served


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (b"+PONG\r\n", "takes clients"),
        (b"-NOAUTH Authentication required.\r\n", "takes clients"),
        (b"-LOADING Redis is loading the dataset in memory\r\n", "failed: Redis is still loading"),
        (b"HTTP/1.1 400 Bad Request\r\n", "failed: the answer to PING"),
        (b"", "closes connections"),
    ],
)
def test_redis_takes_clients_when_it_has_loaded_its_data(answer: bytes, expected: str) -> None:
    async def test(port: int) -> None:
        check = ModuleCheck(CheckKind.TCP, "x", f"127.0.0.1:{port}", speaks="redis")
        assert expected in await said(build(check, CheckContext()))

    served(answer, test)
