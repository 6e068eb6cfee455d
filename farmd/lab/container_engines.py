# SPDX-License-Identifier: Apache-2.0
"""Docker or Podman on a lab's servers, which have no kernel keyrings and may set no limits."""

from __future__ import annotations

import json

from farmd.lab.network_managers import ServerSetup

_RUNTIME = {"runtimeType": "io.containerd.runc.v2", "options": {"NoNewKeyring": True, "SystemdCgroup": True}}
_DOCKER_SETTINGS = {"default-runtime": "lab", "runtimes": {"lab": _RUNTIME}}
_PODMAN_SETTINGS = """\
[containers]
keyring = false
pids_limit = 0
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
[engine]
runtime = "runc"
"""
# A lab reaches no name server, and a container would wait for one.
_RESOLVER = {"etc/resolv.conf": "nameserver 127.0.0.1\n"}
SETUPS = {
    "": ServerSetup(),
    "docker": ServerSetup(
        ("docker.io", "docker-cli", "docker-compose", "iptables", "busybox-static"),
        files={"etc/docker/daemon.json": json.dumps(_DOCKER_SETTINGS), **_RESOLVER},
    ),
    "podman": ServerSetup(
        ("podman", "runc", "aardvark-dns", "catatonit", "docker-compose", "busybox-static"),
        files={"etc/containers/containers.conf": _PODMAN_SETTINGS, **_RESOLVER},
    ),
}
"""By engine. A lab reaches no registry, so busybox is there to make an image of."""
