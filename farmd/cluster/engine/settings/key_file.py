# SPDX-License-Identifier: Apache-2.0
"""Reads the cluster's key file, and makes it private if others could read it.

A copy by Ansible or from a backup often has mode 0644. If farmd refused it, the next restart would take the server out
of its farm, and that would protect nothing: the keys could already have been read.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

from farmd.base.errors import ConfigError, reason
from farmd.base.log import log
from farmd.config.farm.keyring import KeyRing
from farmd.config.text_file import decode_anyhow

_LARGEST = 65536


def read_key_file(path: Path) -> KeyRing:
    """Read the cluster's key ring from `path`, and make the file private if others could read it.

    Raises:
        ConfigError: missing, unreadable, malformed, or others can read it and its mode cannot be changed.
    """
    try:
        with path.open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            raw = file.read(_LARGEST)
    except FileNotFoundError as error:
        step = (
            f"Copy it from another node of the cluster. Only for a new cluster, make one with "
            f"`farmctl cluster keygen {path}`"
        )
        raise ConfigError.of_file(path, "there is no such file", step) from error
    except OSError as error:
        raise ConfigError.of_file(path, reason(error), "Run farmd as a user who may read it") from error
    if mode & 0o077:
        cause = f"its mode {mode:04o} lets others read the cluster's keys"
        try:
            path.chmod(0o600)
        except OSError as error:
            raise ConfigError.of_file(path, cause, f"Run `chmod 600 {path}`") from error
        log(
            "farmd",
            "keys.closed",
            f"{path}: {cause}. It is 0600 now. If others may have read it, run `farmctl cluster rekey`",
        )
    return KeyRing.parse(decode_anyhow(raw), path)
