# SPDX-License-Identifier: Apache-2.0
"""Puts HAProxy on every node before the reference site, by the guide's steps."""

from farmd.lab.plan import SITE_NAME, VIP
from tests.servers.documents import recipe
from tests.support.website import ADD_MODULE, HTTPS_PORT, SITE_CERTIFICATE, SITE_CONFIG, ReferenceSite

GUIDE = "how-to/proxy.md"
PACKAGES = ("haproxy",)
PLAIN_PORT = 8080
PROXY_TOML = "/etc/farmd/modules/proxy/module.toml"
ADD_PROXY = f"farmctl module add proxy --vip {VIP} --to nginx:{PLAIN_PORT}"
LINEAGE = f"/etc/letsencrypt/live/{SITE_NAME}"


def give_certificate(site: ReferenceSite) -> None:
    """The site's own, laid out as certbot does."""
    site.run_on_all(
        f"mkdir -p {LINEAGE}; cd {LINEAGE}; openssl x509 -in {SITE_CERTIFICATE} -out fullchain.pem; "
        f"openssl pkey -in {SITE_CERTIFICATE} -out privkey.pem"
    )


def give_up_sessions(site: ReferenceSite) -> None:
    """Say that the site keeps no sessions on its nodes, so that a proxy chooses a node for each request."""
    site.type_in("node1", f"{ADD_MODULE} --affinity client-ip-port")
    site.wait_healthy()


def put_proxy_before(site: ReferenceSite) -> None:
    """The site must be a farm already, on servers with `PACKAGES`."""
    give_certificate(site)
    config = site.run("node1", f"cat {SITE_CONFIG}")
    head, _, secure = config.split("server {")
    site.write("node1", {SITE_CONFIG: f"{head}server {{{secure}".replace(f"{HTTPS_PORT} ssl http2", str(PLAIN_PORT))})
    for command in recipe(GUIDE, "--accept unhealthy").replace("192.0.2.100", str(VIP)).splitlines():
        site.type_in("node1", command)
    wait_proxied(site)


def wait_proxied(site: ReferenceSite) -> None:
    def all_nodes_get_requests() -> bool:
        proxies = [proxy for node in site.nodes for proxy in site.farm.status(node)["proxies"]]
        states = [data["standing"] for proxy in proxies for data in proxy["nodes"] if data["gets_requests"]]
        return states == ["up"] * len(site.nodes) ** 2

    site.farm.wait_full_shares("proxy", seconds=120)
    site.farm.wait("each proxy has all nodes", all_nodes_get_requests, seconds=180)
    site.wait_healthy()


def client_connections(site: ReferenceSite) -> set[str]:
    """The clients' ends of the open HTTPS connections."""
    listing = f"ss -Htn state established sport = {HTTPS_PORT} and not dst {VIP}"
    return {line.split()[3] for node in site.nodes for line in site.run(node, listing).splitlines()}
