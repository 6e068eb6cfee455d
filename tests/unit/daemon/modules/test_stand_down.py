# SPDX-License-Identifier: Apache-2.0
"""No unit of farmd is forgotten when its node leaves. `tests/servers/test_leaving.py` shows the stop itself."""

from farmd.control.install import layout
from farmd.daemon.modules.stand_down import belongs_to_module
from farmd.modules.apps import layout as applications

THE_DAEMONS_OWN = {"farmd", "farm-web", "farm-drain", "farm-cover", "farm-bind", "farm-checks", "farm-engine"}
STOPPED_BY_THEIR_OWN_RULES = {"farm-mirror@x", "farm-mirror-removal@x", "farm-registers", "farm-backup"}
"""`farm-backup` stops as the service of a module's timer."""


def test_each_shipped_unit_stops_with_the_modules_unless_it_is_named_here():
    shipped = {path.stem.replace("@", "@x") for path in layout.files() if path.suffix == ".service"}
    assert {unit for unit in shipped if not belongs_to_module(unit)} == THE_DAEMONS_OWN | STOPPED_BY_THEIR_OWN_RULES


def test_all_units_of_an_application_stop_and_none_of_the_users():
    assert belongs_to_module(applications.unit("shop", "worker-mail"))
    assert belongs_to_module(applications.command_unit("shop").removesuffix(".service"))
    assert not any(map(belongs_to_module, ("nginx", "postgresql@15-main", "farm-shop", "farmer@1")))
