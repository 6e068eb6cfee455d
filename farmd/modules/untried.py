# SPDX-License-Identifier: Apache-2.0
"""A check that was added to a started module, or changed, is *untried* until it has passed once on this node.

farmd reports an untried check, but does not act on it: a typo in a check must not end a healthy application. The
module's file remembers this, so that neither a reboot nor a standby's takeover makes a mistaken check count.
"""

from __future__ import annotations

import hashlib
from collections.abc import Set
from contextlib import suppress
from dataclasses import fields, replace

from farmd.base.lack import may_be_gone
from farmd.config.module.check_names import full_name
from farmd.config.module.values import CheckKind, CheckPhase, ModuleAction, ModuleCheck, ModuleConfig
from farmd.modules.memory import MemoryFile, content_of

_PACE = ("interval_s", "rise", "fall", "sets_weight")
"""These settings cannot make a passing check fail, so a check stays the same check if they change."""


class UntriedChecks:
    """The untried checks of one module."""

    def __init__(self, config: ModuleConfig, file: MemoryFile) -> None:
        self._config, self._file = config, file
        self._digests: dict[str, str] = {}
        self.resources: frozenset[str] = frozenset()
        """The resources that the untried checks set."""

    def begin(self, broken: Set[str] = frozenset()) -> None:
        """Find the added or changed checks that have never passed on this node, and save them in the module's state
        file.

        Their resource names are left in `resources`. `broken` names the checks that cannot be built. They have never
        passed, though release 80bd2e1d ran the application without them: an upgrade must not stop that.
        """
        config, before = self._config, self._file.now
        self._digests = {
            check.resource: _check_digest(check, config)
            for check in config.checks
            # These are the application.
            if not (check.kind is CheckKind.SERVICE and check.target in config.services)
            if check.kind is not CheckKind.OCF
        }
        known, new_counts = before.checks or {}, before.checks is None or not before.wanted
        # Also in a new module: a node that has never had the certificate has an error, not one that expires soon.
        passive = (check for check in config.checks if check.action is ModuleAction.NONE)
        watching = {check.resource for check in passive if check.certificate_s is not None}
        untried = set()
        for check in config.checks:  # Release 43bfc5d9 knew a check without `name` by its full name.
            former = _check_digest(replace(check, name=full_name(check.kind, check.target)), config)
            if former in known and check.resource in self._digests:
                known = {self._digests[check.resource]: known[former], **known}
        for name, digest in self._digests.items():
            if not known.get(digest, new_counts and name not in watching):
                untried.add(name)
        if config.floating:  # Such a check may fail on a standby for good, and must keep the VIP away from it.
            untried -= {check.resource for check in config.checks if check.phase is CheckPhase.BEFORE}
        if before.wanted:
            untried |= broken & {check.resource for check in config.checks if check.phase is CheckPhase.RUNNING}
        self._store_untried(frozenset(untried))

    def passed(self, resources: Set[str]) -> None:
        """Record that the checks of `resources` have passed, so that farmd acts on them from now on."""
        if self.resources & resources:
            self._store_untried(self.resources - resources)

    def _store_untried(self, resources: frozenset[str]) -> None:
        """Set `resources` as the new checks that have never passed, and save that in the module's state file."""
        self.resources = resources
        checks = {digest: name not in resources for name, digest in self._digests.items()}
        if checks != self._file.now.checks:
            self._file.write(replace(self._file.now, checks=checks))


def _check_digest(check: ModuleCheck, config: ModuleConfig) -> str:
    """Return a digest of a check's settings and script, by which a changed check is recognized.

    Defaults are left out, so that a version of farmd with one more setting finds the same digest.
    """
    settings = [
        f"{setting.name}={value}"
        for setting in fields(check)
        if (value := getattr(check, setting.name)) != setting.default and setting.name not in _PACE
    ]
    digest = hashlib.sha256("\n".join(sorted(settings)).encode())
    if check.kind is CheckKind.SCRIPT:
        with may_be_gone(), suppress(IsADirectoryError, NotADirectoryError, ValueError):
            digest.update(content_of(config.scripts / check.target))
    return digest.hexdigest()[:16]
