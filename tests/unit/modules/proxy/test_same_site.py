# SPDX-License-Identifier: Apache-2.0
"""A real HAProxy changes nothing else about a site: its redirects lead on, and its checks see what visitors see."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace

import pytest

from farmd.config.module.proxying import behind_proxies
from farmd.config.module.values import CheckKind, ModuleCheck
from farmd.lab.pool import new_certificate, read_head
from farmd.modules.checks.kinds import poll_once
from farmd.modules.checks.probe import CheckContext, CheckFailed
from tests.unit.modules.proxy.rig import APPLICATION_PORT, NETWORK, PORT, TLS_PORT, VIP, proxy_config, proxy_rig

OWN_ADDRESS = f"{NETWORK}.1"
INNER = f"shop:{APPLICATION_PORT}"


@asynccontextmanager
async def site_answering(answer_for):
    """Run a proxy with HTTP and HTTPS before a node whose answer's head is `answer_for(path, headers)`."""

    async def serve(reader, writer):
        with closing(writer), suppress(OSError, EOFError):  # HAProxy's own check only connects.
            line, headers = await read_head(reader)
            answer = answer_for(line.split()[1], headers)
            writer.write(f"HTTP/1.1 {answer}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n".encode())

    async with proxy_rig() as rig:
        rig.listeners["node1"].close()
        rig.listeners["node1"] = await asyncio.start_server(serve, OWN_ADDRESS, APPLICATION_PORT)
        (rig.folder / "shop.pem").write_text(new_certificate(VIP))
        settings = f'certificates = ["{rig.folder}/shop.pem"]'
        rig.config = proxy_config(rig.folder, settings, (PORT, TLS_PORT))
        async with rig.farmd(settings, (PORT, TLS_PORT)):
            yield rig


async def run_check(config, url):
    """Poll a check of the application, as it is in force behind the proxy."""
    proxy, shop = config.modules
    shop = replace(shop, checks=(ModuleCheck(CheckKind.HTTP, "page", url, host="shop", timeout_s=30),))
    return await poll_once(behind_proxies([proxy, shop])[1].checks[0], CheckContext(reached=config.local_address_for))


async def test_a_redirect_within_the_site_names_the_public_url_and_others_stay():
    cases = [
        (TLS_PORT, f"http://{INNER}/docs/?a=1,2#b", "https://shop/docs/?a=1,2#b"),
        (TLS_PORT, f"http://SHOP:{APPLICATION_PORT}", "https://shop/"),
        (TLS_PORT, f"http://{INNER}/", "https://shop/"),
        (TLS_PORT, f"http://{INNER}//a//b/", "https://shop//a//b/"),
        (TLS_PORT, f"/a/{INNER}/", None),
        (TLS_PORT, "http://shop/docs/", "https://shop/docs/"),
        (PORT, f"http://{INNER}/docs/", "http://shop/docs/"),
        (PORT, f"https://{INNER}/docs", "https://shop/docs"),
        (PORT, "https://shop/docs", "https://shop/docs"),
        (PORT, "http://shop/docs/", "http://shop/docs/"),
        (TLS_PORT, "http://shop/docs", "http://shop/docs"),
        (TLS_PORT, "/docs/", "/docs/"),
        (TLS_PORT, "http://shop.example/", "http://shop.example/"),
        (TLS_PORT, "http://shop:81/", "http://shop:81/"),
        (TLS_PORT, f"http://login:{APPLICATION_PORT}/?to=http://{INNER}/", None),
    ]
    async with site_answering(lambda _, headers: f"301 Moved\r\nLocation: {headers['lead-to']}") as rig:
        for port, location, public in cases:
            reply = await rig.ask("GET", "/docs", f"Lead-To: {location}", port=port)
            assert reply.headers["location"] == (public or location)
        for host, name in (("[fd00::1]", "[fd00::1]"), ("[fd00::1]:81", "[fd00::1]"), ("shop:81", "shop")):
            reply = await rig.ask("GET", "/docs", f"Lead-To: http://{name}:{APPLICATION_PORT}/docs/", host=host)
            assert reply.headers["location"] == f"http://{host}/docs/"


@pytest.mark.parametrize(
    "url", [f"http://{VIP}:{APPLICATION_PORT}/", f"https://{VIP}:{TLS_PORT}/"], ids=["http", "https"]
)
async def test_a_check_arrives_with_the_headers_of_a_visitors_request(url):
    requests = []
    async with site_answering(lambda _, headers: requests.append(headers) or "200 OK") as rig:
        await rig.ask("GET", "/", "X-Real-IP: 192.0.2.1", source=OWN_ADDRESS, port=TLS_PORT)
        await run_check(rig.config, url)
    visitor, check = requests
    assert check.pop("host") == f"{visitor.pop('host')}:{TLS_PORT}"
    # On loopback the kernel gives a check the source 127.0.0.1.
    assert (visitor.pop("x-real-ip"), visitor.pop("x-forwarded-for")) == (OWN_ADDRESS, OWN_ADDRESS)
    assert (check.pop("x-real-ip"), check.pop("x-forwarded-for")) == ("127.0.0.1", "127.0.0.1")
    visitor.pop("connection", None)
    assert visitor.items() <= check.items()


async def test_a_check_finds_the_broken_page_behind_a_redirect_to_https_and_one_to_the_inner_port():
    def answer_for(path, headers):
        if headers.get("x-forwarded-proto") != "https":
            return f"301 Moved\r\nLocation: https://shop{path}"
        return f"301 Moved\r\nLocation: http://{INNER}/docs/" if path == "/docs" else "500 Broken"

    async with site_answering(answer_for) as rig:
        with pytest.raises(CheckFailed, match="/docs/ answered 500"):
            await run_check(rig.config, f"http://{VIP}:{APPLICATION_PORT}/docs")
