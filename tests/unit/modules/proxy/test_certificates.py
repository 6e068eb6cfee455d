# SPDX-License-Identifier: Apache-2.0
"""Which certificate the visitors of a real HAProxy get, and what farmd says about those that expire."""

import asyncio
import os
import subprocess
import sys
import tempfile
import time

import pytest

from farmd.config.module.values import CertificateSource
from farmd.host.cgroups import ControlGroup
from farmd.modules.proxy import files
from farmd.modules.proxy.certificates import expiry_findings, read_certificate
from tests.unit.modules.proxy.certbots import issue as issue
from tests.unit.modules.proxy.rig import PORT, TLS_PORT, VIP, proxy_rig, served, wait_served
from tests.unit.waiting import until

BOTH_PORTS = (PORT, TLS_PORT)


async def test_a_valid_certificate_is_served_before_one_that_haproxy_would_prefer(issue):
    issue("a", -30, "example.com", "gone.example.com")
    issue("b", -30, "www.example.com")
    issue("c", 100, "example.com")  # Not valid yet.
    valid = issue("d", 60, "example.com", "*.example.com", is_rsa=True)
    async with proxy_rig() as rig, rig.farmd(ports=BOTH_PORTS):
        assert [await served(name) for name in ("example.com", "www.example.com", "other.test")] == [valid] * 3
        assert rig.proxies._proxies["proxy"].findings() == []


async def test_a_certificate_that_expires_while_it_is_served_makes_way(issue):
    issue("example.com", 4 / 86400, "example.com")
    successor = issue("example.com-0001", 60, "example.com")
    async with proxy_rig() as rig, rig.farmd(ports=BOTH_PORTS):
        await wait_served(successor)


async def test_the_only_certificate_is_served_though_it_has_expired_and_that_is_an_error(issue):
    expired = issue("example.com", -1, "example.com")
    async with proxy_rig() as rig, rig.farmd(ports=BOTH_PORTS):
        assert await served() == expired
        (finding,) = (await rig.proxies.step()).findings
        assert (finding.kind.code, finding.kind.severity) == ("proxy-certificate-expires", "error")
        assert finding.text.endswith("live/example.com/fullchain.pem, has expired")
        await wait_served(issue("example.com", 90, "example.com"))
        await until(lambda: not rig.proxies._proxies["proxy"].findings())


@pytest.mark.parametrize(
    ("certificates", "are_named", "expected"),
    [
        ([(29, 90, "a.test")], False, []),
        ([(14, 90, "a.test")], False, [("warning", "a.test", 14, 0)]),
        ([(29, 365, "a.test"), (5, 90, "b.test")], False, [("warning", "b.test", 5, 1)]),
        ([(2, 6, "a.test")], False, []),
        ([(5, 90, "a.test"), (80, 90, "*.test")], False, []),
        ([(5, 90, "a.test"), (100, 90, "a.test")], False, [("warning", "a.test", 5, 0)]),
        ([(-5, 90, "a.test gone.test"), (80, 90, "a.test")], False, [("warning", "gone.test", 0, 0)]),
        ([(-5, 90, "b.test"), (5, 90, "a.test")], True, [("error", "b.test", 0, 0), ("warning", "a.test", 5, 0)]),
    ],
)
def test_a_certificate_is_reported_once_its_renewal_is_overdue(issue, certificates, are_named, expected):
    for number, (days, lifetime_days, names) in enumerate(certificates):
        issue(str(number), days, *names.split(), lifetime_days=lifetime_days)
    read = [read_certificate(CertificateSource(str(folder))) for folder in files.certbot_certificates()]
    findings = expiry_findings("proxy", read, time.time(), are_named=are_named)
    assert [(f.kind.severity, f.values["site"], f.values["days"], f.values["more"]) for f in findings] == expected


@pytest.mark.parametrize("count", [70, pytest.param(1000, marks=[pytest.mark.long, pytest.mark.timeout(300)])])
async def test_many_certificates_are_served_and_a_new_view_does_not_wait_for_their_check(issue, monkeypatch, count):
    serials = [issue(f"site{number}", 60, f"site{number}.test") for number in range(count)]
    async with proxy_rig() as rig, rig.farmd(ports=BOTH_PORTS):
        for number in (0, 30, count - 1):
            assert await served(f"site{number}.test") == serials[number]
        monkeypatch.setattr(files, "HAPROXY", "/nowhere/haproxy")
        await rig.give((0, 100, 0))
        assert ((await rig.ask()).node, rig.proxies._proxies["proxy"].outdated) == ("node2", "")


async def test_a_key_may_lie_anywhere(issue, tmp_path):
    serial = issue("example.com", 60, "example.com")
    chain = (tmp_path / "live/example.com/fullchain.pem").rename(tmp_path / "shop.crt")
    key = (tmp_path / "live/example.com/privkey.pem").rename(tmp_path / "the key #1")
    setting = f'certificates = [{{ certificate = "{chain}", key = "{key}" }}]'
    async with proxy_rig() as rig, rig.farmd(setting, BOTH_PORTS):
        assert await served() == serial
        key.unlink()
        await until(lambda: str(key) in rig.proxies._proxies["proxy"].outdated)


@pytest.mark.parametrize("fault", ["check", "reload"])
async def test_a_renewal_that_could_not_be_loaded_is_tried_again(issue, monkeypatch, fault):
    monkeypatch.setattr("farmd.daemon.network.proxying.proxies._RETRY_PAUSES_S", (0.5,))
    old = issue("example.com", 20, "example.com")
    async with proxy_rig() as rig, rig.farmd(ports=BOTH_PORTS):
        proxy = rig.proxies._proxies["proxy"]
        with monkeypatch.context() as broken:
            if fault == "check":
                broken.setattr(tempfile, "tempdir", "/nowhere")
            else:
                broken.setattr(rig.haproxy, "send_signal", lambda _: None)
            new = issue("example.com", 90, "example.com")
            await until(lambda: proxy.outdated)
            assert await served() == old
        await wait_served(new)
        await until(lambda: not proxy.outdated)


@pytest.mark.root
async def test_a_reload_waits_until_a_new_port_is_free(issue):
    serial = issue("example.com", 60, "example.com")
    group = ControlGroup(f"test-proxy-{os.getpid()}")
    group.make()
    program = f"import socket; held = socket.create_server(('{VIP}', {TLS_PORT})); print(flush=True); input()"
    command = group.command([sys.executable, "-c", program])
    holder = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        await holder.stdout.readline()
        async with proxy_rig() as rig:
            async with rig.farmd():
                pass
            async with rig.farmd(ports=BOTH_PORTS):
                await until(lambda: f"port {TLS_PORT}" in rig.proxies._proxies["proxy"].outdated)
                assert ((await rig.ask()).status, rig.reloads) == (200, 0)
                await holder.communicate(b"\n")
                await until(lambda: not rig.proxies._proxies["proxy"].outdated)
                assert await served() == serial
    finally:
        await group.kill()
        await holder.wait()
        group.path.rmdir()
