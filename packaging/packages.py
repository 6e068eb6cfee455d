# SPDX-License-Identifier: Apache-2.0
"""Builds farmd's packages. A server needs no compiler, no pip and no network for them.

Without options: this machine's .deb and a wheel in dist/, quickly. Nothing is built if no source has changed.
"""

from __future__ import annotations

import argparse
import email.utils
import fcntl
import gzip
import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import cross
import libraries
from targets import ARCHITECTURES, OLDEST_GLIBC, PYTHONS

from farmd import __version__
from farmd.control.install import layout
from farmd.control.install.layout import Kind

ROOT = Path(__file__).parents[1]
HERE = ROOT / "packaging"
CACHE = ROOT / ".build/packages"
_SOURCES = (
    "farmd",
    "cext",
    "ebpf",
    "docs",
    "packaging",
    "examples",
    "pyproject.toml",
    "README.md",
    "CHANGELOG.md",
)
_COMPLETIONS = {
    "bash": "bash-completion/completions/farmctl",
    "zsh": "zsh/vendor-completions/_farmctl",
    "fish": "fish/vendor_completions.d/farmctl.fish",
}


def main() -> None:
    """Build what the command line names, and print the files."""
    parser = argparse.ArgumentParser(prog="packaging/build", description=__doc__)
    parser.add_argument("version", nargs="?", default=__version__, help="another version for the packages")
    parser.add_argument("--rpm", action="store_true", help="this machine's .rpm, too")
    parser.add_argument("--all", action="store_true", help=".deb and .rpm for x86-64 and arm64, in dist/release/")
    parser.add_argument("--out", type=Path, metavar="FOLDER", help="another folder for the files")
    options = parser.parse_args()
    if not re.fullmatch(r"\d[\w.+~]*", options.version):
        parser.error(f"{options.version!r} is no version for both dpkg and rpm; write it like 1.2.0 or 1.2.0~rc1")
    os.umask(0o022)
    CACHE.mkdir(parents=True, exist_ok=True)
    dist = (options.out or ROOT / ("dist/release" if options.all else "dist")).resolve()
    stamp = dist / ".built-from"
    dist.mkdir(parents=True, exist_ok=True)
    with (dist / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        fingerprint = _fingerprint(f"{options.version} {options.rpm} {options.all}")
        files = _built(stamp, fingerprint)
        if not files:
            stamp.unlink(missing_ok=True)
            files = _build(options.version, dist, everything=options.all, rpm=options.rpm or options.all)
            stamp.write_text("\n".join([fingerprint, *(f"{file.stat().st_ino} {file}" for file in files)]))
    for file in files:
        file.touch()  # The tests take the newest.
        print(file.relative_to(ROOT) if file.is_relative_to(ROOT) else file)


def _fingerprint(options: str) -> str:
    digest = hashlib.sha256(f"{options} {ROOT}".encode())
    for source in _SOURCES:
        for file in _files(ROOT / source):
            if file.suffix not in (".pyc", ".so", ".o"):
                digest.update(bytes(file) + hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()


def _built(stamp: Path, fingerprint: str) -> list[Path]:
    """The files of the last build, if the sources are the same and nothing has replaced the files."""
    first, *lines = stamp.read_text().splitlines() if stamp.exists() else [""]
    files = {Path(name): int(inode) for inode, name in (line.split(" ", 1) for line in lines)}
    is_there = all(file.exists() and file.stat().st_ino == inode for file, inode in files.items())
    return list(files) if first == fingerprint and is_there else []


def _build(version: str, dist: Path, *, everything: bool, rpm: bool) -> list[Path]:
    print(f"build: version {version}", file=sys.stderr)
    if (ROOT / ".venv/.farmd-unlocked").exists():  # The tools of .venv write a part of the package.
        _run(sys.executable, "-m", "pip", "install", "-qq", "--require-hashes", "-r", HERE / "development.lock")
    with tempfile.TemporaryDirectory(dir=CACHE) as name:
        scratch, out = Path(name), Path(name, "out")
        _run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", out)
        (wheel,) = out.iterdir()
        _write_documents(scratch / "share")
        for architecture in ARCHITECTURES if everything else [platform.machine()]:
            tree = scratch / architecture
            _write_tree(tree, architecture, wheel, scratch / "share")
            words = _words(tree, version)
            if everything and words["GLIBC"] != f"2.{OLDEST_GLIBC}":
                sys.exit(f"build: compiled here, farmd needs glibc {words['GLIBC']}. Build a release on Debian 12")
            if rpm:
                _rpm(tree, architecture, words, out)
            _deb(tree, architecture, words, out, ["-Zxz", "-z2"] if everything else ["-Zgzip", "-z1"])
        return [Path(shutil.move(file, dist / file.name)) for file in sorted(out.iterdir())]


def _write_documents(share: Path) -> None:
    """Manual pages, the manual as a site, the examples and the shells' completions, for /usr/share."""
    pages = share.with_name("pages")
    _run(sys.executable, HERE / "manual.py", pages, "--site", share / "farmd/manual")
    for page in pages.iterdir():
        _write(share / f"man/man{page.suffix[1:]}/{page.name}.gz", _gzipped(page.read_bytes()))
    for shell, place in _COMPLETIONS.items():
        farmctl = Path(sys.executable).with_name("farmctl")
        _write(share / place, _run("env", f"_FARMCTL_COMPLETE=source_{shell}", farmctl))
    shutil.copytree(ROOT / "examples", share / "farmd/examples", ignore=shutil.ignore_patterns("__pycache__"))
    _write(share / "doc/farmd/copyright", (HERE / "debian/copyright").read_bytes())
    _write(share / "doc/farmd/NEWS.gz", _gzipped((ROOT / "CHANGELOG.md").read_bytes()))


def _gzipped(data: bytes) -> bytes:
    """Debian's policy asks for the highest level, which is not Python's default."""
    return gzip.compress(data, compresslevel=9, mtime=0)


def _write_tree(tree: Path, architecture: str, wheel: Path, share: Path) -> None:
    """All files that both kinds of package install."""
    layout.write(tree, Path("/usr/bin/python3"))
    shutil.copytree(share, tree / "usr/share", dirs_exist_ok=True)
    folder = layout.below(tree, layout.LIBRARIES)
    libraries.unpack(wheel, folder)
    if architecture != platform.machine():
        cross.compile_into(folder, architecture, CACHE)
    libraries.strip(folder)
    _run("llvm-strip", "--strip-debug", *folder.glob("farmd/cluster/filter/*.bpf.o"))
    shutil.copytree(libraries.locked(architecture, CACHE), folder, dirs_exist_ok=True)


def _maintainer() -> str:
    """Return whoever builds the packages, from the variables that Debian's tools use."""
    name = os.environ.get("DEBFULLNAME") or "farmd developers"
    return f"{name} <{os.environ.get('DEBEMAIL') or 'farmd@localhost'}>"


def _words(tree: Path, version: str) -> dict[str, str]:
    """What the templates of both kinds need."""
    compiled = b"".join(file.read_bytes() for file in tree.rglob("*.so"))
    summary, _, description = (HERE / "description").read_text().strip().partition("\n")
    return {
        "VERSION": version,
        "MAINTAINER": _maintainer(),
        "SUMMARY": summary,
        "DESCRIPTION": description,
        "GLIBC": f"2.{max(map(int, re.findall(rb'GLIBC_2[.]([0-9]+)', compiled)))}",
        "OLDEST_PYTHON": PYTHONS[0],
        "TOO_NEW_PYTHON": f"3.{int(PYTHONS[-1].removeprefix('3.')) + 1}",
    }


def _deb(tree: Path, architecture: str, words: dict[str, str], out: Path, compression: list[str]) -> None:
    """Build the .deb. This adds Debian's own files to `tree`."""
    debian, control, version = HERE / "debian", tree / "DEBIAN", words["VERSION"]
    changelog = f"farmd ({version}) unstable; urgency=medium\n\n  * See NEWS.gz.\n\n"
    changelog += f" -- {words['MAINTAINER']}  {email.utils.formatdate(localtime=True)}\n"
    _write(tree / "usr/share/doc/farmd/changelog.gz", _gzipped(changelog.encode()))
    _write(tree / "usr/share/lintian/overrides/farmd", (debian / "lintian-overrides").read_bytes())
    layout.write_installed_kind(tree, Kind.DEB)
    conffile = layout.below(tree, layout.NEEDRESTART)  # dpkg keeps its sum elsewhere.
    files = [file for top in ("etc", "usr") for file in _files(tree / top) if file != conffile]
    sums = (f"{hashlib.md5(file.read_bytes()).hexdigest()}  {file.relative_to(tree)}\n" for file in files)
    _write(control / "md5sums", "".join(sums).encode())
    # Not dpkg's hooks: a conffile stays listed after a downgrade.
    (control / "conffiles").write_text(f"{layout.NEEDRESTART}\n")
    shutil.copyfile(debian / "triggers", control / "triggers")
    for script in ("preinst", "postinst", "prerm", "postrm"):
        (control / script).write_text(layout.scriptlet(Kind.DEB, (debian / script).read_text()))
        (control / script).chmod(0o755)
    more = {
        "ARCHITECTURE": ARCHITECTURES[architecture],
        "SIZE_KIB": str(sum(file.stat().st_size // 1024 + 1 for file in files)),
        "DESCRIPTION": "\n".join(f" {line or '.'}" for line in words["DESCRIPTION"].splitlines()),
    }
    (control / "control").write_text(_filled(debian / "control", words | more))
    _run("dpkg-deb", "--root-owner-group", *compression, "--build", tree, out)


def _rpm(tree: Path, architecture: str, words: dict[str, str], out: Path) -> None:
    layout.write_installed_kind(tree, Kind.RPM)
    listed = []
    for path in sorted((tree / "usr").rglob("*")):
        place = "/" / path.relative_to(tree)
        if place == layout.PYTHON:
            listed.append(f"%ghost {place}")  # `choose_python` makes it.
        elif path.is_symlink() or not path.is_dir():
            listed.append(f'"{place}"')
        elif "farmd" in place.parts:
            listed.append(f'%dir "{place}"')
    more = {
        "TREE": str(tree),
        "FILES": "\n".join(listed),
        "FUNCTIONS": layout.scriptlet(Kind.RPM, (HERE / "rpm/functions.sh").read_text()).replace("%", "%%"),
        "PYTHONS": " ".join(PYTHONS),
    }
    top = tree.with_name(f"rpm-{architecture}")
    _write(top / "farmd.spec", _filled(HERE / "rpm/farmd.spec", words | more).encode())
    macros = {"_topdir": top, "_rpmdir": out, "_build_name_fmt": "%%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm"}
    macros["_buildhost"] = "localhost"
    defines = [f"--define={name} {value}" for name, value in macros.items()]
    _run("rpmbuild", "-bb", "--quiet", f"--target={architecture}-linux", *defines, top / "farmd.spec")


def _filled(template: Path, words: dict[str, str]) -> str:
    return re.sub(r"@([A-Z_]+)@", lambda word: words[word[1]], template.read_text())


def _files(top: Path) -> Iterator[Path]:
    """The regular files at or below `top`, in order."""
    return (path for path in sorted([top, *top.rglob("*")]) if path.is_file() and not path.is_symlink())


def _write(file: Path, data: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(data)


def _run(*command: str | Path) -> bytes:
    """The output of a command. Ends the build if it fails."""
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    except FileNotFoundError:
        sys.exit(f"build: {command[0]} is missing. Run `make packages`")
    if done.returncode:
        said = (done.stdout + done.stderr).decode(errors="replace").strip()[-3000:]
        sys.exit(f"{said}\nbuild: this failed: {' '.join(map(str, command))}")
    return done.stdout


if __name__ == "__main__":
    main()
