# SPDX-License-Identifier: Apache-2.0
"""The default paths and names of farmd's files."""

from __future__ import annotations

from pathlib import Path

DEFAULT_SOCKET = Path("/run/farmd/api.sock")
DEFAULT_CONFIG = Path("/etc/farmd/farm.toml")
DEFAULT_STATE_DIR = Path("/var/lib/farmd")
LABS_DIR = Path("/run/farmd-lab")
EVENTS_FILE = "events.jsonl"
"""In the state folder."""
AUTHORITY = "ca.pem"
CERTIFICATE, KEY = "server.pem", "server.key"
NAMED, NAMED_KEY = "console.pem", "console.key"
"""The certificate and key that farm-web shows for a host name (`farmd.interfaces.web.certificate`)."""
NEW_NODE = "new-node"
"""This file is in the state folder from `farmctl join` until all modules have begun on the node.

Each of its lines is a shared path whose first version they wait for."""
