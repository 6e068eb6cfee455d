# SPDX-License-Identifier: Apache-2.0
"""Names all that farmd makes for an application on a node. Each `name` is an application's. Pure.

/srv/farm/NAME/           root's; only the application's group may enter
/srv/farm/NAME/release/   the shared path, and what `prepare` builds
/srv/farm/NAME/home/      `$HOME`, which stays on its node
"""

from __future__ import annotations

from pathlib import Path

from farmd.base.places import DEFAULT_STATE_DIR

ROOT = Path("/srv/farm")
PORTS = range(20000, 21000)
"""farmd gives each application one of these. They are below the kernel's ephemeral ports."""
PROXY_MODULE = "proxy"
"""The name of the proxy that a first deployment makes."""
UNIT_PREFIX = "farm-app-"


def user(name: str) -> str:
    """Return the name of the application's system user and group. Their numbers differ from node to node."""
    return f"app-{name}"


def top_folder(name: str) -> Path:
    """Return the folder that holds all files of the application, and keeps other users out."""
    return ROOT / name


def folder(name: str) -> Path:
    """Return the folder of the application's live release, which is its shared path."""
    return top_folder(name) / "release"


def home(name: str) -> Path:
    """Return the home directory of the application's user."""
    return top_folder(name) / "home"


def secrets_file(name: str, state_dir: Path = DEFAULT_STATE_DIR) -> Path:
    """Return the `EnvironmentFile` with the application's secrets. Only root can read it."""
    return state_dir / "secrets" / f"{name}.env"


def jobs_module(name: str) -> str:
    """Return the name of the module that runs the application's timers, and its workers that have one instance."""
    return f"{name}-jobs"


def unit(name: str, process: str) -> str:
    """Return the systemd unit, without `.service`, of a `process` such as "web" or "worker-mail".

    All are instances of one template, whose name is that for the process "".
    """
    return f"{UNIT_PREFIX}{name}@{process}"


def health_file(name: str) -> Path:
    """Return the file in which the running web process has noted the host and the page for its health check."""
    return Path("/run", f"{UNIT_PREFIX}{name}", "health")
