# SPDX-License-Identifier: Apache-2.0
import os
import subprocess
import sys

import pytest

from farmd.base.forked import in_child
from farmd.config.mirror.reader import Directory, MirrorConfig, save

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


def test_the_result_comes_from_another_process():
    assert in_child(os.getppid) == os.getpid()


def test_an_error_is_raised_here():
    with pytest.raises(ZeroDivisionError):
        in_child(lambda: 1 // 0)


def test_a_preloaded_mirror_is_read_again_and_remembered_without_pydantic(tmp_path):
    save(tmp_path, MirrorConfig("db", 32 * "a", 1, (Directory("/srv/db"),), "192.0.2.1:7800", "192.0.2.2:7800"))
    program = """
import pathlib, sys
from farmd.config.mirror import reader
folder = pathlib.Path(sys.argv[1])
reader.preload(folder)
reader.save_started_config(folder, reader.load(folder))
print(reader.load(folder).name, "pydantic" in sys.modules)
"""
    assert subprocess.check_output([sys.executable, "-c", program, tmp_path], text=True) == "db False\n"
