# SPDX-License-Identifier: Apache-2.0
"""Why farmd is not installed, upgraded or uninstalled from a wheel or a package."""

from farmd.findings.catalogue.admin import PACKAGE_DAMAGED
from farmd.findings.finding import refusal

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
    "Run the farmctl of the new version by its path, such as `~/.local/bin/farmctl install`",
)
NOT_INSTALLED = refusal(
    "not-installed", "farmd", "it is not installed on this server", "To delete what it has left, add --purge"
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
