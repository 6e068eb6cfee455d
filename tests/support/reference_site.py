# SPDX-License-Identifier: Apache-2.0
"""The reference site for tests and benches, and how they judge it."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from farmd.config import edit
from farmd.lab.crowd import PageView
from farmd.lab.plan import DEFAULT_DEBIAN, LabPlan
from farmd.lab.site import MODULE, ReferenceSite
from tests.lab.conftest import lab_name
from tests.servers import database
from tests.servers.bytecode import install_on_all
from tests.servers.cloning import Servers
from tests.servers.conftest import newest_package

MODULE_FILE = f"/etc/farmd/modules/{MODULE}/module.toml"


@contextmanager
def site_servers(
    packages: tuple[str, ...] = (), debian: int = DEFAULT_DEBIAN, package: Path | None = None
) -> Iterator[ReferenceSite]:
    """Three servers that run the site and have `package`, or the newest. `form` makes them a farm."""
    package = package or newest_package()
    lab = Servers(LabPlan(name=lab_name(), servers=True, packages=packages, debian=(debian,)))
    try:
        lab.up()
        install_on_all(lab, package)
        site = ReferenceSite(lab)
        site.install()
        yield site
    finally:
        lab.down()


@contextmanager
def reference_site() -> Iterator[ReferenceSite]:
    """The site as the README's commands leave it."""
    with site_servers() as site:
        site.form()
        yield site


@contextmanager
def site_with_database(package: Path | None = None) -> Iterator[ReferenceSite]:
    """The same, and PostgreSQL as the module `db`: node1 is its primary, node2 its standby."""
    with site_servers(database.PACKAGES, package=package) as site:
        site.run(site.nodes[-1], "systemctl disable --now postgresql")
        site.form()
        database.add_database(site.lab)
        site.wait_healthy()
        yield site


def edit_module(site: ReferenceSite, *edits: edit.Set | edit.Remove) -> None:
    file = site.lab.server(site.nodes[0]).path(MODULE_FILE)
    file.write_text(edit.edit(file.read_text(), *edits))
    site.type_in(site.nodes[0], "farmctl apply")
    site.wait_healthy()


def failed(views: list[PageView]) -> list[PageView]:
    return [view for view in views if not view.is_served]


@contextmanager
def share_changes(site: ReferenceSite) -> Iterator[list[str]]:
    """Gives a list which, after the block, says how nodes have changed their shares during it."""
    newest = {node: site.farm.last_event(node) for node in site.nodes}
    changes: list[str] = []
    yield changes
    for node, after in newest.items():
        while events := site.farm.events(node, after=after):
            changes += [
                f"{event['at']} {node}: {event['data']}" for event in events if event["type"] == "share.adjusted"
            ]
            after = events[-1]["id"]
