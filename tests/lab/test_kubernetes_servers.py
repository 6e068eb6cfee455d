# SPDX-License-Identifier: Apache-2.0
"""The template `kubernetes-api` before three real API servers from conda-forge. They share one etcd, on the gateway."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from farmd.lab import netns
from farmd.lab.plan import GATEWAY
from tests.lab.floating import FLOATING, NODES, described_on_failure, farmctl_on, shell
from tests.lab.traffic import curl
from tests.servers.database import etcd_runs

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(1500)]

PREFIX = Path(__file__).parents[2] / ".build" / "kubernetes"
TOKEN = "the-labs-admin"


@pytest.fixture(scope="module")
def api_server():
    program = PREFIX / "bin" / "kube-apiserver"
    if not program.exists():
        if not shutil.which("micromamba"):
            pytest.fail(
                "no API server can be had: install micromamba, which fetches kubernetes-server from conda-forge"
            )
        create = ["micromamba", "create", "--yes", "--prefix", PREFIX, "--channel", "conda-forge", "kubernetes-server"]
        done = subprocess.run(create, capture_output=True, text=True, check=False)
        if done.returncode:
            pytest.fail(f"no API server can be had from conda-forge: {done.stderr.strip()[-300:]}")
    return program


def test_the_api_at_the_vip_survives_the_end_of_a_server_and_a_pulled_cable(make_farm, api_server, tmp_path):
    farm = make_farm(clients=1, console=True)
    lab, folder = farm.lab, farm.lab.plan.directory
    certificate = f"-subj /CN=api -addext subjectAltName=IP:{FLOATING} -out {folder}/api.crt"
    shell(farm, "client1", f"openssl req -x509 -newkey rsa:2048 -nodes -keyout {folder}/api.key {certificate}")
    (folder / "tokens.csv").write_text(f"{TOKEN},admin,admin,system:masters\n")
    options = [
        f"--etcd-servers=http://{GATEWAY}:2379",
        *(f"--{name}-file={folder}/api.key" for name in ("tls-private-key", "service-account-signing-key")),
        *(f"--{name}-file={folder}/api.crt" for name in ("tls-cert", "service-account-key")),
        f"--token-auth-file={folder}/tokens.csv",
        *(
            "--service-account-issuer=https://api",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/16",
        ),
    ]
    servers = {}

    def start(node):
        host = lab.plan.host(node)
        command = netns.enter(
            host.namespace, [str(api_server), *options, f"--advertise-address={host.addresses[0].ip}"]
        )
        with (folder / f"api-{node}.log").open("a") as log:
            servers[node] = subprocess.Popen(command, stdout=log, stderr=log)

    def ask(host, path, *words):
        trust = ("--cacert", f"{folder}/api.crt", "-H", f"Authorization: Bearer {TOKEN}", "-m", "5")
        return curl(farm, host, f"https://{FLOATING}:6443/api/v1/namespaces/default/{path}", *trust, *words)[1]

    def owner(nodes):
        return next((node for node in nodes if lab.api(node).module("kubernetes-api").data["serving"]), None)

    def all_read(nodes):
        return all('"farmd"' in ask(host, "configmaps/kept") for host in ("client1", *nodes))

    with described_on_failure(farm), etcd_runs(lab, tmp_path / "etcd"):
        try:
            added = farmctl_on(farm, "node1", "module", "add", "kubernetes-api", "--vip", FLOATING, "--yes")
            assert added.returncode == 0, added.stderr
            for node in NODES:
                start(node)
            kept = json.dumps({"metadata": {"name": "kept"}, "data": {"by": "farmd"}})
            write = ("-H", "Content-Type: application/json", "-d", kept)
            farm.wait("the API takes a write", lambda: '"kept"' in ask("client1", "configmaps", *write), seconds=400)
            farm.wait("every node reads it at the VIP", lambda: all_read(NODES), seconds=120)

            first = owner(NODES)
            servers[first].kill()
            servers[first].wait()
            farm.wait(
                "another server answers", lambda: owner(NODES) not in (first, None) and all_read(NODES), seconds=120
            )
            start(first)

            second = owner(NODES)
            others = [node for node in NODES if node != second]
            lab.link_down(second)
            farm.wait("a third one answers", lambda: owner(others) and all_read(others), seconds=120)
        finally:
            for server in servers.values():
                server.kill()
                server.wait()
