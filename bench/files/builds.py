# SPDX-License-Identifier: Apache-2.0
"""How long an application's deployment and its rollback take on three nodes, if `prepare` takes 20 s.

    python -m bench.files.builds [--files 200 2000]

Needs the package of `make deb`. The release has so many files, and `prepare` leaves as many again. Each deployment
changes one. Exits 1 if a deployment takes over 1.5 times the time of `prepare`, or a rollback over 0.4 times.
"""

from __future__ import annotations

import argparse
import sys
import time

from bench.cost.applications import form_cluster
from bench.report import publish, table
from farmd.lab.lab import Lab
from farmd.lab.plan import LabPlan
from tests.lab.conftest import lab_name
from tests.servers.applications import sh
from tests.servers.cloning import Servers

_PREPARE_S = 20
_GOALS = {"deployment": 1.5, "rollback": 0.4}
_SETTLE_S = 5
_MAKE_APPLICATION = """
mkdir -p /opt/{name}/code; cd /opt/{name}; echo {name} >up
for n in $(seq {files}); do echo $n >code/$n; done
cat >farm-app.toml <<'END'
name = "{name}"
hosts = ["{name}.example.test"]
health = "/up"
prepare = "if test -d built; then sleep {prepare_s}; else cp -r code built; fi"
web.command = "python3 -m http.server $PORT"
END
farmctl deploy .
"""


def measure(lab: Lab, files: int) -> dict[str, float]:
    """Return the seconds of a deployment and of its rollback, for a new application of so many `files`."""
    name = f"app{files}"
    sh(lab, "node1", _MAKE_APPLICATION.format(name=name, files=files, prepare_s=_PREPARE_S))
    commands = {"deployment": "date >up; farmctl deploy .", "rollback": f"farmctl rollback release {name} --yes"}
    seconds = {}
    for what, command in commands.items():
        time.sleep(_SETTLE_S)
        began_s = time.monotonic()
        stamped = f'cd /opt/{name}; ({command} || echo FAILED) 2>&1 | while read -r line; do date +"%S.%2N $line"; done'
        print(output := sh(lab, "node1", stamped), file=sys.stderr)
        seconds[what] = round(time.monotonic() - began_s, 1)
        if "FAILED" in output:
            sys.exit(f"the {what} has failed")
    return seconds


def main() -> int:
    """Measure, print a table, keep JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, nargs="+", default=[200, 2000])
    sizes = parser.parse_args().files
    lab = Servers(LabPlan(name=lab_name(), servers=True, packages=("haproxy",)))
    try:
        lab.up()
        form_cluster(lab)
        seconds = {files: measure(lab, files) for files in sizes}
    finally:
        lab.down()
    print(table(("FILES", *map(str.upper, _GOALS)), [(files, *seconds[files].values()) for files in sizes]))
    publish("builds", {"prepare_s": _PREPARE_S, "seconds": {str(files): seconds[files] for files in sizes}})
    return int(any(times[what] > goal * _PREPARE_S for times in seconds.values() for what, goal in _GOALS.items()))


if __name__ == "__main__":
    sys.exit(main())
