# SPDX-License-Identifier: Apache-2.0
"""Archives of releases, with any entries that a CI might send."""

import io
import tarfile


def tar_entry(name, **attributes):
    entry = tarfile.TarInfo(name)
    for key, value in attributes.items():
        setattr(entry, key, value)
    return entry


def write_archive(path, files, entries=()):
    """Write a tar with the `entries`, and then the texts of `files` by name. None leaves a file out."""
    with tarfile.open(path, "w:gz") as tar:
        for entry in entries:
            tar.addfile(entry, io.BytesIO(bytes(entry.size)))
        for name, text in files.items():
            if text is not None:
                tar.addfile(tar_entry(name, size=len(text.encode())), io.BytesIO(text.encode()))
