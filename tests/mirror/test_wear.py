# SPDX-License-Identifier: Apache-2.0
"""Programs that others wrote to wear out file systems, on a mounted mirror. Afterwards both replicas are compared."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.mirror.support.nodes import TwoNodes, begin, equal
from tests.mirror.support.servers import found
from tests.mirror.support.suites import build_fsx, build_pjdfstest, run_pjdfstest, run_regression_tests
from tests.promises import never

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(1200)]
rotates = pytest.mark.rotates(1, group="variants")

SECONDS = int(os.environ.get("FARMD_MIRROR_WEAR_S", "10"))
"""Of each program."""
STRESSORS = "chmod chown dentry dir dirdeep fallocate fiemap filename flock hdd iomix link mknod rename symlink"


def run(*words: str | Path) -> None:
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    never(done.returncode, f"{done.stdout[-3000:]}{done.stderr[-3000:]}\n{words[0]} failed")


@rotates
def test_fio_reads_what_it_wrote_while_the_secondary_comes_and_goes(tmp_path: Path) -> None:
    program = found("/usr/bin/fio", "fio")
    with TwoNodes("wfi") as nodes:
        begin(nodes)
        job = ["--size=48M", "--verify=crc32c", "--verify_fatal=1", "--verify_backlog=256", "--verify_state_save=0"]
        job += [f"--runtime={SECONDS}", "--time_based", f"--directory={nodes.one.data}", "--ioengine=psync"]
        job += ["--name=random", "--rw=randwrite", "--bsrange=512-64k", "--fsync=32", "--numjobs=2"]
        with subprocess.Popen([program, *job], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as fio:
            nodes.two.kill()
            nodes.one.wait("alone", lambda status: status["gate"] == "alone")
            nodes.two.ctl("start")
            nodes.one.wait_in_sync()
            said = fio.communicate()[0]
        never(fio.returncode, f"{said[-3000:]}\nfio failed")
        equal(nodes)


@rotates
def test_both_replicas_are_equal_after_the_file_stressors_of_stress_ng() -> None:
    program = found("/usr/bin/stress-ng", "stress-ng")
    with TwoNodes("wst") as nodes:
        begin(nodes)
        each = [word for name in STRESSORS.split() for word in (f"--{name}", "1")]
        options = ["--verify", "--hdd-bytes", "16m", "--iomix-bytes", "16m", "--fallocate-bytes", "16m"]
        run(program, *each, *options, "--timeout", f"{SECONDS}s", "--temp-path", nodes.one.data)
        (nodes.one.data / "last").write_text("after all of it")
        equal(nodes)


def test_fsx_reads_what_it_wrote_mapped_cut_and_punched(tmp_path: Path) -> None:
    fsx = build_fsx(tmp_path)
    with TwoNodes("wfx") as nodes:
        begin(nodes)
        for seed in random.sample(range(1, 1 << 30), 2):
            run(fsx, "-N", "6000", "-S", str(seed), "-c", "50", nodes.one.data / f"seed-{seed}")
        equal(nodes)


@rotates
def test_pjdfstest_finds_no_difference_to_a_plain_directory(tmp_path: Path) -> None:
    """A few of its checks expect what Linux no longer does."""
    scripts = build_pjdfstest(tmp_path)
    with TwoNodes("wpj") as nodes, tempfile.TemporaryDirectory(dir="/var/tmp") as plain:
        begin(nodes)
        Path(plain).chmod(0o755)
        checks = 0
        for script in scripts:
            passed = run_pjdfstest(script, nodes.one.data)
            never(not all(passed) and passed != run_pjdfstest(script, Path(plain)), f"{script} finds a difference")
            checks += sum(passed)
        assert checks > 1900
        equal(nodes)


@rotates
def test_postgresql_passes_its_own_regression_tests() -> None:
    with TwoNodes("wpg") as nodes, tempfile.TemporaryDirectory(dir="/var/tmp") as scratch:
        begin(nodes)
        Path(scratch).chmod(0o755)
        data = nodes.one.data / "pg"
        data.mkdir()
        shutil.chown(data, "postgres", "postgres")
        run_regression_tests(data / "instance", Path(scratch))
        equal(nodes)
