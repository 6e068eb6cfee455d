# SPDX-License-Identifier: Apache-2.0
"""The secrets of applications. No text here gets a value, or a word that might be one."""

from farmd.base.errors import BadRequest, FarmError, NotFound
from farmd.base.findings.finding import error, refusal, warning

SECRETS_AWAITED = error(
    "secrets-awaited",
    "{node} has not got the applications' secrets yet, so {module} waits there",
    "It asks the other nodes again and again. See `systemctl status farm-web` on them",
    after_s=10.0,
)
SECRETS_UNCONFIRMED = SECRETS_AWAITED.variant(
    text="{node} was away, and has not yet asked the other nodes whether the secrets of {module} have changed"
)
SECRETS_NOT_HERE = refusal(
    "secrets-not-here",
    "{node}",
    "it has not got the cluster's secrets yet",
    "Run the command on another node, or bring the other nodes back",
)
SECRETS_OUTDATED = warning(
    "secrets-outdated",
    "{module} runs with old secrets on {node}, and gets clients there only if no other node can serve them",
    "farmd restarts it, one node at a time",
)
SECRETS_NOT_WRITTEN = error(
    "secrets-not-written",
    "{node} cannot write the secrets of {module}: {cause}",
    "Make room on that disk. farmd tries again by itself",
)
SECRETS_UNREADABLE = refusal(
    "secrets-unreadable",
    "the list of secrets",
    "it is damaged",
    "farmd fetches it from another node",
    raises=BadRequest,
)
NOT_A_SECRET_NAME = refusal(
    "secret-invalid",
    "the secret's name",
    "it must have only letters, digits and _, and begin with no digit",
    "Give only the name. farmctl asks for the value, because other users can read a command line",
    raises=BadRequest,
)
SECRET_NAME_RESERVED = NOT_A_SECRET_NAME.variant(
    about="secret {name}", text="farmd sets this variable itself", remedy="Leave it out"
)
SECRET_NOT_TEXT = NOT_A_SECRET_NAME.variant(
    about="secret {name}",
    text="its value is not UTF-8 text, or has a zero byte or a byte order mark",
    remedy="Encode it with `base64`, and let the application decode it",
)
SECRET_EMPTY = NOT_A_SECRET_NAME.variant(
    about="secret {name}",
    text="no value was given",
    remedy="Type or pipe one. `--unset` removes the secret, and an env file can set it to nothing",
)
SECRETS_TOO_LARGE = NOT_A_SECRET_NAME.variant(
    about="application {application}",
    text="its secrets would have more than {most_kib} KiB",
    remedy="Remove some with `--unset`",
)
ENV_FILE_EMPTY = NOT_A_SECRET_NAME.variant(about="{file}", text="it sets no variable", remedy="Name another file")
NO_SUCH_SECRET = refusal(
    "no-such-secret",
    "secret {name}",
    "{application} has no such secret",
    "See `farmctl module secret {application}`",
    raises=NotFound,
)
NO_SECRET_PROPOSAL = refusal(
    "secret-change-lost",
    "the new secrets of {application}",
    "the node has rebooted, or a day has passed, before farmd could use them, so the old ones stay",
    "Give the command again",
)
SECRET_CHANGE_UNDONE = refusal(
    "secret-change-undone",
    "the new secrets of {application}",
    "{cause}. The old secrets are back",
    "See `farmctl logs {application}`",
)
SECRET_CHANGE_DIED = SECRET_CHANGE_UNDONE.variant(
    about="the {what}",
    text="it has ended on {node} without a result. Unless all nodes had passed, they go back to the old secrets",
    remedy="Give the command again, when `farmctl status` is healthy",
    raises=FarmError,
)
