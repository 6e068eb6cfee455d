# SPDX-License-Identifier: Apache-2.0
"""Writes this node's time zone into the new schedules of a change, so that each time is the same on all nodes."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from farmd.base.errors import ConfigError
from farmd.base.zones import local_zone
from farmd.config.edit import Set, edit, values_of
from farmd.control.revisions.files import ClusterFiles, StoredFile
from farmd.model.schedules import with_zone


def with_timer_zones(files: ClusterFiles, stored: ClusterFiles) -> ClusterFiles:
    """Return the `files` that a user has written, with the zones of their timers. `stored` are the present files."""
    modules, zone = dict(files.modules), local_zone()
    for path, file in files.modules.items():
        if path.partition("/")[2] != "module.toml" or file == stored.modules.get(path):
            continue
        stored_schedules = dict(_schedules(stored.modules.get(path)))
        edits = []
        for index, (name, written) in enumerate(_schedules(file)):
            schedule = with_zone(written, stored_schedules.get(name, ""), zone)
            if schedule != written:
                edits.append(Set(("timer", index, "schedule"), schedule))
        if edits:
            modules[path] = replace(file, data=edit(file.data.decode(), *edits, file=f"modules/{path}").encode())
    return replace(files, modules=modules)


def _schedules(module_toml: StoredFile | None) -> list[tuple[str, str]]:
    """Return the name and the schedule of each timer; none if the file has an error, which its reader reports."""
    if module_toml is not None:
        with suppress(ConfigError, UnicodeDecodeError, LookupError, TypeError):
            timers = values_of(module_toml.data.decode()).get("timer", ())
            return [(str(timer["name"]), str(timer["schedule"])) for timer in timers]
    return []
