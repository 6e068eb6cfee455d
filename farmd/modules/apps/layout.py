# SPDX-License-Identifier: Apache-2.0
"""Names all that farmd makes for an application on a node. Each `name` is an application's. Pure.

/srv/farm/NAME/           root's; only the application's group may enter
/srv/farm/NAME/release/   the shared path, and what `prepare` builds
/srv/farm/NAME/home/      `$HOME`, which stays on its node
/srv/farm/NAME/builds/N/  a release folder and a home that are not live: the next ones, or earlier ones
/srv/farm/NAME/uploads/   the upload folders, to which the release has links
/srv/farm/NAME/data/      with `data`, in their place: the mirror, to which the release has links
/srv/farm/NAME/strays.json   root's record of the files that the application has written on this node only
"""

from __future__ import annotations

from pathlib import Path

from farmd.base.places import DEFAULT_STATE_DIR
from farmd.config.app.values import APPS_FOLDER, release_folder
from farmd.config.app.values import data_folder as data_folder
from farmd.config.module.values import INNER_PORTS

ROOT = APPS_FOLDER
REMOVED = ROOT / ".removed"
"""Keeps the folders of removed applications."""
UNITS = Path("/run/systemd/system")
PORTS = INNER_PORTS
"""Each application gets an even one, and the next for its static files."""
UNIT_PREFIX = "farm-app-"
BUILDS = "builds"
RELEASE_PART, HOME_PART = "release", "home"
"""The two folders of a build."""


def user(name: str) -> str:
    """Return the name of the application's system user and group. Their numbers differ from node to node."""
    return f"app-{name}"


def top_folder(name: str) -> Path:
    """Return the folder that holds all files of the application, and keeps other users out."""
    return ROOT / name


def folder(name: str) -> Path:
    """Return the folder of the application's live release, which is its shared path."""
    return release_folder(name)


def application_at(path: str) -> str:
    """Return the name of the application whose `folder` is `path`, or ""."""
    name = Path(path).parent.name
    return name if folder(name) == Path(path) else ""


def home(name: str) -> Path:
    """Return the home directory of the application's user."""
    return top_folder(name) / HOME_PART


def data_copies(name: str) -> Path:
    """Return the folder in the mirror that has the copies of the application's SQLite databases."""
    return data_folder(name) / ".farm-copies"


def secrets_file(name: str, state_dir: Path = DEFAULT_STATE_DIR) -> Path:
    """Return the `EnvironmentFile` with the application's secrets. Only root can read it."""
    return state_dir / "secrets" / f"{name}.env"


def worker_check_prefix(name: str) -> str:
    """Return how the names of the checks begin that watch the application's workers."""
    return f"service.{unit(name, 'worker-')}"


def jobs_module(name: str) -> str:
    """Return the name of the module that runs the application's timers, and its workers that have one instance."""
    return f"{name}-jobs"


def unit(name: str, process: str) -> str:
    """Return the systemd unit, without `.service`, of a `process` such as "web" or "worker-mail".

    All are instances of one template, whose name is that for the process "".
    """
    return f"{UNIT_PREFIX}{name}@{process}"


def command_unit(name: str) -> str:
    """Return the transient unit in which the application's `migrate` runs, or a trial of its web process."""
    return f"{UNIT_PREFIX}{name}.command.service"


def probe_unit(name: str) -> str:
    """Return the transient unit in which a deployment asks whether the application has anything to migrate."""
    return f"{UNIT_PREFIX}{name}.probe.service"


def prepare_unit(name: str) -> str:
    """Return the transient unit in which the application's `prepare` runs."""
    return f"{UNIT_PREFIX}{name}.prepare.service"


def port_guards(name: str) -> dict[str, Path]:
    """Return, by their hooks, the pins of the BPF programs that keep the application from other applications' ports."""
    return {hook: Path("/sys/fs/bpf/farmd-ports", f"{name}-{hook}") for hook in ("bind4", "bind6")}


def health_file(name: str) -> Path:
    """Return the file in which the running web process has noted the host and the page for its health check."""
    return Path("/run", f"{UNIT_PREFIX}{name}", "health")


def worker_health_file(unit_name: str) -> Path | None:
    """Return the file with the results of the `health` command of the unit `unit_name`; None if that is no worker."""
    template, _, process = unit_name.partition("@")
    is_worker = template.startswith(UNIT_PREFIX) and process.startswith("worker-")
    return Path("/run", template, f"{process}.health") if is_worker else None


def prepared_mark(name: str) -> Path:
    """Return the file that exists once a prepared release is live on this node."""
    return top_folder(name) / "prepared"


def template_file(name: str) -> Path:
    """Return the path of the template of the application's units. farmd writes it anew after each boot."""
    return UNITS / f"{unit(name, '')}.service"
