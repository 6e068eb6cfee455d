# SPDX-License-Identifier: Apache-2.0
"""Which files a host name's own certificate may come in, and what the visitors of a real HAProxy then get."""

import asyncio
import subprocess
import time
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, NoEncryption, PrivateFormat

from farmd.base.findings.catalogue import own_certificates as catalogue
from farmd.base.findings.catalogue.proxy import ACME_ACCOUNT_MISSING
from farmd.daemon.network.proxying.host_certificates import HostCertificates
from farmd.model.module_options import ReadyOptions
from farmd.modules.proxy.own_certificates import check_certificate, parse_host, write_own_certificates
from farmd.modules.proxy.plan import plan
from tests.raising import raises_kind
from tests.support.host_certificates import buy
from tests.unit.modules.proxy.certbots import issue as issue
from tests.unit.modules.proxy.rig import PORT, TLS_PORT, proxy_config, proxy_rig, served, wait_served
from tests.unit.waiting import in_background, until

BOTH_PORTS = (PORT, TLS_PORT)
BLOG, WIKI = "blog.example.com", "wiki.example.com"
SITES = {"blog": f'[site]\nhosts = ["{BLOG}"]\nport = 18010', "wiki": f'[site]\nhosts = ["{WIKI}"]\nport = 18020'}
PLAIN_WIKI = SITES | {"wiki": SITES["wiki"] + "\nhttps = false"}
GOOD = buy("*.example.com", "example.com")


def checked(chain, key="", host=BLOG):
    return check_certificate(chain, key, [host], time.time())


def give(folder, by_host):
    (folder / "state").mkdir(exist_ok=True)
    write_own_certificates(folder / "state/secrets", {host: one.chain + one.key for host, one in by_host.items()})


FORMS = {
    "one file": (GOOD.chain + GOOD.key, ""),
    "key first": (GOOD.key + GOOD.chain, ""),
    "swapped": (GOOD.key, GOOD.chain),
    "issuer first": (GOOD.issuer + GOOD.leaf, GOOD.key),
    "twice": (GOOD.leaf + GOOD.chain + GOOD.key, GOOD.chain + GOOD.key),
    "windows": tuple("\ufeff" + text.replace("\n", "\r\n") for text in (GOOD.chain, GOOD.key)),
    "joined without line ends": (GOOD.leaf.strip() + GOOD.issuer.strip() + GOOD.key.strip(), ""),
    "from a pfx": (f"Bag Attributes\n    localKeyID: 01\n{GOOD.chain}Key Attributes: <No Attributes>\n{GOOD.key}", ""),
    "traditional key": (GOOD.chain, GOOD.key_as(PrivateFormat.TraditionalOpenSSL, NoEncryption())),
    "with a stranger": (GOOD.chain + buy("other.test").leaf, GOOD.key),
}


@pytest.mark.parametrize("form", FORMS)
def test_each_usual_form_of_the_files_gives_the_same_certificate(form):
    assert checked(*FORMS[form]).pem == GOOD.chain + GOOD.key


def test_a_missing_issuer_is_noticed():
    assert (checked(GOOD.leaf, GOOD.key).lacks_issuer, checked(GOOD.chain, GOOD.key).lacks_issuer) == (True, False)


def test_files_that_no_visitor_would_accept_are_refused():
    expired, early, short = buy(BLOG, days=-1), buy(BLOG, days=366), buy(BLOG, rsa_bits=1024)
    password = BestAvailableEncryption(b"secret")
    for kind, chain, key in [
        (catalogue.NO_CERTIFICATE_GIVEN, "", GOOD.key),
        (catalogue.NO_CERTIFICATE_GIVEN, GOOD.leaf[:200] + GOOD.leaf[330:], GOOD.key),
        (catalogue.NO_KEY_GIVEN, GOOD.chain, ""),
        (catalogue.NO_KEY_GIVEN, GOOD.chain, GOOD.key[:500]),
        (catalogue.KEY_ENCRYPTED, GOOD.chain, GOOD.key_as(PrivateFormat.PKCS8, password)),
        (catalogue.KEY_ENCRYPTED, GOOD.chain, GOOD.key_as(PrivateFormat.TraditionalOpenSSL, password)),
        (catalogue.KEY_OF_OTHER_CERTIFICATE, GOOD.chain, expired.key),
        (catalogue.CERTIFICATE_HAS_EXPIRED, expired.chain, expired.key),
        (catalogue.CERTIFICATE_NOT_VALID_YET, early.chain, early.key),
        (catalogue.CERTIFICATE_WEAK, short.chain, short.key),
    ]:
        with raises_kind(kind):
            checked(chain, key)
    for host in ("a.b.example.com", "example.org", "*.blog.example.com"):
        with raises_kind(catalogue.CERTIFICATE_LACKS_HOST, host=host):
            checked(GOOD.chain, GOOD.key, host)


def test_a_signature_that_would_keep_haproxy_from_starting_is_refused(tmp_path):
    make = "openssl req -x509 -newkey rsa:2048 -nodes"
    script = f"{make} -subj /CN=root -keyout root.key -out root.pem -sha1; for hash in sha1 sha256; do "
    script += f"{make} -subj /CN={BLOG} -keyout $hash.key -out $hash.pem -CA root.pem -CAkey root.key -$hash; done"
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True, capture_output=True)
    texts = {file.name: file.read_text() for file in tmp_path.iterdir()}
    assert not checked(texts["sha256.pem"] + texts["root.pem"], texts["sha256.key"]).lacks_issuer
    with raises_kind(catalogue.CERTIFICATE_WEAK, part="signature"):
        checked(texts["sha1.pem"], texts["sha1.key"])


def test_a_host_name_is_written_as_sites_have_it_and_can_name_no_other_file():
    hosts = [parse_host(text) for text in ("Blog.Example.COM.", "*.example.com", "bücher.example")]
    assert hosts == [BLOG, "*.example.com", "xn--bcher-kva.example"]
    for text in ("", "*", "../key", "https://example.com", "example.com:443", "a b", "example.com\n", "a." * 120, 1):
        with raises_kind(catalogue.NOT_A_CERTIFICATE_HOST):
            parse_host(text)


@pytest.mark.parametrize("names", [(BLOG, WIKI), ("*.example.com",)])
async def test_it_comes_before_certbots_is_replaced_and_goes_while_no_request_fails(issue, names):
    of_certbot = issue("example.com", 60, *names)
    renewed = buy(BLOG)
    async with proxy_rig() as rig:
        await rig.listen("blog", 18010)
        statuses = []

        async def visit():
            while True:
                statuses.append((await rig.ask("POST", port=TLS_PORT, host=BLOG)).status)
                await asyncio.sleep(0.01)

        async with rig.farmd(ports=BOTH_PORTS, sites=SITES), in_background(visit()):
            for by_host, serial in (({BLOG: GOOD}, GOOD.serial), ({BLOG: renewed}, renewed.serial), ({}, of_certbot)):
                give(rig.folder, by_host)
                await wait_served(serial, BLOG)
                assert await served(WIKI) == of_certbot
            count = len(statuses)
            await until(lambda: len(statuses) > count)
        assert set(statuses) == {200}


async def test_a_name_comes_before_a_wildcard_and_that_before_certbots(issue):
    issue(WIKI, 60, WIKI)
    other = issue("other.test", 60, "other.test")
    exact = buy(BLOG)
    async with proxy_rig() as rig:
        give(rig.folder, {"*.example.com": GOOD, BLOG: exact})
        async with rig.farmd(ports=BOTH_PORTS, sites=SITES):
            assert [await served(name) for name in (BLOG, WIKI, "other.test")] == [exact.serial, GOOD.serial, other]


@pytest.mark.parametrize(("days", "kind"), [(20, "OWN_CERTIFICATE_EXPIRES"), (-1, "OWN_CERTIFICATE_EXPIRED")])
async def test_its_end_names_the_command_and_not_certbot(issue, days, kind):
    issue(BLOG, -30, BLOG)
    async with proxy_rig() as rig:
        give(rig.folder, {BLOG: buy(BLOG, days=days), WIKI: GOOD})
        async with rig.farmd(ports=BOTH_PORTS, sites=SITES):
            (finding,) = (await rig.proxies.step()).findings
            assert finding.kind is getattr(catalogue, kind)
            assert f"cluster certificate CHAIN.pem KEY.pem --host {BLOG}" in str(finding.as_problem())
            assert (await HostCertificates(rig.config, rig.engine, rig.proxies, print).step()).findings == ()


async def test_a_plain_site_is_not_redirected_although_a_certificate_has_its_name(issue):
    issue("example.com", 60, "*.example.com")
    async with proxy_rig() as rig:
        await rig.listen("wiki", 18020)
        async with rig.farmd('cookie = "node"', BOTH_PORTS, sites=PLAIN_WIKI):
            blog, wiki = await rig.ask(host=BLOG), await rig.ask(host=WIKI)
            assert (blog.status, wiki.status, "Secure" in wiki.headers["set-cookie"]) == (301, 200, False)


async def test_certbot_is_missed_only_for_a_name_that_needs_it(tmp_path):
    config = proxy_config(tmp_path, ports=BOTH_PORTS, sites=PLAIN_WIKI)
    proxies = SimpleNamespace(hosts_without_certificate=lambda: {BLOG: "blog", WIKI: "wiki"})
    orders, wanted = HostCertificates(config, None, proxies, print), ReadyOptions(vip="192.0.2.100")
    assert (await orders.step()).findings == [ACME_ACCOUNT_MISSING(hosts=BLOG)]
    assert "certbot" in plan(wanted, config)["notes"][0]
    give(tmp_path, {BLOG: GOOD})
    assert ((await orders.step()).findings, plan(wanted, config)["notes"]) == ((), [])
