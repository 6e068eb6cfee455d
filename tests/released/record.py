# SPDX-License-Identifier: Apache-2.0
"""At a release, as root: `python -m tests.released.record PACKAGE COMMIT` records a cluster (see `recordings`)."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP, LabPlan
from tests.lab.conftest import lab_name
from tests.released import recordings
from tests.servers import database
from tests.servers.database import must

FARM_PATHS = (
    *("status", "counters", "events?limit=1000", "modules", "mirrors", "stories", "users", "catalogue", "upgrade"),
    *("configuration", "configuration/revisions"),
    f"explain?client=10.77.0.201&vip={VIP}&vport=80",
)
PAIR_PATHS = ("modules/db", "mirrors/db")


def _write_answers(lab: Lab, file: Path, *, has_database: bool) -> None:
    found = {}
    for node in database.NODES:
        api = lab.api(node)
        paths = [*FARM_PATHS, *(PAIR_PATHS if has_database and node in database.PAIR else ())]
        paths += [f"configuration/revisions/{one['number']}" for one in api.revisions().data["revisions"][-1:]]
        paths += [f"stories/{story['id']}" for story in api.stories().data["stories"]]
        found[node] = {f"/v1/{path}": recordings.ask(api, f"/v1/{path}") for path in paths}
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps(found, indent=1))


def _wait_healthy(lab: Lab) -> None:
    def is_healthy() -> bool:
        return not any(lab.api(node).status().data["problems"] for node in database.NODES)

    Farm(lab).wait("no node has a problem", is_healthy, seconds=120)


def _publish_twice(lab: Lab) -> None:
    for node in database.NODES:
        must(lab, node, "mkdir", "/srv/site")
    share = """printf '\n[[shared]]\npath = "/srv/site"\n' >>/etc/farmd/farm.toml; farmctl apply"""
    must(lab, "node1", "sh", "-ec", share)
    for text in ("first", "second"):
        must(lab, "node1", "sh", "-ec", f"echo {text} >/srv/site/page; farmctl sync -m {text}")


def record(lab: Lab, package: Path, folder: Path) -> None:
    database.form_farm(lab, package)
    token = json.loads(must(lab, "node1", "farmctl", "--json", "user", "token", "probe"))["data"]["token"]
    (folder / "token").write_text(token)
    must(lab, "node1", "farmctl", "user", "add", "admin")
    must(lab, "node1", "farmctl", "node", "weight", "node1", "50")
    _wait_healthy(lab)
    _write_answers(lab, folder / "answers/farm.json", has_database=False)

    _publish_twice(lab)
    database.add_database(lab)
    for node in database.PAIR:
        must(lab, node, "farmctl", "switchover", "db")
        database.in_order(lab, database.other(node))
    Farm(lab).wait("a story is told", lambda: bool(lab.api("node1").stories().data["stories"]), seconds=60)
    _wait_healthy(lab)
    _write_answers(lab, folder / "answers/database.json", has_database=True)

    must(lab, "node1", "farmctl", "cluster", "backup", "/var/tmp/backup.json")
    (folder / "backup.json").write_bytes(lab.server("node1").path("/var/tmp/backup.json").read_bytes())
    for node in database.PAIR:
        pack = (
            "tar -cf /var/tmp/files.tar --one-file-system --exclude='db/copy/*' -C / etc/farmd var/lib/farmd srv/site"
        )
        pack += " || [ $? = 1 ]"  # A file has changed meanwhile.
        must(lab, node, "sh", "-c", pack)
        (folder / node).mkdir()
        subprocess.run(["tar", "-xf", lab.server(node).path("/var/tmp/files.tar"), "-C", folder / node], check=True)


def main(package: str, commit: str) -> None:
    lab = Lab(LabPlan(name=lab_name(), nodes=3, servers=True, clients=1, packages=database.PACKAGES))
    with tempfile.TemporaryDirectory() as folder:
        try:
            lab.up()
            record(lab, Path(package), Path(folder))
        finally:
            lab.down()
        subprocess.run(["tar", "-cJf", recordings.FOLDER / f"{commit}.tar.xz", "-C", folder, "."], check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
