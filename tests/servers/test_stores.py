# SPDX-License-Identifier: Apache-2.0
"""The registers of two servers in a real etcd, as Debian has it."""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from farmd.base.errors import PeerError
from farmd.registers.etcd import EtcdStore
from farmd.registers.opening import open_store
from farmd.registers.store import StoredValue, honours_conditions

StartEtcd = Callable[..., str]
ROOT = {"id": "root", "secret": "p"}


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        return sock.getsockname()[1]


@pytest.fixture
def start_etcd(tmp_path: Path) -> Iterator[StartEtcd]:
    """Starts etcd with these options, and returns its place. With `credentials` it speaks TLS."""

    def start(*options: str, credentials: dict[str, str] | None = None) -> str:
        secure, host = "s" * bool(credentials), f"127.0.0.1:{free_port()}"
        command = ["etcd", "--data-dir", str(tmp_path / "data"), "--log-level", "error", "--bcrypt-cost", "4"]
        command += [f"--{what}-client-urls=http{secure}://{host}" for what in ("listen", "advertise")]
        command += [f"--listen-peer-urls=http://127.0.0.1:{free_port()}", *options]
        stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        place, deadline_s = f"etcd{secure}://{host}", time.monotonic() + 60
        while True:
            try:
                open_store(place, credentials or {}).read("first")
                return place
            except PeerError:
                if time.monotonic() > deadline_s:
                    raise
                time.sleep(0.2)

    with ExitStack() as stack:
        yield start


def demand_login(admin: EtcdStore) -> None:
    admin._ask("/v3/auth/user/add", {"name": "root", "password": "p"})
    admin._ask("/v3/auth/role/add", {"name": "root"})
    admin._ask("/v3/auth/user/grant", {"user": "root", "role": "root"})
    admin._ask("/v3/auth/enable", {})


def certified(folder: Path, name: str, subject: str, *options: str) -> dict[str, str]:
    files = {"certificate": f"{folder}/{name}.pem", "key": f"{folder}/{name}.key"}
    command = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    command += ["-subj", subject, "-out", files["certificate"], "-keyout", files["key"], *options]
    subprocess.run(command, check=True, capture_output=True)
    return files | {"ca": f"{folder}/ca.pem"}


def test_of_many_at_once_one_gets_the_register(start_etcd: StartEtcd) -> None:
    etcd, held = open_store(start_etcd(), {}), StoredValue()
    for turn in range(20):
        with ThreadPoolExecutor(6) as crowd:
            texts = [f"{turn} by {number}".encode() for number in range(6)]
            done = [one for one in crowd.map(partial(etcd.swap, "one", held), texts) if one]
        assert len(done) == 1
        held = etcd.read("one")
        assert held == done[0]


def test_the_end_of_a_token_fails_no_request(start_etcd: StartEtcd) -> None:
    place = start_etcd()
    demand_login(EtcdStore(place, {}))
    store = EtcdStore(place, ROOT)
    held = store.read("one")

    for request in (lambda: store.swap("one", held, b"1"), lambda: store.read("one")):
        token = store._token
        # A new password ends the user's tokens, as their time does.
        EtcdStore(place, ROOT)._ask("/v3/auth/user/changepw", {"name": "root", "password": "p"})
        assert request().data == b"1"
        assert store._token != token
    with pytest.raises(PeerError, match="invalid user ID or password"):
        EtcdStore(place, ROOT | {"secret": "wrong"}).read("one")


def test_an_etcd_that_demands_a_client_certificate_gets_one(start_etcd: StartEtcd, tmp_path: Path) -> None:
    ca = certified(tmp_path, "ca", "/CN=ca", "-addext", "keyUsage=critical,keyCertSign")
    signed = ("-CA", ca["certificate"], "-CAkey", ca["key"], "-addext", "basicConstraints=CA:FALSE")
    server = certified(tmp_path, "server", "/CN=etcd", *signed, "-addext", "subjectAltName=IP:127.0.0.1")
    named, client = certified(tmp_path, "named", "/CN=farmd", *signed), certified(tmp_path, "c", "/O=farmd", *signed)
    options = (f"--cert-file={server['certificate']}", f"--key-file={server['key']}", f"--trusted-ca-file={ca['ca']}")
    place = start_etcd("--client-cert-auth", *options, credentials=client)

    assert honours_conditions(open_store(place, named), "trial")
    with pytest.raises(PeerError):
        open_store(place, {"ca": ca["ca"]}).read("one")
    with pytest.raises(PeerError, match="certificate verify failed"):
        open_store(place, client | {"ca": named["certificate"]}).read("one")
    with pytest.raises(PeerError, match=r"gone\.pem.* cannot be loaded"):
        open_store(place, client | {"certificate": f"{tmp_path}/gone.pem"}).read("one")

    demand_login(EtcdStore(place, client))
    assert honours_conditions(open_store(place, client | ROOT), "trial")
    with pytest.raises(PeerError, match="CommonName"):
        open_store(place, named | ROOT).read("one")
