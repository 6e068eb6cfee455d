# SPDX-License-Identifier: Apache-2.0
"""The reference site: an ordinary website on a lab's whole servers, which the README's commands make a farm.

nginx has HTTPS, HTTP/2, a redirect from port 80 and a log of its own. It serves the assets itself, and passes all else
to the application of `pool`, which is a systemd unit with its code under /var/www.

    site = ReferenceSite(lab)  # farmd is installed on its servers
    site.open()
    with site.crowd() as crowd, site.chromium() as tab, site.fault(PoolFault.ERRORS, tab.node()):
        ...
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from farmd.base.findings.catalogue.lab import LAB_SERVER_COMMAND_FAILED
from farmd.lab import pool, visits
from farmd.lab.crowd import Crawler, PlannedCrowd, add_addresses
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, SITE_NAME, VIP
from farmd.lab.pool import PoolFault
from farmd.lab.visits import PlannedVisit
from farmd.model.network.rules import Address
from tests.support import chromium

INIT = f"farmctl init --vip {VIP} --port 80"
INVITE = "farmctl invite"
ADD_MODULE = f"farmctl module add nginx --vip {VIP}"
SYNC = "farmctl sync"
MODULE = "nginx"
"""The name of the module, and of its group."""
HTTPS_PORT = 443
UNIT = "shop"
CODE = "/var/www/shop"
SITE_CONFIG = "/etc/nginx/conf.d/shop.conf"
SITE_LOG = "/var/log/nginx/shop.log"
SITE_CERTIFICATE = "/etc/nginx/shop.pem"
START_S = 2
PATIENCE_S = 10.0
_APPLICATION_PORT = 8000
_COMMAND_S = 400
_MOST_QUESTIONS = 10

_UNIT_FILE = f"""\
[Service]
User=www-data
ExecStart=/usr/bin/python3 -I {CODE}/app.py %H {CODE} {_APPLICATION_PORT} --address 127.0.0.1 --start-s {START_S}
Restart=on-failure

[Install]
WantedBy=multi-user.target
"""
_NGINX_SITE = f"""\
map $http_upgrade $connection_upgrade {{
    default upgrade;
    '' close;
}}

server {{
    listen 80;
    server_name {SITE_NAME};
    access_log {SITE_LOG};
    add_header Farm-Node $hostname always;
    return 301 https://$host$request_uri;
}}

server {{
    listen {HTTPS_PORT} ssl http2;
    server_name {SITE_NAME};
    ssl_certificate {SITE_CERTIFICATE};
    ssl_certificate_key {SITE_CERTIFICATE};
    access_log {SITE_LOG};
    root {CODE}/public;
    # Also a 502 names its node.
    proxy_hide_header Farm-Node;
    add_header Farm-Node $hostname always;

    location /static/ {{ }}
    location = {pool.FAVICON} {{ }}
    location / {{
        proxy_pass http://127.0.0.1:{_APPLICATION_PORT};
        proxy_http_version 1.1;
        proxy_set_header Host $host;
        proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
        proxy_set_header Upgrade $http_upgrade;
        proxy_set_header Connection $connection_upgrade;
    }}
}}
"""
_START = f"""
rm -f /etc/nginx/conf.d/farm.conf /var/www/stream.txt
chmod 600 {SITE_CERTIFICATE}
install -o www-data -g adm -m 640 /dev/null {SITE_LOG}  # As logrotate leaves it.
ip route replace default via {GATEWAY}
systemctl enable --quiet --now {UNIT}
systemctl restart nginx
curl -fsSk --retry 60 --retry-delay 1 --retry-all-errors --resolve {SITE_NAME}:443:127.0.0.1 https://{SITE_NAME}/
"""
_LOGO = '<svg xmlns="http://www.w3.org/2000/svg" width="16" height="16"><circle cx="8" cy="8" r="8"/></svg>\n'


def release_files(release: str) -> dict[str, str]:
    """Return the texts of a release of the application, by their paths below `CODE`."""
    style, script, logo = pool.ASSETS
    return {
        "app.py": Path(pool.__file__).read_text(),
        pool.RELEASE: f"{release}\n",
        f"public{style}": "body { font-family: sans-serif }\n",
        f"public{script}": chromium.TAB_SCRIPT,
        f"public{logo}": _LOGO,
        f"public{pool.FAVICON}": _LOGO,
    }


class ReferenceSite:
    """The site on all nodes of a lab of whole servers. Its visitors come from the lab's first client."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.farm = Farm(lab)
        self.nodes = tuple(host.name for host in lab.plan.serving)
        self._visitors_namespace = lab.plan.client_hosts[0].namespace
        add_addresses(lab.plan)

    def open(self) -> None:
        """Install and start the site on each server, join the servers into a cluster, and wait until it is healthy."""
        self.install()
        self.form()

    def form(self) -> None:
        """Make the servers a cluster that serves the site, by the README's `farmctl` commands, and
        wait for its health.
        """
        first, *others = self.nodes
        output = self.type_in(first, INIT)
        for node in others:
            self.type_in(node, _join_line(output if node == others[0] else self.type_in(first, INVITE)))
        self.type_in(first, ADD_MODULE)
        self.type_in(first, SYNC)
        self.wait_healthy()

    def install(self) -> None:
        """Replace the lab's default nginx site on each server by the reference site, and start it without farmd."""
        files = {f"{CODE}/{path}": text for path, text in release_files("v1").items()}
        files[f"/etc/systemd/system/{UNIT}.service"] = _UNIT_FILE
        files[SITE_CONFIG] = _NGINX_SITE
        files[SITE_CERTIFICATE] = pool.new_certificate(str(VIP))
        for node in self.nodes:
            self.write(node, files)
        self.run_on_all(_START)

    def wait_healthy(self) -> None:
        """Wait until each node has its whole share, and calls the cluster healthy."""
        self.farm.wait_full_shares(MODULE, seconds=300)
        self.farm.wait(
            "all nodes are healthy", lambda: all(self.farm.status(node)["healthy"] for node in self.nodes), seconds=120
        )

    def forget_faults(self) -> None:
        """Restart farmd on all nodes, and wait for health. A node that has failed is otherwise doubted until it serves
        visitors.
        """
        self.run_on_all("systemctl restart farmd")
        self.wait_healthy()

    def crowd(
        self, plan: Iterable[PlannedVisit] | None = None, *, address: Address = VIP, timeout_s: float = PATIENCE_S
    ) -> PlannedCrowd:
        """Return a crowd that visits `address` over HTTPS by `plan`, or by `visits.ordinary` if that is None.

        It runs while it is used as a context manager. `timeout_s` limits each request.
        """
        plan = visits.ordinary() if plan is None else plan
        return PlannedCrowd(
            self._visitors_namespace, plan, port=HTTPS_PORT, is_tls=True, timeout_s=timeout_s, address=address
        )

    def crawler(self, work_s: float = pool.WORK_S, *, address: Address = VIP) -> Crawler:
        """Return a crawler that asks `address` for pages as fast as it gets them, each costing `work_s` of a worker.

        It runs while it is used as a context manager.
        """
        return Crawler(self._visitors_namespace, visits.page(work_s), port=HTTPS_PORT, is_tls=True, address=address)

    def chromium(self, pause_s: float = 0.25) -> chromium.ChromiumTab:
        """Return a tab of a real browser, which asks for a page or posts the form every `pause_s`."""
        return chromium.ChromiumTab(self._visitors_namespace, pause_s, PATIENCE_S)

    @contextmanager
    def fault(self, fault: PoolFault, *nodes: str) -> Iterator[None]:
        """Let the application on these nodes have a fault until the block ends."""
        try:
            for node in nodes:
                self.run(node, f"systemctl kill --signal={fault.value.name} {UNIT}")
            yield
        finally:
            for node in nodes:
                self.run(node, "\n".join(f"systemctl kill --signal={number.name} {UNIT}" for number in pool.RECOVERY))

    def write(self, node: str, files: dict[str, str]) -> None:
        """Write `files`, texts by their paths, onto the server `node`, creating missing folders."""
        for path, text in files.items():
            file = self.lab.server(node).path(path)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)

    def run(self, node: str, script: str) -> str:
        """Run a shell script on a server, and return its output. FarmError if it fails."""
        return self._run_checked(node, script, ["sh", "-ec", script])

    def run_on_all(self, script: str) -> None:
        """Run the shell `script` on all servers at once. Raises FarmError if it fails on any."""
        with ThreadPoolExecutor() as threads:
            list(threads.map(lambda node: self.run(node, script), self.nodes))

    def type_in(self, node: str, command: str) -> str:
        """Run `command` on `node` at a terminal, answer each question with yes, and return the output."""
        return self._run_checked(node, command, ["script", "-qec", command, "/dev/null"], "y\n" * _MOST_QUESTIONS)

    def _run_checked(self, node: str, shown: str, argv: list[str], typed: str | None = None) -> str:
        """Run `argv` on `node` with the input `typed`, and return its output. Raises FarmError, naming `shown`, if it
        fails.
        """
        done = self.lab.server(node).run(argv, text=typed, timeout=_COMMAND_S)
        if done.returncode != 0:
            raise LAB_SERVER_COMMAND_FAILED.error(
                subject=node, program=shown, cause=(done.stdout + done.stderr).strip()
            )
        return done.stdout


def _join_line(output: str) -> str:
    """Return the command that a person copies from what `init` or `invite` has printed."""
    return str(re.findall(r"farmctl join [\w.:-]+ [\w.:=+/-]+", output)[-1])
