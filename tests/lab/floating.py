# SPDX-License-Identifier: Apache-2.0
"""What the tests of floating VIPs share. All nodes see the same files, so scripts tell them apart by namespace."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.lab.farm import Farm
from tests.lab.reloads import file_of
from tests.unit.fake_farmd import clean_environment, farmctl_command

FLOATING = "10.77.0.150"
NODES = ["node1", "node2", "node3"]


def shell(farm: Farm, host: str, command: str) -> str:
    done = farm.lab.exec(host, ["sh", "-c", command], timeout=60)
    assert done.returncode == 0, f"{host}: {command}: {done.stdout}{done.stderr}"
    return done.stdout


def farmctl_on(farm: Farm, node: str, *arguments: str):
    where = ["--config", str(file_of(farm, node)), "--socket", str(farm.lab.api(node).path)]
    command = ["env", f"PYTHONPATH={clean_environment()['PYTHONPATH']}", *farmctl_command(*arguments, *where)]
    return farm.lab.exec(node, command, timeout=240)


def hook_script(farm: Farm) -> Path:
    """A script that notes its arguments for `calls`."""
    path = farm.lab.plan.directory / "hook"
    path.write_text(f'#!/bin/sh\necho "$*" >>{path.parent}/calls-$(ip netns identify)\n')
    path.chmod(0o755)
    return path


def calls(farm: Farm, node: str) -> list[str]:
    path = farm.lab.plan.directory / f"calls-{farm.lab.plan.host(node).namespace}"
    return path.read_text().splitlines() if path.exists() else []


def owner(farm: Farm, module: str, asked: str = "node3") -> str:
    """The node that has all clients of the module; "" if there is none."""
    having = [node for node, buckets in farm.buckets(asked, group=module).items() if buckets]
    return having[0] if len(having) == 1 else ""


def wait_owner(farm: Farm, module: str, node: str, seconds: float = 45) -> None:
    farm.wait(f"{node} has {module}", lambda: owner(farm, module) == node, seconds=seconds)


@contextmanager
def described_on_failure(farm: Farm) -> Iterator[None]:
    try:
        yield
    except BaseException:
        for host in farm.lab.plan.serving:
            print(f"== {host.name}", calls(farm, host.name))
            with suppress(FarmError):
                print(json.dumps([farm.status(host.name)["problems"], farm.lab.api(host.name).modules().data]))
            print(*(farm.lab.plan.home(host) / "farmd.log").read_text().splitlines()[-60:], sep="\n")
        raise
