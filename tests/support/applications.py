# SPDX-License-Identifier: Apache-2.0
"""Three more applications on the reference site: Node.js, gunicorn and php-fpm, each with its code under /var/www.

Each answer names its release. Each POST leaves a file in the application's folder, named after the order.
"""

import itertools
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from farmd.lab import visits
from farmd.lab.plan import CROWD_ADDRESSES, SITE_NAME, VIP
from farmd.lab.visits import RequestKind, SiteRequest
from tests.support.reference_site import site_servers
from tests.support.website import SITE_CONFIG, ReferenceSite

PACKAGES = ("nodejs", "gunicorn", "php-fpm")
MODULE_TOML = "/etc/farmd/modules/nginx/module.toml"

_CODE = {
    "node": (
        "server.js",
        """\
const fs = require("fs");
const server = require("http").createServer((request, response) => {
  const order = new URL(request.url, "http://shop").searchParams.get("order");
  request.resume().on("end", () => {
    if (order) fs.writeFileSync(`orders/${order}.${process.hrtime.bigint()}`, "ordered");
    response.writeHead(200, { "Farm-Release": "RELEASE", "Content-Length": 4 }).end("node");
  });
});
setTimeout(() => server.listen(3000, "127.0.0.1"), 2000);
""",
    ),
    "gunicorn": (
        "wsgi.py",
        """\
import pathlib, time, urllib.parse
time.sleep(1)
def application(environ, respond):
    for order in urllib.parse.parse_qs(environ["QUERY_STRING"]).get("order", ()):
        pathlib.Path(f"orders/{order}.{time.time_ns()}").write_text("ordered")
    respond("200 OK", [("Farm-Release", "RELEASE"), ("Content-Length", "8")])
    return [b"gunicorn"]
""",
    ),
    "php": (
        "index.php",
        """\
<?php
if (isset($_GET["order"])) file_put_contents("orders/{$_GET['order']}." . hrtime(true), "ordered");
header("Farm-Release: RELEASE");
header("Content-Length: 3");
echo "php";
""",
    ),
}
APPLICATIONS = tuple(_CODE)
FAULTS = {"node": "this is no program", "gunicorn": "import forgotten_library", "php": "forgotten_function("}
_UNIT = "[Service]\nUser=www-data\nWorkingDirectory=/var/www/{}\n{}\n[Install]\nWantedBy=multi-user.target\n"
_UNITS = {
    "node": "ExecStart=/usr/bin/node server.js\nRestart=on-failure",
    # As in gunicorn's manual.
    "gunicorn": "Type=notify\nExecStart=/usr/bin/gunicorn -w 2 -b 127.0.0.1:8001 wsgi\n"
    "ExecReload=/bin/kill -s HUP $MAINPID\nKillMode=mixed",
}
_LOCATIONS = """\
    location /node { proxy_pass http://127.0.0.1:3000; }
    location /gunicorn { proxy_pass http://127.0.0.1:8001; }
    location /php {
        include fastcgi_params;
        fastcgi_param SCRIPT_FILENAME /var/www/php/index.php;
        fastcgi_pass unix:/run/php/php-fpm.sock;
    }
"""
_CHECK = '\n[[check]]\nname = "{0}"\nhttp = "https://{1}/{0}"\nhost = "{2}"\n'


def release_of(application: str, name: str, *, is_broken: bool = False) -> dict[str, str]:
    """The files of a release, by their paths in its folder."""
    file, text = _CODE[application]
    return {file: text.replace("RELEASE", name) + (FAULTS[application] if is_broken else "")}


@contextmanager
def site_with_applications() -> Iterator[ReferenceSite]:
    """The README's commands, and a check for each application."""
    with site_servers(PACKAGES) as site:
        config = site.run("node1", f"cat {SITE_CONFIG}")
        files = {SITE_CONFIG: config.replace("    location /static/", _LOCATIONS + "    location /static/")}
        for application in APPLICATIONS:
            files |= {f"/var/www/{application}/{path}": text for path, text in release_of(application, "v1").items()}
        for unit, settings in _UNITS.items():
            files[f"/etc/systemd/system/my-{unit}.service"] = _UNIT.format(unit, settings)
        for node in site.nodes:
            site.write(node, files)
        site.run_on_all("systemctl enable --quiet --now my-node my-gunicorn; systemctl reload nginx")
        site.form()
        checks = "".join(_CHECK.format(application, VIP, SITE_NAME) for application in APPLICATIONS)
        site.run("node1", f"echo '{checks}' >>{MODULE_TOML}; farmctl apply")
        # Made after the publication, as by an application's first upload.
        site.run_on_all(f"cd /var/www; install -d -o www-data {' '.join(f'{name}/orders' for name in APPLICATIONS)}")
        site.wait_healthy()
        yield site


def shoppers(rate: float) -> Iterator[visits.PlannedVisit]:
    """Browsers that keep their connections, and ask all three applications. One request in 20 is a new order."""
    draw = random.Random(1)
    numbers = itertools.count()
    for visit in visits.browsers(rate, (), present=40, stay_s=60, sources=CROWD_ADDRESSES[::-1], seed=7):
        path = f"/{draw.choice(APPLICATIONS)}"
        is_order = draw.random() < 0.05
        request = (
            SiteRequest(RequestKind.FORM, f"{path}?order={next(numbers)}")
            if is_order
            else SiteRequest(RequestKind.PAGE, path)
        )
        yield replace(visit, visitor=f"shopper {visit.visitor}", requests=(request,))


def written_orders(site: ReferenceSite) -> Counter[str]:
    """How often the applications have carried out each order, by the files in their folders."""
    orders: Counter[str] = Counter()
    for node in site.nodes:
        orders.update(
            name.partition(".")[0] for name in site.run(node, "find /var/www/*/orders -type f -printf '%f\\n'").split()
        )
    return orders
