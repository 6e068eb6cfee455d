# SPDX-License-Identifier: Apache-2.0
"""Why a resync, a comparison or a checkpoint between a mirror's two nodes fails."""

from farmd.base.errors import BadRequest, FarmError, KernelError, PeerError
from farmd.base.findings.catalogue.agent import (
    PEER_FAILED,
    PEER_NOT_CONNECTED,
    RESYNC_INCOMPLETE,
    RESYNC_TIMED_OUT,
    VERIFY_INCONCLUSIVE,
)
from farmd.base.findings.catalogue.replica import SEE_LOG
from farmd.base.findings.finding import refusal, warning


class MustCompareAll(FarmError):
    """A resync from the log cannot make the replicas equal, so everything must be compared.

    Either an activity log does not name all differences, or the resync cannot find, read or send what the log names.
    """


class OtherEndFailed(PeerError):
    """The other end of a checksum run has failed, and has sent the reason. That says nothing about this end's disk."""


class SourceUnreadable(FarmError):
    """The primary's disk answers with an error for some files, so no resync can end."""


# ---- the activity log is not enough ----

LOG_SAYS_EVERYTHING = refusal(
    "full-resync-needed",
    "the activity log",
    "it says that anything may differ",
    "farmd will compare everything",
    runbook="replicas-differ#a-resync-is-stuck",
    raises=MustCompareAll,
)
TARGET_LOG_SAYS_EVERYTHING = LOG_SAYS_EVERYTHING.variant(about="the target's log")
FOLDER_TOO_LARGE = LOG_SAYS_EVERYTHING.variant(text="a directory has too many files for a resync from this log")
FOLDERS_TOO_DEEP = LOG_SAYS_EVERYTHING.variant(text="directories are nested too deeply for a resync from this log")
PATHS_NOT_FOUND = LOG_SAYS_EVERYTHING.variant(text="farmd cannot find the paths of {count} changed files")
PATHS_STILL_MISSING = LOG_SAYS_EVERYTHING.variant(text="farmd cannot find the paths of some changed files")
INODE_NOT_FOUND = LOG_SAYS_EVERYTHING.variant(text="{cause}")
PEER_LACKS_FILES = LOG_SAYS_EVERYTHING.variant(
    text="the peer lacks many files that it should have according to this log"
)
PEER_LACKS_FILE = LOG_SAYS_EVERYTHING.variant(
    about="the activity log: {path}", text="the log says that the peer has this file, but the peer lacks it"
)
SOURCE_FILE_UNREADABLE = LOG_SAYS_EVERYTHING.variant(about="this node's replica", text="a file cannot be read")
CHANGED_FILE_UNREADABLE = SOURCE_FILE_UNREADABLE.variant(text="a changed file or folder cannot be read")
PATH_TOO_LONG = LOG_SAYS_EVERYTHING.variant(
    about="{path}...",
    text="this path is too long to search it for hard links",
    remedy="On the primary, shorten that path to less than 4 KiB, or remove it. The resync is tried again",
)
LOG_RESYNC_GIVEN_UP = LOG_SAYS_EVERYTHING.variant(about="the {work}", text="{cause}", remedy=SEE_LOG)
"""Repeats in the agent what its data path has found."""

# ---- the peer ----

PEER_SENT_NONSENSE = refusal(
    "mirror-protocol-error",
    "the peer",
    "it sent {what} that cannot be read ({cause})",
    "Make sure that both run the same farmd",
    runbook="replicas-differ#a-resync-is-stuck",
    raises=PeerError,
)
FRAME_TOO_LARGE = PEER_SENT_NONSENSE.variant(text="it sent a frame that is too large")
FRAME_IS_NO_ANSWER = PEER_SENT_NONSENSE.variant(text="it sent something other than an answer")
FRAME_IS_NO_LOG = PEER_SENT_NONSENSE.variant(text="it did not send its activity log")
RESYNC_CONNECTION_LOST = PEER_NOT_CONNECTED.variant(
    about="the peer", text="the connection of the resync broke ({cause})", remedy="It is tried again"
)
CHECKPOINT_WITHOUT_PEER = PEER_NOT_CONNECTED.variant(
    about="the checkpoint", text="the peer was lost", remedy=SEE_LOG, raises=KernelError
)
LAST_ROUND_TIMED_OUT = RESYNC_TIMED_OUT.variant(
    text="its last round took longer than {within_s:g} s, the limit for freezing changes",
    remedy="It is tried again. If it never ends, {write_less}",
)
CHANGE_NOT_APPLIED = RESYNC_INCOMPLETE.variant(about="the resync", remedy="It is tried again", raises=PeerError)

# ---- this node's files ----

SOURCE_UNREADABLE = refusal(
    "resync-source-unreadable",
    "resync",
    "the primary's disk cannot read {names} ({cause}), the first is {path}",
    "Do not remove them: the other node may have the only good replica, and `status` there names its path. "
    "If they have not changed since the replicas were in sync, copy them from there over those on the "
    "primary. Then run `farmctl mirror resync {mirror}` and `switchover` on the primary. Nothing is lost that way",
    runbook="disk#a-failed-disk",
    raises=SourceUnreadable,
)
LOG_RESYNC_CANNOT_READ = RESYNC_INCOMPLETE.variant(
    about="the resync",
    text="this node's replica cannot be read ({cause})",
    remedy="See the kernel's log (`dmesg`)",
    raises=PeerError,
)

# ---- the checksum engine ----

PASS_FAILED = refusal("checksum-pass-failed", "{path}", "{cause}", "{remedy}", raises=FarmError)
PASS_CONNECTION_FAILED = PASS_FAILED.variant(raises=PeerError)
PASS_WITHOUT_DIRECTORY = PASS_FAILED.variant(remedy="Name a directory", raises=BadRequest)
PASS_FAILED_ON_PEER = PEER_FAILED.variant(about="{path}", remedy="{remedy}", raises=OtherEndFailed)
VERIFY_FOUND_TOO_MUCH = VERIFY_INCONCLUSIVE.variant(
    text="more than {count:,} names differed or could not be compared while both replicas were in use",
    remedy="Verify again when less is written. If this recurs, see `dmesg` on both nodes, and find out which replica "
    "is right: a resync overwrites the standby's",
    raises=FarmError,
)
OWN_FILES_IN_THE_WAY = warning(
    "own-files-in-the-way",
    "no resync begins, because node {number} has files of its own in {path}, and cannot set them aside: {cause}",
    "Fix that there. If you have saved them or do not need them, run `farmctl mirror resync {mirror} --give-up` there",
    runbook="replicas-differ#a-resync-is-stuck",
)
UNDO_LOG_UNUSABLE = warning(
    "resync-waits-for-undo-log",
    "the resync waits, because node {number} cannot keep its last consistent state in {place}: {cause}",
    "Fix that there: the resync then goes on by itself. If you cannot, run `farmctl mirror resync {mirror} --give-up` "
    "there: until the resync ends, only the primary then has a consistent replica",
    runbook="disk#a-full-disk",
)
UNDO_LOG_LACKS_ROOM = UNDO_LOG_UNUSABLE.variant(
    text="the resync waits, because node {number} has no room for it beside its last consistent state ({cause}). The "
    "file system of {place} has {free} free, and may need {needed} more",
    remedy="Make room there: the resync then goes on by itself. If that disk can never hold both, run "
    "`farmctl mirror resync {mirror} --give-up` there: until the resync ends, only the primary then has a consistent "
    "replica",
)
