# SPDX-License-Identifier: Apache-2.0
"""A small application with each kind of process, and what is left of farmd's work on a server."""

from tests.servers.stacks import sh, write

NAME = "tasks"
HOST = "tasks.example.com"
FOLDER = "/opt/tasks"
UPLOADS = f"/srv/farm/{NAME}/uploads/media"
FILES = {
    "farm-app.toml": f"""
name = "{NAME}"
hosts = ["{HOST}"]
static = {{ "/static/" = "public" }}
uploads = ["media"]
[web]
command = "python3 -m http.server $PORT 2>/dev/null"
[worker.mail]
command = "python3 -u worker.py mail"
stop_timeout = "10m"
[worker.thumbs]
command = "python3 -u worker.py thumbs"
instances = "all"
stop_timeout = "10m"
[timer.sweep]
command = "true"
schedule = "03:00"
""",
    "worker.py": """
import os, signal, sys, time
stops = []
print("job begun")
signal.signal(signal.SIGTERM, lambda *_: stops.append(True))
while not stops or os.path.exists(f"/srv/hold/{sys.argv[1]}"):
    time.sleep(0.3)
print("job finished")
""",
    "public/logo.txt": "logo\n",
}


def deploy(lab, node, page, options=""):
    write(lab, FILES | {"index.html": page}, FOLDER, node)
    sh(lab, node, f"farmctl deploy {FOLDER} {options}")


def running_units(lab, node):
    """Return the units of farmd that run on `node`."""
    states = "active,activating,deactivating"
    listed = sh(lab, node, f"systemctl list-units --plain --no-legend --state={states} 'farm*.service'")
    return {line.split()[0].removesuffix(".service") for line in listed.splitlines()}
