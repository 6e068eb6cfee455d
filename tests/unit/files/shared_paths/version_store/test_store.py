# SPDX-License-Identifier: Apache-2.0
"""The packs hold every version whole, and no more."""

from __future__ import annotations

import os
import random
import shutil
import stat
from contextlib import closing
from dataclasses import replace

import pytest

from farmd.files.copying.checksum import hasher
from farmd.files.shared_paths.version_store.manifest import BLOCK_BYTES, Manifest, ManifestEntry, put_listing
from farmd.files.shared_paths.version_store.packs import Packs
from tests.unit.files.shared_paths.cluster import SITE, assert_equal, contents, refusal

pytestmark = pytest.mark.root


def packs_of(agent):
    return sorted(agent.home.glob("state/site/*.pack"))


def test_the_checksum_is_the_one_in_stored_packs():
    assert hasher(b"seed")(bytes(range(256)) * 9) == "271df9f5ed18c01078a1578e7bd2a111"


def test_random_changes_and_rollbacks_give_every_version_back(make_cluster):
    cluster = make_cluster(2, replace(SITE, keep=3))
    chance = random.Random(1)
    seen = {1: contents(cluster.agents[0].site)}
    for number in range(2, 26):
        one = chance.choice(cluster.agents)
        if number % 4:
            for _ in range(6):
                change_something(one.site, chance)
            one.write("index.html", str(number))
            seen[number] = contents(one.site)
            one.do()
        else:
            seen[number] = seen[number - 3]
            one.stop()
            one.start()
            cluster.view(*cluster.agents)
            one.do("roll_back", version=number - 3)
        assert_equal(cluster, number)
        assert contents(one.site) == seen[number]


def change_something(root, chance):
    folder = chance.choice([root, *sorted(one for one in root.rglob("*") if one.is_dir() and not one.is_symlink())])
    name = folder / chance.choice(["a", "a.b", "c"])
    if name.is_dir() and not name.is_symlink():
        shutil.rmtree(name)
    name.unlink(missing_ok=True)
    match chance.randrange(6):
        case 0 | 1:
            name.mkdir()
        case 2:
            name.symlink_to("nowhere")
        case 3:
            folder.chmod(chance.choice([0o755, 0o2770]))
        case _:
            name.write_bytes(chance.randbytes(chance.choice([0, 9, BLOCK_BYTES, BLOCK_BYTES + 1, 2 * BLOCK_BYTES])))


def test_holes_hard_links_and_special_files_arrive(make_cluster):
    one, two = make_cluster(2).agents
    os.truncate(one.write("new/sparse", "begin"), 4 << 20)
    os.chown(program := one.write("new/program", "x"), 1, 1)
    program.chmod(0o4755)
    os.link(program, one.site / "new/alias")
    os.mkfifo(one.site / "new/pipe")

    one.do()

    new = two.site / "new"
    assert (new / "sparse").read_bytes() == b"begin".ljust(4 << 20, b"\0")
    assert (new / "sparse").stat().st_blocks < 1000
    assert (new / "alias").samefile(new / "program")
    assert (new / "program").stat().st_mode == program.stat().st_mode
    assert (new / "pipe").is_fifo()
    assert two.do("compare", scan=True) == []


def test_a_file_that_no_version_has_any_more_frees_its_room(make_cluster):
    cluster = make_cluster(2, replace(SITE, keep=1))
    one, two = cluster.agents
    one.write("stays", "in the same pack")
    for text in (random.Random(1).randbytes(1 << 20), "third", "fourth"):
        one.write("big", text)
        one.do()

    assert_equal(cluster, 4)
    assert sum(file.stat().st_size for file in packs_of(two)) < 10_000


def test_many_packs_are_merged(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    blobs = {}
    with closing(Packs(tmp_path, "")) as packs:
        for data in (b"%100d" % number for number in range(100)):
            blobs[packs.put(data)] = data
            packs.commit()
        packs.retain(blobs)
        packs.load()

        assert {digest: packs.get(digest) for digest in blobs} == blobs
    assert len(os.listdir(tmp_path)) == 33


def test_a_damaged_pack_reaches_no_directory_and_the_advice_mends_it(make_cluster):
    cluster = make_cluster(2)
    two = cluster.agents[1]
    (pack,) = packs_of(two)
    pack.write_bytes(pack.read_bytes().replace(b"first index", b"wrong index"))
    file = two.write("index.html", "edited")

    assert f"{pack.parent}: it is damaged" in refusal(two, "discard").cause
    assert file.read_text() == "edited"
    shutil.rmtree(pack.parent)
    two.poll()
    two.upkeep.follow_others()

    assert_equal(cluster, 1)


@pytest.mark.parametrize("name", ["..", "a/b", "", "a\0"])
def test_a_listing_whose_name_leads_elsewhere_is_refused(tmp_path, name):
    folder = ManifestEntry(stat.S_IFDIR, 0, 0, {}, 0, "", 0, 0)
    with closing(Packs(tmp_path, "")) as packs:
        version = Manifest(packs, folder._replace(data=put_listing(packs, {name: folder})))

        with pytest.raises(OSError, match="invalid directory"):
            version.entry("a")
