# SPDX-License-Identifier: Apache-2.0
"""The package's purge, run on a tree of its own."""

import subprocess

from farmd.base import places
from farmd.control.install import layout
from farmd.control.revisions import files, folder

CONFIGURATION = [
    *(files.FARM_TOML, *files.KEYS, places.CERTIFICATE, places.KEY, places.NAMED, places.NAMED_KEY, "openid.toml"),
    *(folder.EDITED, f"{folder.EDITED_KEY}.1", f"{folder.EDITED_MODULES}/db/module.toml"),
    *("modules/db/module.toml", "modules/.earlier/db/1/module.toml", ".new-1/farm.toml"),
]
OWN = [*(f"etc/farmd/{name}" for name in CONFIGURATION), "var/lib/farmd/sync/settings.json", "var/lib/farmd/voters"]
FOREIGN = ["etc/farmd/restic-password", "var/lib/farmd/sync/kept/1/uploads/photo.jpg"]


def purge(top, names):
    """Return the files that a purge leaves of `names`, and what it says."""
    for name in names:
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).touch()
    script = layout.scriptlet(layout.Kind.DEB, "purge")
    for place in ("/var/lib/farmd", "/etc/farmd", "/run/"):
        script = script.replace(place, f"{top}{place}")
    script = script.replace("/proc/self/mountinfo", "/dev/null")  # Other tests' mounts are none of this one's.
    done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True)
    return sorted(str(path.relative_to(top)) for path in top.rglob("*") if path.is_file()), done.stderr


def test_it_leaves_nothing_of_farmd(tmp_path):
    (tmp_path / "var/lib/farmd/sync/kept").mkdir(parents=True)

    assert purge(tmp_path, OWN) == ([], "")
    assert not list(tmp_path.rglob("farmd"))


def test_it_leaves_and_names_the_files_of_users(tmp_path):
    left, message = purge(tmp_path, OWN + FOREIGN)

    assert left == FOREIGN
    assert "restic-password" in message
    assert "sync/kept" in message
