# SPDX-License-Identifier: Apache-2.0
"""Test suites that others wrote, and that only Debian's source packages have: PostgreSQL's, fsx and pjdfstest.

`python -m tests.mirror.support.suites` downloads them beforehand, because a box has no network.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from tests.mirror.support.databases import as_postgres, postgres_programs

_DOWNLOADS = Path(__file__).parents[3] / ".build/suites"
_DOWNLOAD = r"""
download() {  # a source package; then packages of programs. Goes into the folder that has them.
    mkdir -p "$1/lists/partial"
    cd "$1"
    [ ! -e complete ] || return 0
    # Most machines' sources do not name source packages. These lists are this folder's own.
    sed 's/^Types:.*/Types: deb-src/' /etc/apt/sources.list.d/debian.sources > source.sources
    apt=(apt-get -q -o "Dir::Etc::SourceList=$PWD/source.sources" -o Dir::Etc::SourceParts=-)
    apt+=(-o "Dir::State::Lists=$PWD/lists")
    "${apt[@]}" update
    "${apt[@]}" source --tar-only "$1"
    [ $# = 1 ] || apt-get -q download "${@:2}"
    rm -r lists
    touch complete
}
download_postgresql() {
    version=$(dpkg-query -W -f '${Version}' "postgresql-$1")
    download "postgresql-$1=$version" "postgresql-server-dev-$1=$version"
}
"""
_POSTGRESQL = r"""
into=$1 release=$2
download_postgresql "$release"
tar -C "$into" -xf ./*.orig.tar.* --strip-components=4 --wildcards '*/src/test/regress'
dpkg -x ./*.deb "$into/dev"
cc -shared -fPIC -O1 -I "$into/dev/usr/include/postgresql/$release/server" "$into/regress.c" -o "$into/regress.so"
ln -s "/usr/lib/postgresql/$release/lib/"{autoinc,refint}.so "$into"  # which a test looks for beside its own
"""
_FILE_SYSTEM = r"""
download diod  # a file server, which is tested with both
tar -C "$1" -xf ./*.orig.tar.* --strip-components=3 --wildcards '*/tests/kern/fsx' '*/tests/kern/fstest'
cd "$1"
touch fsx/config.h
cc -O1 -w -D_GNU_SOURCE -DFALLOCATE -include fcntl.h fsx/fsx.c -o fsx/fsx
cc -O1 -w fstest/fstest.c -o fstest/fstest
sed -i 's/^fs=.*/fs=ext3/' fstest/tests/conf
"""


def _build(script: str, into: Path, *words: str) -> None:
    for folder in (_DOWNLOADS, into):
        folder.mkdir(parents=True, exist_ok=True)
    argv = ["bash", "-euc", _DOWNLOAD + script, "bash", str(into), *words]
    done = subprocess.run(argv, cwd=_DOWNLOADS, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-1000:] + done.stderr[-2000:]


def run_regression_tests(instance: Path, scratch: Path) -> None:
    """All of PostgreSQL's, with a server whose data are in the new folder `instance`. Everybody may read `scratch`."""
    programs, tests, results = postgres_programs(), scratch / "tests", scratch / "results"
    _build(_POSTGRESQL, tests, programs.parent.name)
    results.mkdir()
    results.chmod(0o777)
    options = [f"--inputdir={tests}", f"--dlpath={tests}", f"--schedule={tests}/parallel_schedule"]
    options += [f"--outputdir={results}", f"--bindir={programs}", f"--temp-instance={instance}"]
    as_postgres(programs.parent / "lib/pgxs/src/test/regress/pg_regress", *options, timeout_s=1100)


def build_fsx(scratch: Path) -> Path:
    """The program fsx, built below `scratch`."""
    _build(_FILE_SYSTEM, scratch)
    return scratch / "fsx/fsx"


def build_pjdfstest(scratch: Path) -> list[Path]:
    """The scripts of pjdfstest, built below `scratch`. This release of it still has the name fstest."""
    _build(_FILE_SYSTEM, scratch)
    return sorted(scratch.glob("fstest/tests/*/*.t"))


def run_pjdfstest(script: Path, folder: Path) -> list[bool]:
    """Whether each check of one script passed in `folder`."""
    said = subprocess.run(["sh", script], cwd=folder, capture_output=True, text=True, check=False).stdout
    return [not failed for failed in re.findall(r"^(not )?ok \d+", said, re.MULTILINE)]


if __name__ == "__main__":
    _build('(download diod); download_postgresql "$2"', _DOWNLOADS, postgres_programs().parent.name)
