# SPDX-License-Identifier: Apache-2.0
"""Which of an engine's containers belong to a unit. The tests on whole servers ask real engines."""

from unittest.mock import Mock

import pytest

from farmd.host import containers
from farmd.host.containers import ContainerOwner, UnitClues, select_owned, select_restarting

OWNER = ContainerOwner(["shop"], ["/srv/shop"], [], ["8080/tcp"])
PROJECT = "com.docker.compose.project"


def container(name, *, image="other", labels=None, pid=0, ports=None, mounts=(), policy="always"):
    return {
        "Name": f"/{name}",
        "State": {"Running": True, "Pid": pid},
        "Config": {"Image": image, "Labels": labels},
        "HostConfig": {"RestartPolicy": {"Name": policy}},
        "NetworkSettings": {"Ports": ports},
        "Mounts": list(mounts),
    }


def published(address):
    return {"80/tcp": [{"HostIp": address, "HostPort": "8080"}], "81/tcp": None}


STRANGERS = [
    container("db"),
    container("tunnel", ports=published("127.0.0.1")),
    container("backup", mounts=[{"Source": "/srv/shop/data", "RW": False}, {"Source": "/", "RW": True}]),
    container("blog-web-1", labels={PROJECT: "blog", f"{PROJECT}.working_dir": "/srv/shopping"}),
]


@pytest.mark.parametrize(
    ("command", "facts"),
    [
        ("docker run --network db --name=own app", {}),
        ("/usr/bin/docker start -a own", {}),
        ("docker run --rm --network host app:1", {"image": "app:1"}),
        ("docker compose up db", {"labels": {PROJECT: "x", f"{PROJECT}.working_dir": "/opt/stack"}}),
        ("docker compose -f /opt/x.yaml up -d", {"labels": {PROJECT: "x", f"{PROJECT}.config_files": "/opt/x.yaml"}}),
        ("", {"labels": {PROJECT: "x", f"{PROJECT}.working_dir": "/srv/shop/stack"}}),
        ("", {"labels": {"PODMAN_SYSTEMD_UNIT": "shop.service"}}),
        ("", {"pid": 42}),
        ("", {"ports": published("0.0.0.0")}),
        ("", {"mounts": [{"Source": "/srv/shop/data", "RW": True}]}),
    ],
)
def test_each_clue_finds_the_units_container_and_no_stranger(command, facts):
    own = container("own", **facts)
    assert select_owned([*STRANGERS, own], OWNER, UnitClues([command], ["/opt/stack"], [42])) == [own]


def test_a_container_brings_its_compose_project_without_the_one_off_runs():
    web = container("web", labels={PROJECT: "x"}, ports=published(""))
    database = container("database", labels={PROJECT: "x"})
    one_off = container("run", labels={PROJECT: "x", "com.docker.compose.oneoff": "True"})
    assert select_owned([*STRANGERS, web, database, one_off], OWNER, UnitClues()) == [web, database]


@pytest.mark.parametrize(("answer", "doubt"), [(OSError("no daemon"), "no daemon"), ([[]], "no container")])
def test_only_a_unit_that_calls_an_engine_is_in_doubt_without_its_containers(monkeypatch, answer, doubt):
    for commands, is_doubtful in ((["docker compose up"], True), ([], False)):
        monkeypatch.setattr(containers, "list_containers", Mock(side_effect=answer))
        survey = containers.survey(OWNER, UnitClues(commands), ["docker"])
        assert (bool(survey.doubt), doubt in survey.doubt) == (is_doubtful, is_doubtful)


@pytest.mark.parametrize(
    ("policy", "restarts"),
    [("always", True), ("unless-stopped", True), ("on-failure", True), ("no", False), ("", False)],
)
def test_each_policy_counts_that_starts_a_container_after_a_power_cut(policy, restarts):
    own = container("own", policy=policy)
    assert select_restarting([*STRANGERS, own], OWNER, UnitClues(["docker start own"])) == [own] * restarts


def test_no_policy_is_touched_for_the_same_image_or_port_alone():
    alike = [container("twin", image="app:1"), container("neighbour", ports=published("192.0.2.7"))]
    assert select_restarting(alike, OWNER, UnitClues(["docker run --restart always app:1"])) == []


@pytest.mark.parametrize(
    ("options", "restarting"),
    [("--restart always", ["--restart=always"]), ("--restart=on-failure:3", ["--restart=on-failure:3"]),
     ("--restart no", [])],
)  # fmt: skip
def test_the_policy_of_a_unit_that_has_never_run_is_seen(monkeypatch, options, restarting):
    monkeypatch.setattr(containers, "list_containers", lambda _: [])
    assert containers.survey(OWNER, UnitClues([f"docker run {options} app"]), []).restarting == restarting
