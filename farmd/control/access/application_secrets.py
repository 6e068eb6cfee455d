# SPDX-License-Identifier: Apache-2.0
"""The secrets of applications. Pure: every node has the same list, made equal by `merged`.

They are in no revision, because revisions are kept, compared and rolled back. The list has no earlier value.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field

from farmd.base.findings.catalogue.secrets import (
    NOT_A_SECRET_NAME,
    SECRET_NAME_RESERVED,
    SECRET_NOT_TEXT,
    SECRETS_TOO_LARGE,
    SECRETS_UNREADABLE,
)
from farmd.base.net.codec import from_json
from farmd.config.env_file import VARIABLE_NAME
from farmd.model.databases import LOGIN_PREFIX

FILE = "secrets.json"
MOST_BYTES = 120 << 10
"""Of all secrets of one application. The kernel starts no program with a variable of 128 KiB."""
_ALL = ""
"""The name of the entry that removes all earlier secrets of its application, also those that its node did not know."""
_NONCHARACTERS = "".join(chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF))
_REFUSED_BY_SYSTEMD = re.compile(f"[\0\ufeff\ud800-\udfff\ufdd0-\ufdef{_NONCHARACTERS}]")


@dataclass(frozen=True, slots=True)
class Secret:
    """One variable of one application. A removed one stays without a value, so that no node brings it back."""

    application: str
    name: str
    value: str | None = field(repr=False)
    changed_ns: int
    """Since 1970, and later than every change of the application's secrets that its node knew."""


Secrets = Mapping[str, Secret]
"""By `APPLICATION/NAME`."""
SecretChanges = Mapping[str, str | None]
"""New values by name. None removes a secret."""


def values_of(secrets: Secrets, application: str, changes: SecretChanges | None = None) -> dict[str, str]:
    """Return the values of the secrets of `application` by name, as they would be after `changes`."""
    values = {secret.name: secret.value for secret in secrets.values() if secret.application == application}
    return {name: value for name, value in (values | dict(changes or {})).items() if value is not None}


def check_changes(secrets: Secrets, application: str, changes: Mapping[str, object]) -> dict[str, str | None]:
    """Return those of `changes` that differ from the `secrets` of `application`.

    Raises BadRequest for a name or a value that would not reach a process unchanged. No error quotes a value.
    """
    present = values_of(secrets, application)
    differing: dict[str, str | None] = {}
    for name, value in changes.items():
        if not VARIABLE_NAME.fullmatch(name):
            raise NOT_A_SECRET_NAME.error()
        if name == "PORT" or (name.startswith("FARMD_") and not name.startswith(LOGIN_PREFIX)):
            raise SECRET_NAME_RESERVED.error(name=name)
        if value is not None and (not isinstance(value, str) or _REFUSED_BY_SYSTEMD.search(value)):
            raise SECRET_NOT_TEXT.error(name=name)
        if value != present.get(name):
            differing[name] = value
    after = values_of(secrets, application, differing)
    if sum(len(f"{name}={value}".encode()) for name, value in after.items()) > MOST_BYTES:
        raise SECRETS_TOO_LARGE.error(application=application, most_kib=MOST_BYTES >> 10)
    return differing


def changed_entries(secrets: Secrets, application: str, changes: SecretChanges, now_ns: int) -> dict[str, Secret]:
    """Return the entries whose merge into `secrets` makes the `changes` to `application`, even if clocks differ."""
    known_ns = [secret.changed_ns for secret in secrets.values() if secret.application == application]
    changed_ns = max(now_ns, max(known_ns, default=0) + 1)
    return {f"{application}/{name}": Secret(application, name, value, changed_ns) for name, value in changes.items()}


def removal_of(secrets: Secrets, application: str, now_ns: int) -> dict[str, Secret]:
    """Return the entry whose merge into `secrets` removes all secrets of `application`."""
    return changed_entries(secrets, application, {_ALL: None}, now_ns)


def merged(ours: Secrets, theirs: Secrets) -> dict[str, Secret]:
    """Merge two lists of secrets, keeping the later change of each. Ties break alike on all nodes."""
    newest = {}
    for key in sorted({*ours, *theirs}):
        versions = [secrets[key] for secrets in (ours, theirs) if key in secrets]
        newest[key] = max(versions, key=lambda secret: (secret.changed_ns, secret.value is None, secret.value or ""))
    removed_ns = {secret.application: secret.changed_ns for secret in newest.values() if secret.name == _ALL}
    return {key: secret for key, secret in newest.items() if secret.changed_ns >= removed_ns.get(secret.application, 0)}


def render(secrets: Secrets) -> str:
    """Serialize the secrets as JSON, for the disk and for other nodes. The inverse of `parse`."""
    return json.dumps([asdict(secrets[key]) for key in sorted(secrets)], indent=1) + "\n"


def parse(text: str) -> dict[str, Secret]:
    """Parse the JSON that `render` wrote. Raises BadRequest if it is no list of secrets."""
    try:
        secrets = from_json(list[Secret], json.loads(text), is_strict=True)
    except (ValueError, TypeError, KeyError, RecursionError):
        raise SECRETS_UNREADABLE.error() from None  # The cause may quote a value.
    for secret in secrets:
        is_named = re.fullmatch(r"\w[\w-]*", secret.application) and VARIABLE_NAME.fullmatch(secret.name or "_")
        if not is_named or _REFUSED_BY_SYSTEMD.search(secret.value or ""):
            raise SECRETS_UNREADABLE.error()
    return {f"{secret.application}/{secret.name}": secret for secret in secrets}
