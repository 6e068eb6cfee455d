# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

import os
import subprocess

import pytest

from tests.unit.files.shared_paths.cluster import SITE, Cluster


@pytest.fixture
def mount():
    places = []

    def make(place, *words):
        place.mkdir(parents=True, exist_ok=True)
        subprocess.run(["mount", *words, place], check=True)
        places.append(place)

    yield make
    for place in places:
        subprocess.run(["umount", "-lq", place], check=False)


@pytest.fixture
def make_cluster(tmp_path, monkeypatch):
    """Builds agents whose path `site` has a first version, unless `is_published` is false."""
    made = []
    monkeypatch.setattr(os, "fsync", lambda _: None)  # No power is cut here, and a busy disk takes its time.

    def make(count=3, *shared, is_published=True, witnesses=()):
        made.append(cluster := Cluster(tmp_path, count, shared or (SITE,), witnesses))
        if is_published:
            for name in ("index.html", "css/site.css", "img/logo.svg", "img/icons/a.svg"):
                cluster.agents[0].write(name, f"first {name}")
            cluster.agents[0].do()
        return cluster

    yield make
    for cluster in made:
        cluster.close()
