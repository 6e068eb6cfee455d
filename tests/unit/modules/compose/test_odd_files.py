# SPDX-License-Identifier: Apache-2.0
"""Odd Compose files, as a real Docker Compose reads them and farmd's two files for them. No engine runs."""

import json
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.stacks import COMPOSE_UNREAD, STACK_UNFIT
from farmd.config import stacks
from farmd.config.edit import values_of
from farmd.control.operations.compose import release
from farmd.modules.compose import override, places, reading, review, running, translation
from farmd.modules.compose.engine import ContainerEngine
from farmd.modules.compose.node_files import StackSettings
from farmd.modules.compose.stack import StackImage
from tests.raising import raises_kind

VIP = "192.0.2.100"
DATA = "/srv/farm-compose/shop/data"
RELEASE = "/srv/farm-compose/shop/release/project"
IMAGE_VOLUMES = {"db": ["/var/lib/db"]}


class Project:
    """A folder `shop`. `containers` are what the engine says of a plain Compose."""

    def __init__(self, folder, program):
        self.folder, self.program, self.containers = folder, program, []
        project = self

        class Engine(ContainerEngine):
            @property
            def compose_argv(self):
                return [str(program)]

            def containers(self, label="", value=""):
                labelled = [item for item in project.containers if label in item["Config"]["Labels"]]
                return [item for item in labelled if value in ("", item["Config"]["Labels"][label])]

            def find(self, kind, name):
                return None

        self.engine = Engine("docker")

    def write(self, files):
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def runs(self, service, project="shop", files=("compose.yaml",), mounts=(), variables=(), **labels):
        labels = {
            "project": project,
            "service": service,
            "container-number": "1",
            "project.working_dir": str(self.folder),
            "project.config_files": ",".join(str(self.folder / file) for file in files),
            **{f"project.{key}": value for key, value in labels.items()},
        }
        config = {"Labels": {f"com.docker.compose.{key}": value for key, value in labels.items()}, "Env": variables}
        state = {"Running": True, "Status": "running"}
        self.containers.append(
            {"Name": service, "Created": "", "Image": "", "State": state, "Config": config}
            | {"HostConfig": {}, "Mounts": mounts}
        )

    def stack(self, services="", rest="", picked=()):
        if services:
            self.write({"compose.yaml": f"services: {services}\n{rest}"})
        self.plain = running.project_in(self.engine, self.folder)
        stack = release.draft_stack(self.plain, self.plain.read_config()[0], picked, is_mirrored=True)
        images = {name: StackImage(name, "sha256:aa", IMAGE_VOLUMES.get(name, [])) for name in stack.images}
        return replace(stack, images=images)

    def as_run(self, stack):
        """Return what Compose makes of the two files that the stack's unit gives it."""
        files = self.folder.parent / "compose.json", self.folder.parent / "override.yaml"
        files[0].write_text(override.config_text(stack))
        files[1].write_text(override.override_text("shop", stack, StackSettings(stacks.ComposeSettings("shop"), [VIP])))
        argv = [self.program, "-p", stack.project("shop"), "-f", files[0], "-f", files[1], "config", "--format=json"]
        return json.loads(subprocess.run([*argv, *stack.images], capture_output=True, check=True).stdout)


@pytest.fixture
def project(tmp_path, compose_program):
    (tmp_path / "shop").mkdir()
    return Project(tmp_path / "shop", compose_program)


def web(settings):
    return f"{{web: {{image: web, {settings}}}}}"


SOURCES = {
    "below /usr": ("/usr/local/shop-test/db:/db", f"{DATA}/host/usr/local/shop-test/db"),
    "below the engine's folder": ("/var/lib/docker/shop-test:/db", f"{DATA}/host/var/lib/docker/shop-test"),
    "on a removable disk": ("/run/media/shop-test/db:/db", f"{DATA}/host/run/media/shop-test/db"),
    "a database in /tmp": ("/tmp/shop-test-db:/var/lib/mysql", f"{DATA}/host/tmp/shop-test-db"),
    "the whole project": (".:/app", f"{DATA}/project"),
    "settings": ("./conf:/conf:ro", f"{RELEASE}/conf"),
    "logs": ("/var/log/shop-test:/logs", "/var/log/shop-test"),
    "temporary files": ("/tmp/shop-test:/tmp", "/tmp/shop-test"),
    "the clock": ("/etc/localtime:/etc/localtime", "/etc/localtime"),
    "the kernel's modules": ("/lib/modules:/lib/modules", "/lib/modules"),
    "the node, for a monitor": ("/:/host:ro", "/"),
}


@pytest.mark.parametrize(("mount", "source"), SOURCES.values(), ids=SOURCES)
def test_where_a_bound_path_leads(project, mount, source):
    stack = project.stack(web(f"volumes: ['{mount}']"))
    release.refuse_obstacles(stack, "shop", {}, [VIP], ())
    assert [mount["source"] for mount in project.as_run(stack)["services"]["web"]["volumes"]] == [source]
    assert len(list(places.place_lines(stack, (), ()))) == (not mount.endswith(":ro"))


ON_DEVICE = "volumes: {rows: {driver_opts: {type: ext4, device: /dev/sdb1}}}"
REFUSED = {
    "a folder of the system": (web("volumes: ['/var/lib/docker:/docker']"), "", "--disposable /var/lib/docker"),
    "all of /srv": (web("volumes: ['/srv:/srv']"), "", "--disposable /srv"),
    "a volume on a block device": (web("volumes: ['rows:/db']"), ON_DEVICE, "/dev/sdb1"),
    "one of several ports": (web("ports: ['8000-8002:80']"), "", "8000-8002"),
    "SCTP": (web("ports: ['3868:3868/sctp']"), "", "sctp"),
    "a stranger's volumes": (web("volumes_from: ['container:other']"), "", "not in the file"),
    "a stranger's processes": (web("pid: 'container:other'"), "", "not in the file"),
}


@pytest.mark.parametrize(("services", "rest", "named"), REFUSED.values(), ids=REFUSED)
def test_what_is_refused(project, services, rest, named):
    with pytest.raises(FarmError) as caught:
        release.refuse_obstacles(project.stack(services, rest), "shop", {}, [VIP], ())
    assert (STACK_UNFIT.matches(caught.value), named in caught.value.values["obstacles"]) == (True, True)


PORTS = {
    "a range": ("ports: ['20000-20300:20000-20300/udp', '5060:5060']", [5060, "20000-20300"], 0),
    "any port": ("ports: ['0:80', '81']", [], 1),
    "loopback": ("ports: ['127.0.0.1:8000-8002:80']", [], 0),
    "the node's network": ("network_mode: host", [], 1),
    "the engine's socket": ("volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']", [], 1),
}


@pytest.mark.parametrize(("settings", "rules", "warnings"), PORTS.values(), ids=PORTS)
def test_rules_and_warnings(project, settings, rules, warnings):
    stack = project.stack(web(settings))
    release.refuse_obstacles(stack, "shop", {}, [VIP], ())
    text = translation.with_rules("", (), translation.served_ports(stack, ""))
    assert [rule["port"] for rule in values_of(text).get("rule", ())] == rules
    assert len(list(review.warnings(stack))) == warnings


def test_a_service_with_anothers_volumes_has_its_own_images_mirrored(project):
    stack = project.stack("{web: {image: web, volumes: ['/files']}, db: {image: db, volumes_from: ['web:ro']}}")
    assert [mount["source"] for mount in project.as_run(stack)["services"]["db"]["volumes"]] == [
        f"{DATA}/anonymous/db/var-lib-db"
    ]


def test_data_below_a_read_only_folder_have_their_mount_point_and_are_seen_there(project, tmp_path):
    project.write({"state/db/rows": "rows"})
    stack = project.stack(
        "{web: {image: a, volumes: ['./state/db:/db']}, copy: {image: b, volumes: ['./state:/s:ro']}}"
    )
    reading.write_release(stack, tmp_path / "release", {data.place for data in stack.data_mounts()})

    mounts = project.as_run(stack)["services"]["copy"]["volumes"]
    assert [(mount["target"], mount["source"], mount["read_only"]) for mount in mounts] == [
        ("/s", f"{RELEASE}/state", True),
        ("/s/db", f"{DATA}/project/state/db", True),
    ]
    assert list((tmp_path / "release/project/state/db").iterdir()) == []


def test_an_optional_dependency_in_a_profile_that_is_off_is_no_obstacle(project):
    needs = "depends_on: {talk: {condition: service_started, required: false}}"
    stack = project.stack(f"{{web: {{image: web, {needs}}}, talk: {{image: talk, profiles: [talk]}}}}")
    stack.services["web"]["depends_on"] = {"talk": {"condition": "service_started", "required": False}}
    assert list(project.as_run(stack)["services"]) == ["web"]


def test_a_file_of_labels_need_not_be_on_the_other_node(project):
    stack = project.stack(web("labels: [tier=front]"))
    stack.services["web"]["label_file"] = [str(project.folder / "gone")]  # Newer Composes print it beside its labels.
    assert project.as_run(stack)["services"]["web"]["labels"]["tier"] == "front"


def test_each_bridge_of_a_mirror_is_one_that_the_fence_knows(project):
    named = "networks: {default: {driver_opts: {com.docker.network.bridge.name: br-shop}}}"
    stack = project.stack("{web: {image: web, network_mode: bridge}, db: {image: db}}", named)
    run = project.as_run(stack)
    networks = [run["networks"][key] for service in run["services"].values() for key in service["networks"]]
    interfaces = {network["driver_opts"]["com.docker.network.bridge.name"] for network in networks}
    assert [interface.startswith(stacks.bridge("shop")) for interface in interfaces] == [True, True]
    assert ["br-shop" in warning for warning in review.warnings(stack)] == [True]


def test_a_secret_from_a_variable_is_a_part_of_the_release(project):
    files = web("secrets: [key]"), "secrets: {key: {environment: SHOP_KEY}}"
    with raises_kind(COMPOSE_UNREAD):
        project.stack(*files)
    project.write({".env": "SHOP_KEY='0$ $$\"'\n", "live.env": "SHOP_KEY=17\n"})
    first = project.stack(*files)
    project.runs("web", environment_file=str(project.folder / "live.env"))
    second = project.stack()
    assert (first.variables, second.variables) == ({"SHOP_KEY": '0$ $$"'}, {"SHOP_KEY": "17"})
    assert first.digest != second.digest


def test_a_release_has_the_ignored_file_that_env_is_a_link_to(project, tmp_path):
    project.write({"shop.conf": "KEY=1\n", "notes": "", ".gitignore": "shop.conf\nnotes\n"})
    (project.folder / ".env").symlink_to("shop.conf")
    subprocess.run(["git", "init", "--quiet", project.folder], check=True)
    reading.write_release(project.stack(web("")), tmp_path / "release", ())
    released = tmp_path / "release/project"
    assert ((released / ".env").read_text(), (released / "notes").exists()) == ("KEY=1\n", False)


NAMED = "{web: {image: a, networks: [edge, inner], labels: {proxy.network: edge}}, db: {image: b}}"
NETWORKS = "networks: {edge: {name: edge, ipam: {config: [{subnet: 172.30.0.0/24}]}}, inner: {}}"


def test_the_project_and_its_networks_keep_their_names_and_a_part_of_one_is_warned(project):
    whole, part = project.stack(NAMED, NETWORKS), project.stack(picked=["web"])
    run = project.as_run(whole)
    assert (run["name"], list(review.warnings(whole))) == ("shop", [])
    assert sorted(network["name"] for network in run["networks"].values()) == ["edge", "shop_default", "shop_inner"]
    assert (project.as_run(part)["name"], len(list(review.warnings(part)))) == ("farm-shop", 1)


def test_two_stacks_cannot_have_one_network_or_subnet(project):
    stack = project.stack(NAMED, NETWORKS)
    other = replace(stack, config=json.loads(json.dumps(stack.config).replace("shop_", "blog_")))
    assert len(list(review.clashes(stack, {"blog": other}))) == 2


def test_the_name_files_variables_and_profiles_of_a_running_stack_are_followed(project):
    profiles = "db: {image: db, profiles: [all, full]}, seed: {image: s, profiles: [all], env_file: missing.env}"
    project.write({"compose.yaml": "services: {web: {image: 'web:$TAG'}}", "live.env": "TAG=2"})
    project.write({"db.yaml": f"services: {{{profiles}}}", "compose.override.yaml": "services: {debug: {image: d}}"})
    for service in ("web", "db"):
        project.runs(service, "live", ("compose.yaml", "db.yaml"), environment_file=str(project.folder / "live.env"))

    stack = project.stack()

    assert (stack.project("shop"), sorted(stack.images), stack.services["web"]["image"]) == (
        "live",
        ["db", "web"],
        "web:2",
    )
    assert project.plain.options == ["--file=compose.yaml", "--file=db.yaml", "--env-file=live.env", "--profile=full"]


def test_a_stack_that_was_started_in_the_usual_way_needs_no_option(project):
    project.runs("web")
    stack = project.stack(web("environment: [MODE=live, FROM_SHELL]"))
    project.containers[0]["Config"]["Env"] = ["MODE=live"]
    assert (project.plain.options, running.differences(project.engine, stack, project.containers)) == ([], [])


def bound(source):
    return [{"Type": "bind", "Source": source, "Destination": "/files", "RW": True}]


DIFFERENT = {
    "another user's home": ("volumes: ['~/files:/files']", {"mounts": bound("/users/ada/files")}, "/users/ada/files"),
    "a mount that the file has lost": ("init: true", {"mounts": bound("/opt/files")}, "/opt/files"),
    "a new mount": ("volumes: ['./files:/files']", {}, "/files"),
    "a shell's variable": ("environment: {KEY: '${KEY:-}'}", {"variables": ["KEY=secret"]}, "KEY"),
    "one that is passed on": ("environment: [KEY]", {"variables": ["KEY=secret"]}, "KEY"),
    "a new port": ("ports: ['8080:80']", {}, "8080"),
    "a new command": ("command: serve", {}, "command"),
    "another scale": ("scale: 2", {}, "scale: 1"),
}


@pytest.mark.parametrize(("settings", "container", "named"), DIFFERENT.values(), ids=DIFFERENT)
def test_a_container_that_differs_from_the_file_is_named(project, settings, container, named):
    project.runs("web", **container)
    (sentence,) = running.differences(project.engine, project.stack(web(settings)), project.containers)
    assert (named in sentence, "secret" in sentence) == (True, False)


def test_a_service_without_a_container_and_a_container_without_a_service_are_named(project):
    project.runs("web")
    project.runs("gone")
    stack = project.stack("{web: {image: a}, seed: {image: b}}")
    assert [text.split()[0] for text in running.differences(project.engine, stack, project.containers)] == [
        "gone",
        "seed",
    ]


def test_a_folder_that_runs_twice_needs_a_name(project):
    project.write({"compose.yaml": f"services: {web('init: true')}"})
    project.runs("web", "live")
    project.runs("web", "staging")
    with pytest.raises(OSError, match="live and staging"):
        running.project_in(project.engine, project.folder)
    assert running.project_in(project.engine, Path(project.folder), "live").name == "live"
