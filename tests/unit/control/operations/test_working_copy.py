# SPDX-License-Identifier: Apache-2.0
"""Which files of a developer's folder become the release."""

import subprocess

import pytest

from farmd.base.files.checkout import commit_note
from farmd.control.operations.apps.working_copy import copy_release

LOCAL = ".env .env.local venv/pyvenv.cfg node_modules/a/index.js shop/__pycache__/a.pyc"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    (tmp_path / "shop").mkdir()
    return tmp_path / "shop"


def write(folder, names):
    for name in names.split():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)


def commit(folder, names):
    write(folder, names)
    script = f"git init -q; git add -f {names}; git -c user.name=a -c user.email=a@example.com commit -qm 'New prices'"
    subprocess.run(["sh", "-ec", script], cwd=folder, check=True)


def shipped(folder, is_built_on_nodes=True):
    copy = copy_release(folder, is_built_on_nodes=is_built_on_nodes).folder
    return sorted(str(path.relative_to(copy)) for path in copy.rglob("*") if path.is_symlink() or path.is_file())


def test_a_repository_ships_what_git_tracks_or_would_add(folder):
    commit(folder, "farm-app.toml shop/a.py .env.example logs/keep")
    write(folder, f"{LOCAL} new.py db.sqlite3 logs/today")
    (folder / ".git/info/exclude").write_text("*.sqlite3\nlogs/\n")

    assert shipped(folder) == [".env.example", "farm-app.toml", "logs/keep", "new.py", "shop/a.py"]
    assert commit_note(folder).endswith(" New prices")


def test_a_nested_repository_has_its_own_rules(folder):
    commit(folder, "farm-app.toml")
    (folder / "theme").mkdir()
    commit(folder / "theme", "a.css")
    write(folder, "theme/a.tmp")
    (folder / "theme/.git/info/exclude").write_text("*.tmp\n")

    assert shipped(folder) == ["farm-app.toml", "theme/a.css"]


def test_a_build_that_git_ignores_is_shipped_whole(folder):
    commit(folder, "a.py")
    (folder / ".gitignore").write_text("dist/\n")
    write(folder, "dist/farm-app.toml dist/lib/a.js")

    assert shipped(folder / "dist") == ["farm-app.toml", "lib/a.js"]


def test_a_plain_folder_keeps_its_libraries_only_if_no_node_builds_them(folder):
    write(folder, f"farm-app.toml {LOCAL}")

    assert shipped(folder) == ["farm-app.toml"]
    assert shipped(folder, is_built_on_nodes=False) == ["farm-app.toml", "node_modules/a/index.js", "venv/pyvenv.cfg"]
    assert commit_note(folder) == ""


def test_links_stay_links_and_programs_stay_executable(folder, tmp_path):
    write(tmp_path, "outside/secret shop/run")
    (folder / "run").chmod(0o4700)
    (folder / "link").symlink_to("../outside")

    copy = copy_release(folder, is_built_on_nodes=True).folder

    assert str((copy / "link").readlink()) == "../outside"
    assert (copy / "run").stat().st_mode & 0o7777 == 0o755


def test_the_settings_of_a_repository_start_no_program(folder, tmp_path):
    commit(folder, "farm-app.toml")
    subprocess.run(["git", "config", "core.fsmonitor", f"touch {tmp_path}/ran"], cwd=folder, check=True)

    assert shipped(folder) == ["farm-app.toml"]
    assert not (tmp_path / "ran").exists()
