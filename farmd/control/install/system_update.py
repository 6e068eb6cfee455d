# SPDX-License-Identifier: Apache-2.0
"""The shell scripts of `farmctl patch --update`: one updates a node's packages, and one reports what is left to do.

They are sent to each node as a patch's command, so they also work on an older farmd, and while Python is replaced.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from textwrap import indent

from farmd.host.installing import APT_GET

_HAS_APT = "[ -e /etc/debian_version ] && command -v apt-get >/dev/null"

UPDATE_SCRIPT = f"""\
set -e
# farmd's own package is left to `farmctl upgrade`, which checks the new version and can go back.
if {_HAS_APT}; then
    # The node has no clients, so needrestart may restart the services that have old libraries.
    export DEBIAN_FRONTEND=noninteractive APT_LISTCHANGES_FRONTEND=none NEEDRESTART_MODE=a
{indent(APT_GET, "    ")}\
    # apt does not wait for the lock of its lists, which its daily timer may hold after a boot.
    apt_get update --error-on=any || {{ sleep 15; apt_get update --error-on=any; }}
    farmd=$(dpkg-query --show --showformat='${{db:Status-Status}} farmd=${{Version}}' farmd 2>/dev/null || true)
    case $farmd in "installed "*) farmd=${{farmd#* }} ;; *) farmd= ;; esac
    # A new kernel is a new package. Unlike full-upgrade, this removes none.
    apt_get upgrade --with-new-pkgs $farmd
elif command -v dnf >/dev/null; then
    dnf --assumeyes upgrade --refresh --exclude=farmd
else
    echo "This node has neither apt nor dnf. Give farmctl patch the command that updates it" >&2
    exit 127
fi
"""

REPORT_SCRIPT = rf"""
exec 2>/dev/null
{{
    find /etc -name '*.dpkg-dist' -o -name '*.ucf-dist' -o -name '*.rpmnew' -o -name '*.rpmsave'
    if {_HAS_APT}; then
        dpkg-query --show --showformat='${{Conffiles}}\n' | sed -nE 's/^ (.*) [0-9a-f]{{32}}$/\1.dpkg-dist/p'
    else
        rpm --query --all --configfiles | sed 's/.*/&.rpmnew\n&.rpmsave/'
    fi
}} | sort -u | while IFS= read -r file; do [ ! -e "$file" ] || printf 'file %s\n' "$file"; done
booted=$(TZ=UTC systemctl show --property=UserspaceTimestamp --value)
booted=${{booted:-@$(sed -n 's/^btime //p' /proc/stat)}}
# Debian's kernels write no reboot-required unless unattended-upgrades is installed.
if [ -e /run/reboot-required ] || find /boot -maxdepth 1 -name 'vmlinu[xz]-*' -newerct "$booted" | grep -q .; then
    echo reboot yes
elif {_HAS_APT}; then
    echo reboot no
elif dnf needs-restarting --help | grep -q -e --services; then  # A plugin: its 1 may also mean that it is missing.
    if dnf needs-restarting --reboothint >/dev/null; then echo reboot no; else echo reboot yes; fi
fi
"""
"""It prints a line `file PATH` for each version of a configuration file that is not in use, and `reboot yes|no`."""


@dataclass(frozen=True, slots=True)
class UpdateReport:
    """The work that an update has left to a node's administrator."""

    unmerged_files: list[str] = field(default_factory=list)
    """The other versions of edited configuration files, such as `/etc/nginx/nginx.conf.dpkg-dist`."""
    needs_reboot: bool | None = None
    """None if the node cannot tell."""


def parse_report(lines: Iterable[str]) -> UpdateReport:
    """Parse the `lines` that `REPORT_SCRIPT` has printed."""
    files, needs_reboot = [], None
    for line in lines:
        key, _, value = line.partition(" ")
        if key == "file":
            files.append(value)
        elif key == "reboot":
            needs_reboot = value == "yes"
    return UpdateReport(files, needs_reboot)
