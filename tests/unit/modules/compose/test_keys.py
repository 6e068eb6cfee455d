# SPDX-License-Identifier: Apache-2.0
"""The lists of Compose keys, against the schema in a real Compose and against what that Compose prints."""

import json
import re
import subprocess

import pytest

from farmd.modules.compose import keys
from farmd.modules.compose.keys import KeyKind
from farmd.modules.compose.stack import Stack, StackImage
from tests.unit.modules.compose.shop import bind, shop, volume

SECTIONS = ("services", "networks", "volumes", "secrets", "configs")


def embedded_schema(program):
    """Return the schema of the Compose specification by which `program` checks its files."""
    content = program.read_bytes()
    start = content.rindex(b"{", 0, re.search(rb'"\$?id": "compose_spec\.json"', content).start())
    return json.JSONDecoder().raw_decode(content[start : start + 1_000_000].decode(errors="replace"))[0]


def schema_paths(schema, node, above=()):
    """Yield the path of each key that `node` of `schema` allows, in the form of farmd's tables."""
    if reference := node.get("$ref"):
        _, kind, name = reference.split("/")
        yield from schema_paths(schema, schema[kind][name], above)
    for form in (*node.get("oneOf", ()), *node.get("anyOf", ()), *node.get("allOf", ()), node.get("items")):
        yield from schema_paths(schema, form, above) if form else ()
    for key, inner in node.get("properties", {}).items():
        yield ".".join((*above, key))
        yield from schema_paths(schema, inner, (*above, key))
    for pattern, inner in node.get("patternProperties", {}).items():
        if pattern != "^x-":
            yield from schema_paths(schema, inner, above if ".".join(above) in SECTIONS else (*above, "name"))


@pytest.fixture
def printed(compose_program, tmp_path):
    """Makes the stack of what Compose prints for the service `web` with these settings, and the rest of its file."""

    def printed(web, rest=""):
        (tmp_path / "compose.yaml").write_text(f"services:\n  web: {{image: web, {web}}}\n{rest}\n")
        argv = [compose_program, "--project-name=shop", "config", "--format=json"]
        config = json.loads(subprocess.check_output(argv, cwd=tmp_path, env={"HOME": str(tmp_path), "TOKEN": "t"}))
        images = {name: StackImage(name, "sha256:aa") for name in config["services"]}
        return Stack(str(tmp_path), config, images, is_mirrored=True)

    return printed


def test_each_key_of_the_specification_is_judged(compose_program):
    schema = embedded_schema(compose_program)
    paths = set(schema_paths(schema, schema))
    assert {"services.volumes.bind.propagation", "services.networks.name.aliases", "secrets.file"} <= paths
    assert sorted(path for path in paths if keys.key_kind(path) is KeyKind.UNKNOWN) == []


def test_no_key_for_privileges_in_the_specification_is_harmless(compose_program):
    schema = embedded_schema(compose_program)
    paths = {path for path in schema_paths(schema, schema) if re.search(r"privileged|devices$", path)}
    harmless = {path for path in paths if keys.key_kind(path) is KeyKind.HARMLESS}
    assert harmless == {"services.build.privileged", "services.develop.watch.exec.privileged"}  # A token runs neither.


HARMLESS = [
    ("build: {context: ., args: {privileged: yes}}, develop: {watch: [{path: ., action: rebuild}]}", ""),
    ("environment: {privileged: 1, x-y: 2}, labels: [pid=host], extra_hosts: {devices: 192.0.2.1}", ""),
    ("privileged: false, x-mine: {privileged: true}", "x-common: {a: b}"),
    ("cap_drop: [ALL], cap_add: [CHOWN, cap_setuid], security_opt: ['no-new-privileges:true'], group_add: [999]", ""),
    ("post_start: [{command: id, user: root}], pre_stop: [{command: id, environment: {a: b}}]", ""),
    ("sysctls: [net.core.somaxconn=1024], ulimits: {nofile: {soft: 1, hard: 2}, memlock: -1}", ""),
    ("logging: {driver: journald, options: {tag: shop}}, runtime: runc, cgroup_parent: mine.slice, ipc: private", ""),
    ("blkio_config: {weight_device: [{path: /dev/sda, weight: 10}]}, deploy: {resources: {limits: {pids: 9}}}", ""),
    ("networks: {pid: {aliases: [w]}}", "networks: {pid: {driver: bridge, ipam: {config: [{subnet: 10.9.0.0/24}]}}}"),
    ("volumes: ['./conf:/conf:ro,z', '/etc/localtime:/etc/localtime:ro', 'rows:/rows', /spool]", "volumes: {rows: }"),
    ("secrets: [key, token]", "secrets: {key: {file: ./key}, token: {environment: TOKEN}, unused: {external: true}}"),
    ("", "  backup: {image: backup, volumes_from: [web]}"),
    ("", "  proxy: {image: proxy, privileged: true}"),
]


@pytest.mark.parametrize(("web", "rest"), HARMLESS)
def test_an_ordinary_service_is_known_and_harmless(printed, web, rest):
    stack = printed(web, rest)
    assert (keys.unknown_keys(stack), keys.root_grant(stack, "web")) == ([], "")


GRANTING = [
    ("privileged: true", "", "`privileged`"),
    ("post_start: [{command: id}, {command: id, privileged: true}]", "", "`post_start.privileged`"),
    ("pre_stop: [{command: id, privileged: true}]", "", "`pre_stop.privileged`"),
    ("cap_add: [CHOWN, SYS_ADMIN]", "", "`cap_add`"),
    ("security_opt: ['no-new-privileges', 'seccomp:unconfined']", "", "`security_opt`"),
    ("pid: host", "", "`pid`"),
    ("network_mode: host", "", "`network_mode`"),
    ("runtime: nvidia", "", "`runtime`"),
    ("gpus: all", "", "`gpus`"),
    ("deploy: {resources: {reservations: {devices: [{capabilities: [gpu]}]}}}", "", "reservations.devices`"),
    ("devices: [/dev/sda]", "", "`devices`"),
    ("annotations: {run.oci.keep_original_groups: '1'}", "", "`annotations`"),
    ("logging: {driver: loki}", "", "`logging.driver`"),
    ("logging: {options: {path: /etc/cron.d/shop}}", "", "`logging.options`"),
    ("sysctls: {kernel.core_pattern: core}", "", "`sysctls`"),
    ("ulimits: {rtprio: 99}", "", "`ulimits`"),
    ("volumes: ['./in:/in:rshared']", "", "`volumes.bind.propagation`"),
    ("volumes: ['/run/docker.sock:/s:ro']", "", "the mount of /run/docker.sock"),
    ("volumes: ['/etc/localtime:/etc/localtime']", "", "the mount of /etc/localtime"),
    ("volumes_from: ['container:old']", "", "`volumes_from`"),
    ("volumes: ['./.env:/app/.env']", "", "/.env"),
    ("volumes: ['.:/app']", "", "the mount of "),
    ("volumes: ['./a:/a', './a/b:/b:ro']", "", "the mount of "),
    ("volumes: [{type: volume, source: rows, target: /r, volume: {subpath: a}}]", "volumes: {rows: }", "volume rows"),
    ("secrets: [key]", "secrets: {key: {file: /etc/shadow}}", "the secret in /etc/shadow"),
    ("configs: [all]", "configs: {all: {file: /etc}}", "the config in /etc"),
    ("", "  tool: {image: tool, volumes_from: ['web:ro'], privileged: true}", "`privileged` of tool"),
    ("", "  tool: {image: tool, pid: 'service:web', volumes: ['/run/docker.sock:/s']}", "docker.sock of tool"),
]


@pytest.mark.parametrize(("web", "rest", "grant"), GRANTING)
def test_what_gives_a_container_something_of_its_node_runs_but_is_not_harmless(printed, web, rest, grant):
    stack = printed(web, rest)
    assert keys.unknown_keys(stack) == []
    assert grant in keys.root_grant(stack, "web")


@pytest.mark.parametrize(
    ("web", "rest", "key"),
    [
        ("secrets: [key]", "secrets: {key: {external: true}}", "the secret key has `external`"),
        ("configs: [site]", "configs: {site: {file: ./a, template_driver: golang}}", "`template_driver`"),
        ("volumes: [{type: npipe, source: a, target: /a}]", "", "`volumes.type: npipe`"),
        ("credential_spec: {file: a.json}", "", "`credential_spec`"),
    ],
)
def test_what_cannot_move_to_another_node_is_refused(printed, web, rest, key):
    stack = printed(web, rest)
    assert [key in sentence for sentence in keys.unknown_keys(stack)] == [True]
    assert keys.root_grant(stack, "web")


# Debian's Compose is too old to print these.
@pytest.mark.parametrize(
    ("web", "key"),
    [
        ({"provider": {"type": "cloud", "options": {"size": ["1"]}}}, "`provider`"),
        ({"models": {"chat": None}}, "`models`"),
        ({"pre_start": [{"command": ["migrate"]}]}, "`pre_start`"),
        ({"future": 0}, "`future`"),
        ({"healthcheck": {"test": ["NONE"], "future": "1s"}}, "`healthcheck.future`"),
        ({"networks": {"default": {"future": True}}}, "`networks.default.future`"),
        ({"volumes": [bind("/srv/shop/a", "/a", bind={"future": True})]}, "`volumes.bind.future`"),
        ({"tmpfs": [{"future": "/a"}], "volumes": []}, "`tmpfs.future`"),
    ],
)
def test_a_newer_key_is_named_at_any_depth_but_only_for_the_modules_own_services(web, key):
    assert [key in sentence for sentence in keys.unknown_keys(shop(web=web))] == [True]
    assert keys.unknown_keys(shop("db", web=web)) == []


def test_an_unknown_key_outside_the_services_is_named():
    declared = {"jobs": {"a": {}}, "volumes": {"data": {"name": "shop_data", "future": True}}}
    stack = shop(declared=declared)
    assert [sentence.split("`")[1] for sentence in keys.unknown_keys(stack)] == ["jobs", "future"]
    assert (keys.root_grant(stack, "db"), keys.root_grant(stack, "web")) == ("`future`", "")


def test_the_engines_socket_is_not_harmless():
    assert keys.root_grant(shop(web={"use_api_socket": True}), "web") == "`use_api_socket`"


def test_a_folder_of_the_node_is_harmless_only_as_its_copy_in_the_mirror():
    declared = {"volumes": {"data": {"name": "shop_data", "driver_opts": {"o": "bind", "device": "/etc"}}}}
    web = {"volumes": [bind("/srv/files", "/files"), volume("data", "/data")]}
    grants = [
        keys.root_grant(shop(web=web, declared=declared, data_binds=["/srv/files"], is_mirrored=is_mirrored), "web")
        for is_mirrored in (True, False)
    ]
    assert grants == ["", "the mount of /srv/files and the volume data"]
