# SPDX-License-Identifier: Apache-2.0
"""Keys for both ends of a stream, made as `farmctl mirror keygen` does."""

from __future__ import annotations

from pathlib import Path

from farmd.cluster.node_tls.keys import Keys, make

Credentials = tuple[dict[str, str], dict[str, str]]
"""What orders to the data path say of TLS: the primary's, and the secondary's."""


def make_credentials(folder: Path) -> Credentials:
    """New ones, with an authority of their own."""
    one, two, _ = map(Keys, make(folder, "test"))
    return one.for_data_path(2), two.for_data_path(1)
