# SPDX-License-Identifier: Apache-2.0
"""Knows where frameworks keep what an application can lose, and what their tools build. Pure.

A *place* is a path relative to the release, such as `tmp/pids`, or to the home, such as `~/.cache`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate
from pathlib import Path

from farmd.base.files.upload_names import SQLITE_SUFFIXES
from farmd.config.app.values import HOME

CONFINED_MARK = ".farm-confined"
"""A deployment adds this file to the release. Those of release 7227c079 lack it, and may write anywhere."""

BUILD_MARK = ".farm-build"
"""A file of root's in the release folder and in the home, which names their build."""

_SCRATCH = ("tmp", "log", "logs")
_NEXT = (".next/cache", ".next/server")
"""Next.js keeps optimized images and fetched data in the first, and the pages that it regenerates in the second."""
USUAL_BY_SIGN = {
    "manage.py": _SCRATCH,
    "config/application.rb": _SCRATCH[:2],
    "artisan": ("storage/framework", "storage/logs", "bootstrap/cache"),
    ".next": _NEXT,
    ".next/standalone/.next": tuple(f".next/standalone/{folder}" for folder in _NEXT),
    "node_modules": ("node_modules/.cache",),
    HOME: ("~/.cache", "~/.npm", "~/.pm2", "~/.gunicorn", "~/.config/psysh"),
}
"""The disposable folders that need no declaration. They are made where the place that is their key exists."""
USUAL = tuple(dict.fromkeys(folder for folders in USUAL_BY_SIGN.values() for folder in folders))

_LIBRARIES = {"__pycache__", "node_modules", "vendor", "site-packages", ".git"}
_TOOLS = (
    *(".cache", ".mypy_cache", ".next", ".yarn", ".pnpm-store", ".bundle"),
    *("~/.cache", "~/.npm", "~/.yarn", "~/.nvm", "~/.bun", "~/.node-gyp", "~/.local/share/pnpm", "~/.local/state/pnpm"),
    *("~/.local/bin", "~/.local/lib", "~/.local/share/uv", "~/.local/share/virtualenvs", "~/.pyenv"),
    *("~/.bundle", "~/.gem", "~/.local/share/gem", "~/.rbenv", "~/.composer", "~/.config/composer"),
    *("~/.config/nextjs-nodejs", "~/.config/go", "~/go", "~/.cargo", "~/.rustup", "~/.m2", "~/.gradle"),
    f"{HOME}/{BUILD_MARK}",
    *("~/.bash_history", "~/.python_history", "~/.irb_history", "~/.node_repl_history", "~/.lesshst"),
)
_BUILDS = (
    *("staticfiles", "static", "dist", "build", "out", "target", ".nuxt", ".output", ".svelte-kit", "bin"),
    *("public/assets", "public/build", "public/packs", "public/vite", "app/assets/builds"),
)
_UPLOADS = {"uploads", "upload", "media"}


def is_in(place: str, folders: Iterable[str]) -> bool:
    """Return whether `place` is one of `folders`, or lies below one."""
    return not set(accumulate(place.split("/"), "{}/{}".format)).isdisjoint(folders)


def is_of_tools(place: str) -> bool:
    """Return whether `place` belongs to a package manager, a compiler or a shell, and so holds no data."""
    names = place.split("/")
    return not _LIBRARIES.isdisjoint(names) or any(name.endswith(".egg-info") for name in names) or is_in(place, _TOOLS)


def is_usual_build(place: str) -> bool:
    """Return whether `place` is where the usual build tools put their results, and not in a folder for uploads."""
    return is_in(place, _BUILDS) and _UPLOADS.isdisjoint(place.split("/"))


def path_of(place: str, release: Path) -> Path:
    """Return the path of `place` for the application whose live release is the folder `release`."""
    if is_in(place, [HOME]):
        return release.with_name("home") / place.removeprefix(HOME).lstrip("/")
    return release / place


def is_named_like_file(place: str) -> bool:
    """Return whether the last name of `place` has a suffix, as `debug.log` has."""
    return bool(Path(place).suffix)


def example_folder(names: Iterable[str]) -> str:
    """Return the first of the places `names` that could be an upload folder, for a message; "" if none could."""
    return next((name for name in names if not name.startswith((HOME, ".")) and not is_named_like_file(name)), "")


def example_data(databases: Sequence[str]) -> str:
    """Return a value of `data` for the places `databases`, for a message; "" if they are not SQLite's in a release."""
    if not all(name.endswith(SQLITE_SUFFIXES) and not name.startswith(HOME) for name in databases):
        return ""
    # Rails has several in one folder. A single one may lie among the code, as Laravel's does.
    is_folder = len(databases) > 1 or databases[0].startswith("storage/")
    return folder_of(databases[0]) if is_folder else databases[0]


def with_journals(names: Iterable[str]) -> list[str]:
    """Return `names`, and for each file of SQLite those beside it that may hold some of its commits."""
    places = []
    for name in names:
        places += [name, f"{name}-wal", f"{name}-journal"] if name.endswith(SQLITE_SUFFIXES) else [name]
    return places


def folder_of(place: str) -> str:
    """Return the folder of the file at `place`; `place` itself if it lies at the top of the release or the home."""
    folder = place.rpartition("/")[0]
    return place if folder in ("", HOME) else folder
