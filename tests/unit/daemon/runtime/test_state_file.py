# SPDX-License-Identifier: Apache-2.0
"""A state file survives a restart, and a damaged one stops nothing."""

import asyncio
import json

import pytest

from farmd.base.files.state_file import StateFile


async def test_the_last_of_simultaneous_writes_is_read_back(tmp_path):
    file = StateFile(tmp_path / "state", {})

    await asyncio.gather(*(file.write({"count": count}) for count in range(5)))

    assert file.path.read_bytes() == b'{"count": 4}'
    assert StateFile(file.path, {}).read() == {"count": 4}


@pytest.mark.parametrize("content", [None, b"", b'{"a', b"\xff\0", b"[]", b"7", b'{"a": 1}', b'{"a": {}}'])
def test_a_missing_or_damaged_file_gives_the_default(tmp_path, content):
    file = StateFile(tmp_path / "state", "default", lambda text: [one["n"] for one in json.loads(text).values()])
    if content is not None:
        file.path.write_bytes(content)

    assert file.read() == "default"


async def test_only_write_raises_if_the_disk_refuses(tmp_path):
    file = StateFile(tmp_path / "absent" / "state", 0)
    file.try_write(1)
    file.try_remove()

    with pytest.raises(FileNotFoundError):
        await file.write(1)
