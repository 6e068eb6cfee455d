# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.modules.apps.launch NAME PORT PROCESS`: becomes a process of an application's live release.

systemd starts it as the application's user. It reads the command from the release's own `farm-app.toml`, so commands
change and roll back with the files, node by node. The process `run`, followed by `--`, runs the arguments after that.
The process `shell` opens the database that follows `--`, and passes further arguments to its client.
The process `probe` is `migrate` on data that are read-only, or thrown away.
The process `unlink` turns the links to the upload folders after `--` into plain folders again.
"""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.findings.catalogue.provisions import NO_SUCH_DATABASE
from farmd.config.app.reader import load_app
from farmd.config.app.values import MIGRATE, PREPARE, WEB, AppConfig, Worker
from farmd.config.upload_folders import application_uploads
from farmd.model.databases import LOGIN_PREFIX, Login
from farmd.modules.apps import layout
from farmd.modules.apps.confinement import confine
from farmd.modules.apps.data_links import link_data
from farmd.modules.apps.database_variables import client_command, database_variables
from farmd.modules.apps.places import CONFINED_MARK
from farmd.modules.apps.upload_links import link_uploads, unlink_uploads

UNLINK, SHELL, PROBE = "unlink", "shell", "probe"
_DEFAULTS = {
    "LANG": "C.UTF-8",
    "PYTHONUNBUFFERED": "1",  # Else the journal gets a line only when a buffer is full.
    "FORWARDED_ALLOW_IPS": "*",  # gunicorn and uvicorn then believe the proxies' X-Forwarded-Proto.
}


def argv_of(app: AppConfig, process: str) -> list[str]:
    """Return the command line of the `process` of `app`.

    The modules of a deployment have the workers of both releases. So a worker that this release lacks idles, and any
    other process that it lacks succeeds at once.
    """
    if command := app.command_of(process):
        # Unlike dash, bash becomes the last program of the line, which therefore gets the signal to stop.
        is_lasting = process == WEB or process.startswith("worker-")
        return ["/bin/bash", "-c" if is_lasting else "-ec", command]
    return ["sleep", "infinity"] if process.startswith("worker-") else ["true"]


def environment_of(app: AppConfig, port: int, inherited: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for a process of `app`. `inherited` are systemd's, with the secrets. A `port` of 0 is none.

    Secrets win over the file's `environment`, but that wins over the PATH and LANG that systemd has set, and over the
    variables of its databases.
    """
    secrets = {name: value for name, value in inherited.items() if not name.startswith(LOGIN_PREFIX)}
    environment = {**_DEFAULTS, **database_variables(app, inherited), **app.environment, **secrets}
    for name in app.environment.keys() & {"PATH", "LANG"}:
        environment[name] = app.environment[name]
    return environment | ({"PORT": str(port)} if port else {})


def _shell_command(app: AppConfig, wanted: str, secrets: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    database, name = app.database_named(wanted)
    if database.product.secret not in secrets:
        raise NO_SUCH_DATABASE.error(application=app.name, what="login on this node yet")
    return client_command(database, Login.parse(secrets[database.product.secret]), name)


def write_health_file(app: AppConfig, path: Path) -> None:
    """Write the host and the page for the health check of `app` to `path`, where farmd can read them."""
    draft = path.with_suffix(".new")
    draft.write_text(f"{app.hosts[0]}{app.health}\n")
    draft.chmod(0o644)
    draft.replace(path)


def start_health_check(worker: Worker, note_file: Path, environment: Mapping[str, str]) -> None:
    """Have the `health` command of `worker`, which this process is about to become, run from now on. Raises OSError."""
    note_file.unlink(missing_ok=True)
    if worker.health:
        argv = [sys.executable, "-I", "-m", "farmd.modules.apps.worker_health", str(note_file), str(os.getpid())]
        argv += [str(worker.health_timeout_s), worker.health]
        if subprocess.run(argv, env=environment, start_new_session=True, check=False).returncode:
            raise ChildProcessError(errno.ECHILD, "the health check does not start")


def main(words: Sequence[str]) -> str | None:
    """Replace this process by the one that the arguments `words` name. Return the error's text if that fails."""
    name, port, process, *arguments = words
    try:
        if not os.geteuid():
            return "an application does not run as root"
        os.chdir(layout.folder(name))
        if process == UNLINK:
            for folder in arguments[1:]:
                unlink_uploads(Path(folder), application_uploads(name) / folder)
            return None
        app = load_app(Path())
        for folder in app.uploads:
            target = application_uploads(name) / folder
            if process not in (PREPARE, PROBE) or os.access(target, os.W_OK):
                link_uploads(Path(folder), target)
            elif not os.path.lexists(folder):  # A build comes before the modules have a new upload folder.
                os.makedirs(folder)
        if app.data and process != PROBE:
            link_data(app.mirrored, Path(), layout.data_folder(name))
        if process == WEB:
            write_health_file(app, layout.health_file(name))
        argv = arguments[1:] if process == "run" else argv_of(app, MIGRATE if process == PROBE else process)
        environment = environment_of(app, int(port), os.environ)
        if process == SHELL:
            argv, variables = _shell_command(app, arguments[1], os.environ)
            argv, environment = [*argv, *arguments[2:]], environment | variables
        if os.path.lexists(CONFINED_MARK):
            # Python cannot write a __pycache__ beside each source.
            environment.setdefault("PYTHONPYCACHEPREFIX", str(layout.home(name) / ".cache/pycache"))
            if process != PREPARE:
                confine(app, layout.folder(name))
        for worker in app.workers:
            if worker.process == process and (note_file := layout.worker_health_file(layout.unit(name, process))):
                start_health_check(worker, note_file, environment)
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and the command would inherit that.
            signal.signal(number, signal.SIG_DFL)
        os.execvpe(argv[0], argv, environment)
    except FarmError as error:
        return f"error: {error}"
    except OSError as error:
        return f"error: {reason_and_file(error)}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
