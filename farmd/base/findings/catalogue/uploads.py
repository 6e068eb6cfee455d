# SPDX-License-Identifier: Apache-2.0
"""Why an application's archive is not taken over HTTPS, or not deployed."""

from farmd.base.errors import BadRequest, NotFound
from farmd.base.findings.finding import refusal

UPLOAD_TOO_LARGE = refusal(
    "upload-invalid",
    "the upload",
    "it has {size}, and farmd takes at most {most}",
    "Leave out what `prepare` builds, such as node_modules",
    raises=BadRequest,
)
UPLOAD_EMPTY = UPLOAD_TOO_LARGE.variant(
    text="it is empty", remedy="Send a tar or zip archive as the body, as `curl --data-binary @FILE` does"
)
UPLOAD_TOO_SLOW = UPLOAD_TOO_LARGE.variant(
    text="it did not arrive within {within_min:g} minutes", remedy="Nothing has changed. Send a smaller archive"
)
UPLOAD_CUT_OFF = UPLOAD_TOO_LARGE.variant(text="it was cut off", remedy="Nothing has changed. Send it again")
UPLOAD_WITHOUT_ROOM = refusal(
    "upload-without-room", "the upload", "{me} has too little room in {folder}", "Make room there, or ask another node"
)
UPLOAD_UNDER_WAY = refusal(
    "upload-under-way", "the upload", "{me} is receiving another one for {application}", "Try again when that has ended"
)
NO_SUCH_UPLOAD = refusal(
    "no-such-upload",
    "deployment {deployment}",
    "no such archive of {application} was uploaded to {me}",
    "Ask the node that has got the archive",
    raises=NotFound,
)
REMOTE_TOKEN_MISSING = refusal(
    "api-token-missing",
    "the deployment over HTTPS",
    "farmctl has no token for it",
    "Set FARMCTL_TOKEN, or give --token-file. `farmctl user token NAME --app APP` on a node makes one",
    raises=BadRequest,
)
UPLOADED_DEPLOYMENT_FAILED = refusal(
    "uploaded-deployment-failed",
    "the deployment of {application}",
    "it has ended without success",
    "See `farmctl status {application}` on a node",
)
