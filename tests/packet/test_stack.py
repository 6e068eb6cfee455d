# SPDX-License-Identifier: Apache-2.0
"""Linux 6.1 rounds each function's stack up to 32 bytes, later kernels to 16. So they load what it would refuse."""

import re
import subprocess
from pathlib import Path

import pytest

from farmd.cluster.filter.control import OBJECT, TC_OBJECT


@pytest.mark.parametrize("path", [OBJECT, TC_OBJECT], ids=["xdp", "tc"])
def test_no_chain_of_calls_needs_more_stack_than_linux_6_1_allows(path: Path) -> None:
    code = subprocess.check_output(["llvm-objdump", "-dr", "--no-show-raw-insn", path], text=True)
    _, *parts = re.split(r"(?m)^\w+ <(farm_\w+)>:$", code)
    bodies = dict(zip(parts[::2], parts[1::2], strict=True))

    def needed(function: str) -> int:
        places = re.findall(r"r10 - (\w+)|= r10\n.*\+= -(\w+)", bodies[function])
        own = max((int(direct or passed, 0) for direct, passed in places), default=1)
        return -(-own // 32) * 32 + max(
            map(needed, re.findall(r"R_BPF_64_32\s+(farm_\w+)", bodies[function])), default=0
        )

    assert needed("farm_filter") > 256, "the listing was understood"
    assert {name: needed(name) for name in bodies if needed(name) > 512} == {}
