# SPDX-License-Identifier: Apache-2.0
"""A mirror's agent outlives an upgrade, and may then import new files beside the old ones that it has loaded."""

import subprocess
from pathlib import Path

import pytest

from tests.released import recordings

ROOT = Path(__file__).parents[2]
OLD_AGENT = """
import sys
from pathlib import Path
import farmd.mirror.node.__main__
from farmd.config.mirror import reader
from farmd.registers.opening import open_store

for name, module in list(sys.modules.items()):  # The package is replaced under the running agent.
    if name.split(".")[0] == "farmd" and hasattr(module, "__path__"):
        module.__path__[:] = [f"{sys.argv[1]}/{name.replace('.', '/')}"]
for place in ("etcd://127.0.0.1:2379", "https://127.0.0.1/bucket"):  # Nothing connects yet.
    print(sys.modules[type(open_store(place, {})).__module__].__file__)
file = Path(sys.argv[2])
print(reader.parse(file.read_text(), file).name)
"""


@pytest.mark.parametrize("release", recordings.UPGRADABLE)
def test_an_old_agent_can_open_a_store_and_read_changed_settings_after_the_upgrade(release, tmp_path):
    subprocess.run(["dpkg-deb", "--extract", recordings.package(release), tmp_path], check=True)
    old_code = next(tmp_path.glob("usr/lib/farmd/lib/*/site-packages"))
    settings = recordings.unpack(release, tmp_path) / "node1/var/lib/farmd/mirrors/db/mirror.toml"

    command = [recordings.PYTHON, "-c", OLD_AGENT, ROOT, settings]
    agent = subprocess.run(command, cwd=old_code, capture_output=True, text=True, check=False)

    assert agent.stderr == ""
    assert agent.stdout.split() == [
        str(ROOT / "farmd/registers/etcd.py"),
        str(ROOT / "farmd/registers/objects.py"),
        "db",
    ]
