# SPDX-License-Identifier: Apache-2.0
"""Why farmd is not installed, upgraded or uninstalled from a wheel or a package, or does not start then."""

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.admin import PACKAGE_DAMAGED
from farmd.base.findings.catalogue.host import START_FAILED, START_HANGS
from farmd.base.findings.finding import refusal

PACKAGE_CUT_SHORT = PACKAGE_DAMAGED.variant(
    about="{package}", text="it is cut short", remedy="Copy or download it again"
)
NOT_A_PACKAGE = refusal("not-a-package", "{package}", "it is not a farmd package", "Name farmd's .deb or .rpm")
NO_SYSTEMD = refusal(
    "no-systemd", "this server", "it does not run systemd, which farmd's units need", "Use one that does"
)
IS_INSTALLED_COPY = refusal(
    "already-installed",
    "this farmctl",
    "it is the installed one, in {home}",
    "Run the farmctl of the new version by its path, such as `~/.local/bin/farmctl node install`",
)
NOT_INSTALLED = refusal(
    "not-installed", "farmd", "it is not installed on this node", "To delete what it has left, add --purge"
)
INSTALLED_FROM_PACKAGE = refusal(
    "installed-from-package", "farmd", "it was installed from its .{kind} here", "{remedy}"
)
PYTHON_UNREADABLE = refusal(
    "python-unreadable",
    "this farmctl",
    "it runs on the Python in {prefix}, which farmd's confined units cannot read",
    "Run `pipx reinstall --python /usr/bin/python3 farmd`, then try it again",
)
LIBRARIES_MISSING = refusal("libraries-missing", "farmd's compiled modules", "{cause}", "{advice}, then try it again")
INSTALLATION_STOPPED = refusal(
    "installation-failed",
    "`{command}`",
    "it has stopped, for the reason above",
    "Mend that, then run it again",
    raises=FarmError,
)
UNITS_DO_NOT_START = START_FAILED.variant(
    about="farmd", text="it does not start: {said}", remedy="See `journalctl -u farmd`"
)
UNITS_DO_NOT_ANSWER = START_HANGS.variant(remedy="See `journalctl -u {units}`", raises=FarmError)
NEW_NODE_DOES_NOT_SERVE = refusal(
    "new-node-not-serving",
    "{me}",
    "it does not serve after {within_s} s",
    "See `farmctl status`. When it serves, `farmctl invite` prints the line for the next server",
    raises=FarmError,
)
