# SPDX-License-Identifier: Apache-2.0
"""A real Python takes the methods of dataclasses from the files that an installation has written."""

import os
import subprocess
import sys

import pytest

from farmd.control.install import layout

MODULE = """
from dataclasses import dataclass

@dataclass(frozen=True, slots=True)
class Port:
    {field}: int = 80
"""
STORE = "from farmd.control.install.bytecode import *; store_methods(['ports'], Path())"
USE = f"""
{layout.files()[layout.STARTUP_FILE].read_text()}
import sys
compiled = []
sys.addaudithook(lambda event, values: event == "compile" and b"def __init__" in values[0] and compiled.append(values))
from ports import Port
print(Port(), Port() == Port(80), len({{Port(), Port(81)}}), "compiled" if compiled else "stored")
"""


@pytest.fixture
def python(tmp_path):
    def run(script):
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        return subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path, env=environment, text=True).strip()

    (tmp_path / "ports.py").write_text(MODULE.format(field="number"))
    run(STORE)
    return run


def test_a_stored_method_is_not_compiled_again(python):
    assert python(USE) == "Port(number=80) True 2 stored"


def test_a_changed_class_gets_its_own_methods(python, tmp_path):
    (tmp_path / "ports.py").write_text(MODULE.format(field="tcp"))

    assert python(USE) == "Port(tcp=80) True 2 compiled"


@pytest.mark.parametrize("damage", [lambda data: b"", lambda data: data[:100], lambda data: bytes(len(data))])
def test_a_file_that_a_power_cut_has_damaged_is_ignored(python, tmp_path, damage):
    [file] = tmp_path.glob("__pycache__/*.methods")
    file.write_bytes(damage(file.read_bytes()))

    assert python(USE) == "Port(number=80) True 2 compiled"
