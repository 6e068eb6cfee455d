# SPDX-License-Identifier: Apache-2.0
"""Why a register cannot be read or changed: on the voters, on a witness, or in a store."""

from farmd.base.errors import BadRequest, FarmError, PeerError
from farmd.base.findings.finding import refusal

NO_MAJORITY_ANSWERS = refusal(
    "register-unreachable",
    "the primary record",
    "no majority answers ({cause})",
    "Start the nodes that are off, and make sure that these TCP ports are open between all nodes. "
    "If most voters are lost for good, run `farmctl recover`",
    runbook="no-quorum#the-tiebreaker-is-down",
    raises=PeerError,
)
WITNESS_SILENT = NO_MAJORITY_ANSWERS.variant(
    text="the witness does not answer ({cause})",
    remedy="Check that address. Start the witness, open its TCP port, and see that its disk takes writes",
)
WITNESS_HAS_OTHER_KEYS = WITNESS_SILENT.variant(
    remedy="Give the witness and both nodes their folders from the same `farmctl mirror keygen`"
)
STORE_SILENT = NO_MAJORITY_ANSWERS.variant(
    about="the store {place}",
    text="it does not answer ({cause})",
    remedy="Check that both nodes reach it, and that its credentials are right",
)
REGISTER_CONTENDED = refusal(
    "register-contended",
    "the voters",
    "somebody else changed the primary record at the same time",
    "Try it again",
    raises=PeerError,
)
VOTE_FAILED = refusal(
    "vote-failed",
    "the primary record",
    "{cause}",
    "Fix that, then try again",
    runbook="no-quorum#the-tiebreaker-is-down",
    raises=FarmError,
)
VOTER_DISK_FAILED = VOTE_FAILED.variant(remedy="Repair that disk")
CREDENTIALS_MALFORMED = refusal(
    "store-credentials-unusable",
    "{path}:{line}",
    "this is not `name: value`",
    "Write `id: ...` and `secret: ...`",
    runbook="tiebreaker",
    raises=BadRequest,
)
CREDENTIALS_NOT_INCLUDED = CREDENTIALS_MALFORMED.variant(
    about="include", text="{cause}", remedy="Write that file on both nodes"
)
