# SPDX-License-Identifier: Apache-2.0
"""Notes in `status` what a cluster that works still lacks: a backup, and somebody who would be told of a problem."""

from __future__ import annotations

from farmd.base.findings.catalogue.notes import NO_BACKUP, NOBODY_TOLD
from farmd.base.findings.finding import Finding
from farmd.base.phrases import some_of
from farmd.config.farm.values import FarmConfig
from farmd.config.module.cluster_backup import backup_module
from farmd.config.module.values import ModuleConfig
from farmd.daemon.runtime.controller import Controller, ControllerStatus
from farmd.host import root_mail
from farmd.host.launch import Launcher
from farmd.status.stories.notice import goes_to_root


class StatusNotes(Controller):
    """Puts the notes into this node's status as data. They are no problems, so they count for no verdict."""

    name = "notes"

    def __init__(self, config: FarmConfig, launcher: Launcher) -> None:
        super().__init__()
        self._config, self._launcher = config, launcher
        self._of_backups = backup_notes(config)

    async def show(self) -> ControllerStatus:
        """Return the notes. A mail server counts as soon as it is installed."""
        notes = list(self._of_backups)
        if goes_to_root(self._config.notify) and not root_mail.is_possible(self._launcher):
            notes.append(NOBODY_TOLD(mute_nodes=[self._config.me.name]))
        return ControllerStatus([note.as_problem() for note in notes])


def backup_notes(config: FarmConfig) -> list[Finding]:
    """Return the note that names the modules whose mirror or uploads have no backup, if there are any."""
    if backup_module(config.modules):
        return []
    mirrored = [module.name for module in config.modules if _lacks_backup(module)]
    backups = [module.pair.backup for module in config.modules if module.pair and module.pair.backup]
    with_uploads = [] if any(backup.shared for backup in backups) else [folder.module for folder in config.uploads]
    names = sorted({*mirrored, *with_uploads}.difference(config.backed_up_elsewhere))
    if not names:
        return []
    return [NO_BACKUP(names=some_of(names), modules=names)]


def _lacks_backup(module: ModuleConfig) -> bool:
    """Return whether `module` has a mirror without a backup command, and is not declared a mere cache."""
    is_cache = bool(module.rules) and all(str(rule.ports[0]) in module.disposable for rule in module.rules)
    return module.pair is not None and module.pair.backup is None and not is_cache
