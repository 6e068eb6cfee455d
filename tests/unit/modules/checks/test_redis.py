# SPDX-License-Identifier: Apache-2.0
"""What Redis' answers to PING mean."""

from __future__ import annotations

import pytest

from farmd.config.module.values import CheckKind
from tests.support.checks.checks import look, served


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
async def test_redis_takes_clients_when_it_has_loaded_its_data(answer: bytes, expected: str) -> None:
    async with served(answer) as port:
        assert expected in await look(CheckKind.TCP, f"127.0.0.1:{port}", speaks="redis")
