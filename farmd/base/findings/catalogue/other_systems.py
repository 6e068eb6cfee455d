# SPDX-License-Identifier: Apache-2.0
"""Findings about systems that farmd talks to: identity providers, mail servers, webhooks."""

from farmd.base.errors import BadRequest, FarmError, NotPermitted, PeerError
from farmd.base.findings.finding import refusal

NAME_CLAIM_MISSING = refusal(
    "openid-name-missing",
    "login",
    "the provider tells no {claim}, neither in the ID token nor at UserInfo",
    "Let the provider release that claim, or use another `claim` in {file}",
    runbook="watch#the-console",
    raises=NotPermitted,
)
EMAIL_NOT_VERIFIED = NAME_CLAIM_MISSING.variant(
    text="the provider does not vouch for {name}",
    remedy="Let it send email_verified (Entra ID: xms_edov), or use another `claim` in {file}",
)
USERINFO_OF_ANOTHER = NAME_CLAIM_MISSING.variant(
    text="the provider's UserInfo is about another person than its ID token", remedy="Sign in again"
)
ACCOUNT_OF_ANOTHER = refusal(
    "openid-account-taken",
    "user {name}",
    "the account belongs to another person at the provider",
    "If it is yours now, an administrator runs `farmctl user remove {name}` and adds it again",
    runbook="watch#the-console",
    raises=NotPermitted,
)
OWNERS_UNREADABLE = refusal(
    "openid-owners-unreadable",
    "{file}",
    "it cannot be read ({cause})",
    "Sign in with a password, or remove that file: the other nodes have its content",
    runbook="watch#the-console",
    raises=BadRequest,
)
ID_TOKEN_UNREADABLE = refusal(
    "openid-token-invalid",
    "login",
    "the provider's ID token cannot be read ({cause})",
    "See `issuer` in {file}",
    runbook="watch#the-console",
    raises=NotPermitted,
)
ID_TOKEN_OF_OTHER_LOGIN = ID_TOKEN_UNREADABLE.variant(
    text="the provider's ID token is for another login, or too old", remedy="Sign in again"
)
PROVIDER_UNREACHABLE = refusal(
    "openid-provider-unusable",
    "{host}",
    "it does not answer as a provider does: {cause}",
    "Try again",
    runbook="watch#the-console",
    raises=PeerError,
)
PROVIDER_OF_OTHER_ISSUER = PROVIDER_UNREACHABLE.variant(
    about="{issuer}", text="it names another issuer, or no https:// address", remedy="See `issuer` in {file}"
)
PROVIDER_REFUSES = refusal(
    "openid-provider-refuses",
    "{host}",
    "it says {status}{said:? {said}}",
    "Sign in again; see {file}",
    runbook="watch#the-console",
    raises=FarmError,
)
PROVIDER_DENIES_LOGIN = PROVIDER_REFUSES.variant(
    about="login", text="your company's account says {said}", remedy="Try again", raises=NotPermitted
)

MAIL_NOT_SENT = refusal(
    "mail-not-sent",
    "mail server {server}",
    "the mail could not be sent: {cause}",
    "Look at `smtp` in the table [notify] of farm.toml",
    runbook="monitoring",
    raises=PeerError,
)
RECIPIENTS_REFUSED = refusal(
    "mail-recipients-refused",
    "mail server {server}",
    "it took the mail, but not for {recipients}",
    "Look at `mail` in the table [notify] of farm.toml, and at the mail server's rules for relaying",
    runbook="monitoring",
    raises=PeerError,
)
WEBHOOK_FAILED = refusal(
    "webhook-failed",
    "webhook {host}",
    "it did not take the message: {cause}",
    "Look at `webhooks` in the table [notify] of farm.toml",
    runbook="monitoring",
    raises=PeerError,
)
