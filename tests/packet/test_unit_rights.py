# SPDX-License-Identifier: Apache-2.0
"""The doctor loads filter and fence as farmd.service would. `tests/acceptance` does it under Debian's kernels."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from farmd.cluster.filter import control, kernel
from farmd.interfaces.doctor import ask_host, host

pytestmark = pytest.mark.root

UNIT = Path(__file__).parents[2] / "farmd/control/install/units/farmd.service"
ASK = """
from farmd.interfaces.doctor import ask_host, examine
from farmd.cluster.filter.control import xdp_object
facts = ask_host.ask(examine.PINS)
print(xdp_object().name, facts.object_refusal, facts.fence_refusal)
"""


def test_the_doctor_loads_with_the_capabilities_of_the_unit_and_gets_its_own_back(monkeypatch, tmp_path):
    before = kernel.capabilities()
    seen = set()

    def load(*arguments):
        seen.add(kernel.capabilities())
        return kernel.load(*arguments)

    monkeypatch.setattr(ask_host, "load", load)
    monkeypatch.setattr(ask_host, "try_engine_rights", lambda: (None, None))  # It forks.

    facts = ask_host.ask(tmp_path)

    of_unit = re.search(r"(?m)^CapabilityBoundingSet=(.*)", UNIT.read_text())[1].split()
    assert seen == {sum(1 << host.NEEDED[name] for name in of_unit)}
    assert (facts.object_refusal, facts.fence_refusal) == (None, None)
    assert kernel.capabilities() == before


def test_filter_and_fence_load_where_the_kernel_names_no_function_to_pull_headers(tmp_path):
    older = tmp_path / "vmlinux"
    older.write_bytes(control.KERNEL_BTF.read_bytes().replace(b"bpf_xdp_pull_data\0", b"bpf_xdp_not_there\0"))
    enter = ["unshare", "--mount", "sh", "-ec", f'mount --bind "$0" {control.KERNEL_BTF}; exec "$@"', older]

    assert subprocess.check_output([*enter, sys.executable, "-c", ASK], text=True) == "farm.bpf.o None None\n"
