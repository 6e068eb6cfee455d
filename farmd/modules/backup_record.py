# SPDX-License-Identifier: Apache-2.0
"""What both nodes of a module remember of its backups, and when the next is due. Pure. Times are seconds since 1970."""

from __future__ import annotations

from dataclasses import dataclass, replace

from farmd.config.module.values import BackupSettings

_FIRST_RETRY_S = 60.0
_LAST_RETRY_S = 3600.0
"""Each try copies all data."""
_CLOCK_SLACK_S = 300.0


@dataclass(frozen=True, slots=True)
class BackupRecord:
    """The backups of one module."""

    wanted_s: int = 0
    """The time since which the module has had a backup command."""
    tries: int = 0
    command: str = ""
    """A digest of the command of the last try."""
    tried_s: int = 0
    """When the last try ended."""
    good_s: int = 0
    """The moment whose data the last good backup has; 0 if there is none."""
    took_s: int = 0
    failures: int = 0
    """In a row."""
    failure: str = ""
    is_held: bool = False
    """Nobody has confirmed the data of the new mirror. They may be an empty database beside an old repository."""

    def is_newer_than(self, other: BackupRecord) -> bool:
        """Return whether this record should replace `other`. Tries are compared first, as clocks may differ."""
        return self._rank() > other._rank()

    def _rank(self) -> tuple[int, int, bool, int]:
        """Return the sort key that decides which of two nodes' backup records is newer."""
        return (self.tries, self.tried_s, self.is_held, -self.wanted_s)

    def allowed(self, now_s: float) -> BackupRecord:
        """Return this backup record with backups allowed from `now_s`: an operator has confirmed a new mirror's data.

        The confirmation counts as a try, so that the peer adopts the record.
        """
        return replace(self, is_held=False, tries=self.tries + 1, wanted_s=int(now_s))

    def is_backup_due(self, settings: BackupSettings, command: str, now_s: float, utc_offset_s: float) -> bool:
        """Return whether a backup is due: none has succeeded since the last scheduled time, or the last try failed.

        One is also due if `command`, the digest of the backup command, has changed since the last try. `utc_offset_s`
        is the local time zone's offset, in which the schedule in `settings` is read.
        """
        hour, minute = map(int, settings.at.split(":"))
        scheduled_s = int(now_s) - (int(now_s) + utc_offset_s - 3600 * hour - 60 * minute) % settings.every_s
        is_current = scheduled_s <= self.good_s <= now_s + _CLOCK_SLACK_S
        return not is_current or bool(self.failures) or command != self.command

    def may_try(self, settings: BackupSettings, command: str, now_s: float) -> bool:
        """Return whether a backup may be tried now: False during the growing pause after a failed backup.

        `command` is the digest of the backup command. A changed command may be tried at once.
        """
        pause_s = min(_FIRST_RETRY_S * self.failures**2, _LAST_RETRY_S, settings.every_s)
        return command != self.command or not 0 <= now_s - self.tried_s < pause_s

    def is_overdue(self, settings: BackupSettings, now_s: float) -> bool:
        """Return whether the last good backup is older than 1.5 times the backup interval, plus the time that it took.

        Without a good backup, the age counts from when the module got its backup command.
        """
        return now_s - (self.good_s or self.wanted_s) > 1.5 * settings.every_s + self.took_s

    def succeeded(self, command: str, state_s: float, now_s: float) -> BackupRecord:
        """Return the backup record after a good backup that ended at `now_s`, and has the data of the time `state_s`.

        `command` is the digest of the backup command.
        """
        return BackupRecord(self.wanted_s, self.tries + 1, command, int(now_s), int(state_s), round(now_s - state_s))

    def failed(self, command: str, cause: str, now_s: float) -> BackupRecord:
        """Return the backup record after a backup that has failed, or could not be made, at `now_s` because of `cause`.

        `command` is the digest of the backup command. If it has changed, the count of failures starts anew.
        """
        failures = self.failures + 1 if command == self.command else 1
        tried = replace(self, tries=self.tries + 1, command=command, tried_s=int(now_s))
        return replace(tried, failures=failures, failure=cause)
