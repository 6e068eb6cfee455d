# SPDX-License-Identifier: Apache-2.0
"""A command in a lab has its host's files. Temporary folders play those of the machine."""

import subprocess
from pathlib import Path

import pytest

from farmd.lab import isolation


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine with a configuration and a systemd, but without a state folder."""
    for file in ("etc/farm.toml", "systemd/private", "node1/farm.toml"):
        (tmp_path / file).parent.mkdir()
        (tmp_path / file).write_text(f"{file}\n")
    monkeypatch.setattr(isolation, "_FOLDERS", {tmp_path / "etc": ".", tmp_path / "lib": "state"})
    monkeypatch.setattr(isolation, "_HIDDEN", (str(tmp_path / "systemd"), str(tmp_path / "absent")))
    return tmp_path


@pytest.mark.root
@pytest.mark.parametrize(("host", "seen"), [("node1", "node1/farm.toml\n"), ("client1", "")])
def test_a_command_reads_and_writes_only_the_files_of_its_host(machine: Path, host: str, seen: str) -> None:
    script = "cat farm.toml ../systemd/private; echo new | tee farm.toml >../lib/note; exit 7"
    command = isolation.with_own_files("one", machine / host, ["sh", "-c", script])
    done = subprocess.run(command, cwd=machine / "etc", capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (7, seen)
    assert (machine / host / "state/note").read_text() == "new\n"
    assert (machine / "etc/farm.toml").read_text() == "etc/farm.toml\n"


def test_the_last_lab_removes_only_the_mount_points_that_labs_have_made(machine: Path) -> None:
    (machine / "etc/farm.toml").unlink()
    for lab in ("one", "two"):
        isolation.with_own_files(lab, machine / "node1", ["true"])
    isolation.remove_mount_points("one")
    assert (machine / "lib").exists()
    isolation.remove_mount_points("two")
    assert not (machine / "lib").exists()
    assert (machine / "etc").exists()
