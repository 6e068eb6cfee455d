# SPDX-License-Identifier: Apache-2.0
"""The guide from `git push` to rollback, typed on whole servers, with a project that Django has made itself."""

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.acceptance.visitors import AS_INSTALLED
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all
from tests.servers.documents import ROOT, blocks, recipe
from tests.servers.terminal import type_in

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]

GUIDE = "how-to/django.md"
PACKAGES = ("git", "gunicorn", "python3-django", "python3-venv")
NODES = ("node1", "node2")
MODULE = "/etc/farmd/modules/nginx/module.toml"
# The lab has no index of packages. So each new venv gets Debian's Django and gunicorn from a wheel that names them.
PROJECT = r"""
mkdir -p /opt/shop /tmp/wheel/debian-1.dist-info; cd /tmp/wheel
echo /usr/lib/python3/dist-packages >debian.pth
printf 'Metadata-Version: 2.1\nName: debian\nVersion: 1\n' >debian-1.dist-info/METADATA
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >debian-1.dist-info/WHEEL
printf '[console_scripts]\ngunicorn = gunicorn.app.wsgiapp:run\n' >debian-1.dist-info/entry_points.txt
touch debian-1.dist-info/RECORD; python3 -m zipfile -c /opt/shop/debian-1-py3-none-any.whl *
cd /opt/shop; django-admin startproject shop .
printf -- '--no-index\n./debian-1-py3-none-any.whl\n' >requirements.txt
cat >>shop/settings.py <<END
ALLOWED_HOSTS, STATIC_ROOT = ["shop.example.com"], BASE_DIR / "staticfiles"
DATABASES["default"]["NAME"] = "/var/tmp/shop.sqlite3"
END
cat >>shop/urls.py <<END
from django.http import HttpResponse
urlpatterns.append(path("", lambda _: HttpResponse("first")))
END
git init -q -b main; git config user.name Dev; git config user.email dev@example.com; git add .; git commit -qm first
"""


def test_a_project_is_pushed_migrated_refused_and_rolled_back(make_servers, package):
    lab = make_servers(len(NODES), clients=1, packages=PACKAGES)
    install_on_all(lab, package)
    for node in NODES:
        sh(lab, node, AS_INSTALLED)
        # Links to jQuery, which Debian's Django only recommends.
        sh(lab, node, "find /usr/lib/python3/dist-packages/django -xtype l -delete")
    type_in(lab, "node1", f"farmctl init --vip {VIP} --port 80 --timing slow --affinity client-ip")
    type_in(lab, "node2", "farmctl join 192.0.2.11 TOKEN")
    type_in(lab, "node1", f"farmctl module add nginx --vip {VIP}; farmctl sync --accept overwrite")
    sh(lab, "node1", PROJECT)

    def push(change):
        pushed = recipe(GUIDE, "git push").replace("root@192.0.2.11:", "")
        return type_in(lab, "node1", f"cd /opt/shop; {change}; git commit -qam next --allow-empty; {pushed}")

    def pages(path="/"):
        return {sh(lab, node, f"curl -fsS -H 'Host: shop.example.com' http://{VIP}{path}") for node in NODES}

    for node in NODES:
        type_in(lab, node, recipe(GUIDE, "shop.service"))
    file = lab.server("node1").path(MODULE)
    shared = 'path = "/var/www"\nexclude = ['
    (table,) = blocks(ROOT / "docs" / GUIDE, "toml")
    file.write_text(file.read_text().replace(shared, f'{shared}"/shop/venv", "/shop/staticfiles", ') + table)
    type_in(lab, "node1", f"farmctl apply\n{recipe(GUIDE, 'git init')}")
    said = push("true")
    assert said.count("Applying auth.0001_initial") == 1, said
    for node in NODES:
        type_in(lab, node, recipe(GUIDE, "enable --now"))
    type_in(lab, "node1", recipe(GUIDE, "proxy_pass"))
    Farm(lab).wait_full_shares("nginx")
    assert pages() == {"first"}
    assert len(pages("/static/admin/css/base.css")) == 1

    assert "is published" in push("sed -i s/first/second/ shop/urls.py")
    assert pages() == {"second"}
    assert "is undone" in push("echo 'import forgotten_library' >>shop/wsgi.py")
    assert pages() == {"second"}

    push("git checkout -q HEAD~ shop/wsgi.py; sed -i s/second/third/ shop/urls.py")
    assert "does not undo" in type_in(lab, "node2", recipe(GUIDE, "farmctl rollback"))
    assert pages() == {"second"}
    type_in(lab, "node1", "farmctl status --wait")
