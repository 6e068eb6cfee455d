# SPDX-License-Identifier: Apache-2.0
"""On a file system with clones, a node writes only the changed blocks of a large file."""

import os
import shutil
import subprocess

import pytest

from tests.unit.files.shared_paths.cluster import SITE, Cluster

pytestmark = [pytest.mark.root, pytest.mark.long]
MIB = 1 << 20
FIRST = os.urandom(32 * MIB)


@pytest.fixture(params=["xfs", "btrfs"])
def cluster(request, tmp_path, mount):
    subprocess.run(["truncate", "-s", "1G", image := tmp_path / "image"], check=True)
    subprocess.run([f"mkfs.{request.param}", "-q", image], check=True)
    mount(tmp_path / "disk", "-o", "loop", image)
    cluster = Cluster(tmp_path / "disk", 2, (SITE,))
    cluster.agents[0].write("films/large", FIRST)
    cluster.agents[0].do()
    yield cluster
    cluster.close()


def used_bytes(folder):
    subprocess.run(["sync", "--file-system", folder], check=True)
    return shutil.disk_usage(folder).used


@pytest.mark.parametrize(
    "second",
    [
        FIRST[:MIB] + b"new" + FIRST[MIB + 3 :],
        FIRST[:MIB] + bytes(MIB) + FIRST[2 * MIB :],
        FIRST[:-70_000],
        FIRST + b"+",
    ],
    ids=["changed", "zeroed", "shorter", "longer"],
)
def test_a_changed_file_takes_only_the_room_of_its_changes_and_a_download_keeps_the_old_one(cluster, second):
    one, two = cluster.agents
    with (one.site / "films/large").open("r+b") as file:
        file.write(second)
        file.truncate()
    before = used_bytes(two.site)

    with (two.site / "films/large").open("rb") as download:
        one.do()

        assert used_bytes(two.site) - before < 8 * MIB
        assert download.read() == FIRST
    assert (two.site / "films/large").read_bytes() == second

    two.do("roll_back")

    assert [(agent.site / "films/large").read_bytes() == FIRST for agent in cluster.agents] == [True, True]


def test_what_was_written_to_the_live_file_does_not_get_into_the_next_version(cluster):
    one, two = cluster.agents
    one.write("films/large", FIRST + b"+")
    with (two.site / "films/large").open("r+b") as file:
        file.write(b"local")

    one.do(accept=["overwrite"])

    assert (two.site / "films/large").read_bytes() == FIRST + b"+"
