# SPDX-License-Identifier: Apache-2.0
"""The keys of a Compose file that farmd knows, and those under which an image cannot become root on its node. Pure.

A key is written as its path in what `compose config` prints, without the name of its service, network, volume, secret
or config. The tables list the keys below each path, and `*` is any name. A key that no table has is refused, so one
that Compose gains is judged here before a cluster runs it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import PurePath
from typing import Any

from farmd.base.phrases import listed
from farmd.modules.compose.stack import ServiceMount, Stack


class KeyKind(StrEnum):
    """How farmd treats a key of a Compose file."""

    HARMLESS = "harmless"
    """farmd handles it or passes it on, and a token may change the image of a service that has it."""
    GRANTING = "granting"
    """farmd handles it or passes it on, but it can give a container something of its node."""
    REFUSED = "refused"
    UNKNOWN = "unknown"


_HOOK = "command environment user working_dir"
_FILE_USE = "gid mode source target uid"
_FILE = "content environment file labels name"
_HARMLESS = {
    # Compose has merged `include`, and a model does nothing until a service names it.
    "": "configs include models name networks secrets services version volumes",
    "services": """
        attach blkio_config build cap_drop cgroup_parent command configs container_name cpu_count cpu_percent cpu_period
        cpu_quota cpu_shares cpus cpuset depends_on deploy develop dns dns_opt dns_search domainname entrypoint env_file
        environment expose extends extra_hosts group_add healthcheck hostname image init isolation label_file labels
        links logging mac_address mem_limit mem_reservation mem_swappiness memswap_limit networks oom_kill_disable
        oom_score_adj pids_limit platform ports post_start pre_stop profiles pull_policy pull_refresh_after read_only
        restart scale secrets shm_size stdin_open stop_grace_period stop_signal storage_opt tmpfs tty user volumes
        working_dir
    """,
    "services.configs": _FILE_USE,
    "services.depends_on": "*",
    "services.depends_on.*": "condition required restart",
    "services.deploy": """
        endpoint_mode labels mode placement replicas resources restart_policy rollback_config update_config
    """,
    "services.deploy.resources": "limits reservations",
    "services.deploy.resources.limits": "cpus memory pids",
    "services.deploy.resources.reservations": "cpus memory",
    "services.deploy.restart_policy": "condition delay max_attempts window",
    "services.healthcheck": "disable interval retries start_interval start_period test timeout",
    "services.networks": "*",
    "services.networks.*": """
        aliases driver_opts gw_priority interface_name ipv4_address ipv6_address link_local_ips mac_address priority
    """,
    "services.ports": "app_protocol host_ip mode name protocol published target",
    "services.post_start": _HOOK,
    "services.pre_stop": _HOOK,
    "services.secrets": _FILE_USE,
    # The sources of mounts, secrets and configs are judged by `_granting_sources`.
    "services.volumes": "bind consistency read_only source target tmpfs type volume",
    "services.volumes.bind": "create_host_path recursive selinux",
    "services.volumes.tmpfs": "mode size",
    "services.volumes.volume": "labels nocopy subpath",
    "networks": "attachable driver_opts enable_ipv4 enable_ipv6 internal ipam labels name",
    "networks.ipam": "config driver options",
    "networks.ipam.config": "aux_addresses gateway ip_range subnet",
    "volumes": "driver_opts labels name",
    "secrets": _FILE,
    "configs": _FILE,
}
_GRANTING = {
    "services": """
        annotations cap_add cgroup cpu_rt_period cpu_rt_runtime device_cgroup_rules devices external_links gpus ipc
        network_mode pid privileged runtime security_opt sysctls ulimits use_api_socket userns_mode uts volumes_from
    """,
    "services.deploy.resources.reservations": "devices generic_resources",
    "services.devices": "permissions source target",
    "services.logging": "driver options",
    "services.post_start": "privileged",
    "services.pre_stop": "privileged",
    "services.volumes.bind": "propagation",
    "networks": "driver external",
    "volumes": "driver external",
}
_NOT_LOOKED_INTO = re.compile(
    r"""
    # Tables of the user's own names
    .*\.(annotations|aux_addresses|driver_opts|environment|extra_hosts|labels|options|storage_opt|sysctls|ulimits)
    # What has done its work before a release is made, or is only for Swarm
    | include | models | services\.(build|develop|env_file|extends)
    | services\.deploy\.(placement|rollback_config|update_config)
    # Limits, and requests for hardware
    | services\.(blkio_config|gpus) | services\.deploy\.resources\.reservations\.(devices|generic_resources)
    # Its older form has a name below it
    | .*\.external
    """,
    re.VERBOSE,
)
_HARMLESS_VALUES = {
    # Those that Docker and Podman both give anyway, for a service that has dropped all.
    "services.cap_add": (
        r"(?i)(CAP_)?(CHOWN|DAC_OVERRIDE|FOWNER|FSETID|KILL|NET_BIND_SERVICE|SETFCAP|SETGID|SETPCAP|SETUID|SYS_CHROOT)"
    ),
    "services.cgroup": r"private",
    "services.ipc": r"none|private|shareable",
    # No plugin, and not Podman's `path`, which writes a container's output into any file.
    "services.logging.driver": r"awslogs|fluentd|gcplogs|gelf|journald|json-file|k8s-file|local|none|splunk|syslog",
    "services.logging.options": (
        r"compress|env.*|labels.*|mode|tag|(awslogs|cache|fluentd|gcp|gelf|max|splunk|syslog)-.*"
    ),
    "services.network_mode": r"bridge|none",
    "services.runtime": r"crun|runc|runsc",
    "services.security_opt": r"no-new-privileges([:=]true)?",
    # Those of the container's own namespaces.
    "services.sysctls": r"net\..*|kernel\.(msg|sem|shm).*|fs\.mqueue\..*",
    # Not `rtprio`: with it a container could keep farmd's engine from the processor.
    "services.ulimits": r"as|core|cpu|data|fsize|locks|memlock|msgqueue|nofile|nproc|rss|sigpending|stack",
    "services.volumes.bind.propagation": r"r?private|r?slave",
    "networks.driver": r"bridge",
    "volumes.driver": r"local",
}
"""The values with which a granting key is harmless. Of a table, the names count."""

_NO_STORE = "which only Swarm can provide: put it into a file in the project's folder, and name that with `file`"
_REFUSED = {
    "services.credential_spec": "which is only for Windows: leave it out",
    "services.models": "whose models the other nodes would lack: run the model's server as a service with an image",
    "services.pre_start": (
        "whose containers farmd could not stop with the stack: make each step a service, "
        "and depend on it with `condition: service_completed_successfully`"
    ),
    "services.provider": "so it runs outside the engine, where farmd cannot move it: set it up apart from this file",
    "services.volumes.image": "whose image the other nodes would lack: copy its files into the service's own image",
    **{
        f"{section}.{key}": _NO_STORE
        for section in ("secrets", "configs")
        for key in ("driver", "driver_opts", "external", "template_driver")
    },
}
_UNKNOWN = "which this farmd does not know: leave it out, or upgrade farmd"
_MOUNT_TYPES = ("bind", "tmpfs", "volume")
_OTHER_MOUNT = "whose files farmd cannot give to the other nodes: use a volume, a bind mount or a tmpfs"
_HARMLESS_FILES = ("/etc/localtime", "/etc/timezone")


@dataclass(frozen=True, slots=True)
class _Setting:
    """A key with its value. `path` is as in the tables, and `written` as the file has it below its service or such."""

    path: str
    written: str
    kind: KeyKind
    value: Any

    @property
    def words(self) -> list[str]:
        """The single value, the items of a list, or the names in a table."""
        return list(map(str, self.value if isinstance(self.value, list | dict) else [self.value]))


def unknown_keys(stack: Stack) -> list[str]:
    """Return a sentence with the way out for each key or mount type of `stack` that farmd refuses or does not know."""
    top_keys = [key for key in stack.config if not key.startswith("x-")]
    sentences = [f"the file has `{key}`, {_UNKNOWN}" for key in top_keys if _kind("", key) is KeyKind.UNKNOWN]
    for service in stack.services:
        for owner, setting in _settings_of(stack, service):
            if setting.kind in (KeyKind.REFUSED, KeyKind.UNKNOWN):
                sentences.append(f"{owner} has `{setting.written}`, {_REFUSED.get(setting.path, _UNKNOWN)}")
            elif setting.path == "services.volumes.type" and setting.value not in _MOUNT_TYPES:
                sentences.append(f"{owner} has `{setting.written}: {setting.value}`, {_OTHER_MOUNT}")
    return list(dict.fromkeys(sentences))


def root_grant(stack: Stack, service: str) -> str:
    """Return the settings by which an image of `service` could become root on its node; "" if all are harmless."""
    grants = _grants(stack, service)
    for other, settings in stack.services.items():
        # The image could enter the other's processes, or lay a volume of its own over the other's programs.
        lenders = [entry.removeprefix("service:").partition(":")[0] for entry in settings.get("volumes_from", ())]
        is_joined = service in lenders or settings.get("pid") == f"service:{service}"
        if is_joined and (theirs := [grant for grant in _grants(stack, other) if grant not in _joins(settings)]):
            grants.append(f"{listed(theirs)} of {other}")
    return listed(grants) if grants else ""


def key_kind(path: str) -> KeyKind:
    """Return what farmd does about the key at `path`, such as `services.healthcheck.test`, whatever its value."""
    above = ""
    for key in path.split("."):
        kind = _kind(above, key)
        above = _path(above, key)
        if not _is_looked_into(above, kind):
            break
    return kind


def _joins(settings: Mapping[str, Any]) -> list[str]:
    """Return the grants by which a service with these `settings` only shares something with others of its file."""
    keys = [key for key in ("ipc", "network_mode", "pid") if settings.get(key, "").startswith("service:")]
    return [f"`{key}`" for key in (*keys, "volumes_from")]


def _grants(stack: Stack, service: str) -> list[str]:
    keys = [f"`{setting.written}`" for _, setting in _settings_of(stack, service) if not _is_harmless(setting)]
    return list(dict.fromkeys([*keys, *_granting_sources(stack, service)]))


def _is_harmless(setting: _Setting) -> bool:
    if pattern := _HARMLESS_VALUES.get(setting.path):
        return all(re.fullmatch(pattern, word) for word in setting.words)
    return setting.kind is KeyKind.HARMLESS


def _granting_sources(stack: Stack, service: str) -> Iterator[str]:
    """Yield the titles of the mounts, secrets and configs that give `service` files of its node."""
    for mount in stack.mounts(service):
        source = mount.get("source", "")
        if not _is_harmless_mount(stack, mount):
            yield f"the volume {source}" if mount["type"] == "volume" else f"the mount of {source}"
    for section in ("secrets", "configs"):
        for use in stack.services[service].get(section, ()):
            file = stack.config[section][use["source"]].get("file")
            if file and stack.in_folder(file) is None:
                yield f"the {section[:-1]} in {file}"


def _is_harmless_mount(stack: Stack, mount: ServiceMount) -> bool:
    source = mount.get("source", "")
    if mount["type"] == "bind":
        return _is_harmless_bind(stack, source, is_written=not mount.get("read_only"))
    if mount["type"] != "volume" or not source:
        return mount["type"] in ("volume", "tmpfs")
    if stack.is_remote_volume(source):
        return True
    if stack.is_mirrored:  # The volume is a folder in the mirror. A part of it could be a link to anywhere.
        return not mount.get("volume", {}).get("subpath")
    return not stack.config["volumes"][source].get("driver_opts", {}).get("device")


def _is_harmless_bind(stack: Stack, source: str, *, is_written: bool) -> bool:
    if stack.in_folder(source) is None and not (stack.is_mirrored and source in stack.data_binds):
        return source in _HARMLESS_FILES and not is_written
    if not is_written:
        return True
    # The container could change a file from which a removal starts the plain Compose.
    if any(PurePath(stack.folder, name).is_relative_to(source) for name in (".env", *stack.read_files)):
        return False
    # It could put a link in the place of an inner mount.
    bound = {mount["source"] for name in stack.images for mount in stack.mounts(name) if mount["type"] == "bind"}
    return not any(PurePath(source) in PurePath(path).parents for path in (*bound, *stack.given_paths()))


def _settings_of(stack: Stack, service: str) -> Iterator[tuple[str, _Setting]]:
    own = stack.services[service]
    used = {
        "networks": own.get("networks", ()),
        "volumes": [mount.get("source") for mount in own.get("volumes", ()) if mount["type"] == "volume"],
        "secrets": [use["source"] for use in own.get("secrets", ())],
        "configs": [use["source"] for use in own.get("configs", ())],
    }
    yield from ((service, setting) for setting in _settings(own, "services"))
    for section, names in used.items():
        for name in filter(None, names):
            declared = stack.config.get(section, {}).get(name)
            yield from ((f"the {section[:-1]} {name}", setting) for setting in _settings(declared, section))


def _settings(value: object, above: str, written_above: str = "") -> Iterator[_Setting]:
    """Yield the keys in `value`, which is at the path `above`, at every depth. Those that are off are left out."""
    for table in value if isinstance(value, list) else [value]:
        for key, inner in table.items() if isinstance(table, dict) else ():
            path = _path(above, key)
            is_extension = key.startswith("x-") and not path.endswith("*")
            if is_extension or inner is None or inner is False or inner in ("", [], {}):
                continue
            setting = _Setting(path, f"{written_above}.{key}".lstrip("."), _kind(above, key), inner)
            yield setting
            if _is_looked_into(path, setting.kind):
                yield from _settings(inner, path, setting.written)


def _path(above: str, key: str) -> str:
    return f"{above}.{'*' if _HARMLESS.get(above) == '*' else key}".lstrip(".")


def _kind(above: str, key: str) -> KeyKind:
    if _path(above, key) in _REFUSED:
        return KeyKind.REFUSED
    if key in _GRANTING.get(above, "").split():
        return KeyKind.GRANTING
    harmless = _HARMLESS.get(above, "").split()
    return KeyKind.HARMLESS if key in harmless or harmless == ["*"] else KeyKind.UNKNOWN


def _is_looked_into(path: str, kind: KeyKind) -> bool:
    return kind in (KeyKind.HARMLESS, KeyKind.GRANTING) and not _NOT_LOOKED_INTO.fullmatch(path)
