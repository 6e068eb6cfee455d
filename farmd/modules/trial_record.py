# SPDX-License-Identifier: Apache-2.0
"""A standby's record of its drills, and when the next one is due. Pure. Times are seconds since 1970."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

_DAY_S = 86400.0
_FIRST_RETRY_S = 30.0
_LAST_RETRY_S = 900.0
_REST_FACTOR = 10
"""In the long run, automatic drills take at most one part in so many of the time."""
_LEAST_COST_S = 30.0
"""A shorter drill counts as this long, because it also pauses the primary's writes."""
_CREDIT_S = 7200.0
"""So much rest may be put off, so that an operator who tries several settings gets each answer at once."""


@dataclass(frozen=True, slots=True)
class TrialRecord:
    """The drills of one module on one node. Its texts follow the module's name in a sentence."""

    began_s: float = 0.0
    is_automatic: bool = False
    """Nobody has asked for the last drill."""
    trying: Mapping[str, str] = field(default_factory=dict)
    """The fingerprints (`stamps`) of the drill that runs."""
    stamps: Mapping[str, str] = field(default_factory=dict)
    """Fingerprints of what the last drill has tested, by subject. Empty if another drill is due."""
    ended_s: float = 0.0
    text: str = ""
    misses: int = 0
    """The number of drills in a row that have not passed."""
    passed_s: float = 0.0
    failure: str = ""
    """Why the application would not serve. A drill that could not be made does not clear this."""
    paths: tuple[str, ...] = ()
    """The files that the application has complained about."""
    rested_s: float = 0.0
    """The time at which the rest that is owed for all drills so far will be over."""
    impossible: str = ""
    """Why the module can have no drill."""
    makes_backup: bool = False
    """The drill that runs begins with a backup."""
    is_drill: bool = True
    """False if the run only makes a backup."""
    lacks_data: bool = False
    """The application has answered in the last drill, but the primary has data that the clone lacked."""
    has_served: bool = False
    """The application has really run on this node."""

    def has_changed(self, stamps: Mapping[str, str]) -> bool:
        """Return whether the fingerprints `stamps` of what a drill would test differ from the last drill's.

        A subject that either side lacks is no change. The result is True if no fingerprints are stored.
        """
        return not self.stamps or any(self.stamps.get(name, stamp) != stamp for name, stamp in stamps.items())

    def is_due(self, now_s: float, stamps: Mapping[str, str], *, is_daily: bool) -> bool:
        """Return whether an automatic drill should begin: a day has passed, `stamps` have changed, or a retry is due.

        `stamps` are the fingerprints of what a drill would test. The day counts only with `is_daily`, which says that
        no time of day is set. Changes and retries wait while earlier drills have taken too much time.
        """
        age_s = now_s - self.began_s
        if age_s < 0 or (is_daily and age_s >= _DAY_S):  # Negative: the clock was set back.
            return True
        if self.has_changed(stamps):
            return self.rested_s - now_s <= _CREDIT_S
        retry_s = min(_FIRST_RETRY_S * self.misses**2, _LAST_RETRY_S)
        # Retries leave half of the credit for the drill after the repair.
        is_worth_retry = self.misses > 0 and not self.lacks_data  # A stamp tells when those data are mirrored.
        return is_worth_retry and now_s - self.ended_s >= retry_s and self.rested_s - now_s <= _CREDIT_S / 2

    def charged(self, now_s: float) -> TrialRecord:
        """Return this drill record with the rest period added that the drill ending at `now_s` has earned.

        The rest is ten times the drill's duration, and delays later automatic drills. A drill that a person has asked
        for adds none.
        """
        if not self.is_automatic:
            return self
        if not 0 <= now_s - self.began_s < _DAY_S:  # The clock was set meanwhile.
            return replace(self, rested_s=0.0)
        rest_s = _REST_FACTOR * max(now_s - self.began_s, _LEAST_COST_S)
        owed_s = self.rested_s if self.rested_s <= now_s + _DAY_S else 0.0  # Only a wrong clock has said more.
        return replace(self, rested_s=min(max(owed_s, self.began_s) + rest_s, now_s + _DAY_S))

    def passed(self, now_s: float, text: str) -> TrialRecord:
        """Return the drill record after a drill that has passed at `now_s`. `text` describes its result."""
        return replace(self, ended_s=now_s, text=text, misses=0, passed_s=now_s, failure="", paths=(), lacks_data=False)

    def missed(self, now_s: float, text: str, *, is_failure: bool) -> TrialRecord:
        """Return the drill record after a drill that has failed (`is_failure`), or could not be made.

        `text` describes the result. A drill that could not be made keeps the earlier failure.
        """
        failure = text if is_failure else self.failure
        return replace(self, ended_s=now_s, text=text, misses=self.misses + 1, failure=failure, lacks_data=False)

    def answered_without_data(self, now_s: float, text: str) -> TrialRecord:
        """Return the drill record after a drill in which the application has served, though not with all its data.

        `text` describes the result. Such a drill does not count as passed.
        """
        return replace(self.passed(now_s, text), misses=self.misses + 1, passed_s=0.0, lacks_data=True)

    def served(self) -> TrialRecord:
        """Return the drill record for a node that now serves as primary, so that a new drill is due on the standby
        later.

        If the last drill had not passed, the results are cleared: serving refutes the failure.
        """
        if self.misses:
            return TrialRecord(rested_s=self.rested_s, has_served=True)
        return replace(self, stamps={}, has_served=True)

    def ruled_out(self, now_s: float, text: str, cause: str) -> TrialRecord:
        """Return the drill record of a module that can have no drill for `cause`. Earlier results no longer count."""
        return TrialRecord(began_s=now_s, stamps=self.stamps, text=text, impossible=cause, has_served=self.has_served)
