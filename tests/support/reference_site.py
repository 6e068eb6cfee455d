# SPDX-License-Identifier: Apache-2.0
"""The reference site for tests and benches, and how they judge it."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from farmd.config import edit
from farmd.lab.crowd import PageView
from farmd.lab.plan import DEFAULT_DEBIAN, LabPlan
from farmd.lab.pool import PoolFault
from farmd.lab.visits import RequestKind
from tests.lab.conftest import lab_name
from tests.servers import database
from tests.servers.bytecode import install_on_all
from tests.servers.cloning import Servers
from tests.servers.conftest import newest_package
from tests.support.website import MODULE, ReferenceSite

MODULE_FILE = f"/etc/farmd/modules/{MODULE}/module.toml"
WITHIN_S = 5
GOOD_PAGES = 12


@contextmanager
def _servers(packages: tuple[str, ...], debian: int = DEFAULT_DEBIAN) -> Iterator[Servers]:
    lab = Servers(LabPlan(name=lab_name(), servers=True, packages=packages, debian=(debian,)))
    try:
        yield lab
    finally:
        lab.down()


def _install(lab: Servers, package: Path) -> ReferenceSite:
    install_on_all(lab, package)
    site = ReferenceSite(lab)
    site.install()
    return site


def form_site(lab: Servers, package: Path) -> ReferenceSite:
    """Make booted servers the site, as the README's commands leave it."""
    site = _install(lab, package)
    site.form()
    return site


def _form_with_database(lab: Servers, package: Path) -> ReferenceSite:
    site = _install(lab, package)
    site.run(site.nodes[-1], "systemctl disable --now postgresql")
    site.form()
    database.add_database(lab)
    site.wait_healthy()
    return site


@contextmanager
def site_servers(
    packages: tuple[str, ...] = (), debian: int = DEFAULT_DEBIAN, package: Path | None = None
) -> Iterator[ReferenceSite]:
    """Three servers that run the site and have `package`, or the newest. `form` makes them a farm."""
    with _servers(packages, debian) as lab:
        lab.up()
        yield _install(lab, package or newest_package())


@contextmanager
def reference_site() -> Iterator[ReferenceSite]:
    """The site as the README's commands leave it."""
    with site_servers() as site:
        site.form()
        yield site


@contextmanager
def site_with_database(package: Path) -> Iterator[ReferenceSite]:
    """The same with `package`, and PostgreSQL as the module `db`: node1 is its primary, node2 its standby."""
    with _servers(database.PACKAGES) as lab:
        lab.up()
        yield _form_with_database(lab, package)


@contextmanager
def cloned_site(form=form_site, packages: tuple[str, ...] = ()) -> Iterator[ReferenceSite]:
    """The site that `form(lab, package)` leaves, after a restart. Only the first test that asks for it forms it."""
    with _servers(packages) as lab:
        lab.up_as_clone(form, newest_package())
        site = ReferenceSite(lab)
        site.wait_healthy()
        yield site


@contextmanager
def cloned_site_with_database() -> Iterator[ReferenceSite]:
    """A clone of `site_with_database`, with the newest package."""
    with cloned_site(_form_with_database, database.PACKAGES) as site:
        if database.primary(site.lab) != "node1":
            site.run("node2", "farmctl switchover db")
        database.in_order(site.lab, "node1")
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


def assert_chromium_leaves_a_failing_node(site: ReferenceSite, *, is_proxied: bool = False) -> None:
    """Let a browser's node answer 500 while its checks pass. The browser must get good pages again in `WITHIN_S`."""
    with site.crowd() as crowd, site.chromium() as tab:
        site.farm.wait("visitors ask for everything", lambda: {view.kind for view in crowd.views()} == set(RequestKind))
        assert {view.node for view in crowd.next_views(200)} >= set(site.nodes)
        assert (tab.protocol(), failed(crowd.views() + tab.views())) == ("h2", []), failed(crowd.views() + tab.views())
        node = tab.node()

        fault_s = time.monotonic()
        with site.fault(PoolFault.ERRORS, node):
            site.farm.wait("it has gone on", lambda: len(tab.pages(fault_s + WITHIN_S)) >= GOOD_PAGES, seconds=60)
            pages = tab.pages(fault_s)
            # The proxies' counts are judged together, so only `farmctl status` has that finding.
            told = site.run(node, "farmctl --json status || :") if is_proxied else site.farm.problems(node)
            print(site.run(node, "farmctl events | tail -20"))
            print([(round(view.began_s - fault_s, 1), view.status, view.node) for view in pages])

    assert "node-fails-clients" in told
    if is_proxied:  # It hides the errors by retries, and after a while it tries the node again, also with a form.
        assert [view for view in failed(pages) if view.kind is RequestKind.PAGE] == []
        assert {view.node for view in pages if view.is_served and view.began_s > fault_s + WITHIN_S} - {node}
        return
    errors = failed(pages)
    assert (500, node) in {(view.status, view.node) for view in errors}
    good_again = pages[pages.index(errors[-1]) + 1 :]
    assert good_again, "its last page has failed"
    waited_s = good_again[0].began_s + good_again[0].took_s - fault_s
    print(f"good pages again after {waited_s:.1f} s")
    assert waited_s <= WITHIN_S
    assert node not in {view.node for view in good_again}
