# SPDX-License-Identifier: Apache-2.0
"""Why a change of the accounts is refused."""

from farmd.findings.finding import refusal

ACCOUNT_OF_OTHER_KIND = refusal(
    "account-exists",
    "user {name}",
    "it is the account of a {kind}, whose {secret} would stop working",
    "Choose another name, or first run `farmctl user remove {name}`",
)
LAST_ADMIN = refusal(
    "last-admin", "this change", "nobody would be an admin any more", "Make somebody else an admin first"
)
ACCOUNT_EXISTS = ACCOUNT_OF_OTHER_KIND.variant(
    about="{name}", text="an account of this name exists already", remedy="Press Change in its line"
)
