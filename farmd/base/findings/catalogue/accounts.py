# SPDX-License-Identifier: Apache-2.0
"""Why a change of the accounts, a login or a session is refused."""

from farmd.base.errors import BadRequest, NotFound, NotPermitted
from farmd.base.findings.catalogue.api import WRONG_TYPE
from farmd.base.findings.finding import refusal

ACCOUNT_OF_OTHER_KIND = refusal(
    "account-exists",
    "user {name}",
    "it is the account of a {kind}, whose {secret} would stop working",
    "Choose another name, or first run `farmctl user remove {name}`",
)
LAST_ADMIN = refusal(
    "last-admin",
    "this change",
    "no person would be an admin any more",
    "Make another person an admin first, or run farmctl on a node",
)
NOT_A_USER_NAME = WRONG_TYPE.variant(
    about="name", text="{text} is not a valid name", remedy="Use up to 64 lower-case letters, digits, and . _ @ -"
)
NO_SUCH_USER = refusal(
    "no-such-user",
    "user {name}",
    "there is no such user",
    "See `farmctl user list`{may_add:?, or add it with `user add`}",
    raises=NotFound,
)
NO_ACCOUNT_FOR_LOGIN = NO_SUCH_USER.variant(
    text="there is no account of that name", remedy="An administrator can add it", raises=NotPermitted
)
USERS_UNREADABLE = refusal(
    "users-unreadable",
    "the list of users",
    "it cannot be read ({cause})",
    "Copy it from another node",
    raises=BadRequest,
)
SIGN_OUTS_UNREADABLE = USERS_UNREADABLE.variant(about="the list of ended sessions")
PASSWORD_TOO_SHORT = refusal(
    "password-too-short",
    "password",
    "it has less than {least} characters",
    "Choose a longer one, such as a sentence",
    raises=BadRequest,
)
TOO_MANY_LOGINS = refusal(
    "too-many-logins",
    "login",
    "{count} passwords were wrong",
    "Wait {left_s:.0f} s, then try again",
    raises=NotPermitted,
)

PASS_OF_OTHER_KEY = refusal(
    "pass-invalid",
    "your access pass",
    "it was not made with this cluster's key",
    "Log in again; between nodes: compare farm.key on both",
    raises=NotPermitted,
)
PASS_UNCHECKABLE = PASS_OF_OTHER_KEY.variant(
    text="this node cannot check it", remedy="Send `Authorization: Bearer PASS`"
)
PASS_EXPIRED = refusal(
    "pass-expired",
    "your access pass",
    "the clocks of the two nodes are {age_h:.1f} h apart, or the request is that old",
    "Log in again; between nodes: set their clocks (`timedatectl`)",
    raises=NotPermitted,
)
API_TOKEN_INVALID = refusal(
    "api-token-invalid",
    "your token",
    "it is not valid any more",
    "Make another one with `farmctl user token`",
    raises=NotPermitted,
)
API_TOKEN_EXPIRED = API_TOKEN_INVALID.variant(
    text="it has expired at {at}", remedy="Make another one with `farmctl user token {name}`"
)
TOKEN_ONLY_DEPLOYS = refusal(
    "token-only-deploys",
    "your token",
    "it may only deploy the application {application}",
    "Use another token, or farmctl on a node",
    raises=NotPermitted,
)
TOKEN_OF_APPLICATION = ACCOUNT_OF_OTHER_KIND.variant(
    text="a token that may only deploy {application} has no role",
    remedy="Leave the role out. For a token with one, choose another name, or first run `farmctl user remove {name}`",
)
NOT_AN_APPLICATION = NOT_A_USER_NAME.variant(about="application", remedy="Give the `name` from its farm-app.toml")
SESSION_INVALID = refusal(
    "session-invalid", "your session", "it is not valid any more", "Log in again", raises=NotPermitted
)
SESSION_SIGNED_OUT = SESSION_INVALID.variant(text="you have signed out")
RIGHTS_CHANGED = SESSION_INVALID.variant(text="your role changed while you waited", remedy="Ask again")
SESSION_WITHOUT_CLUSTER = SESSION_INVALID.variant(text="this server is not in a cluster", remedy="Ask another node")
TICKET_UNCHECKABLE = SESSION_INVALID.variant(about="your ticket", text="this node cannot check it")
SESSION_EXPIRED = refusal("session-expired", "your session", "it has expired", "Log in again", raises=NotPermitted)
SESSION_IDLE = SESSION_EXPIRED.variant(text="nobody has used it for {idle_min} minutes")
TICKET_EXPIRED = SESSION_EXPIRED.variant(about="your ticket", text="it is too old")
