# SPDX-License-Identifier: Apache-2.0
"""The certificates that people give to host names. No text here gets a part of a key."""

from farmd.base.errors import NotFound
from farmd.base.findings.catalogue.admin import CERTIFICATE_INVALID
from farmd.base.findings.catalogue.api import VALUE_MISSING, WRONG_TYPE
from farmd.base.findings.catalogue.proxy import PROXY_CERTIFICATE_EXPIRES
from farmd.base.findings.catalogue.secrets import SECRETS_NOT_WRITTEN, SECRETS_OUTDATED
from farmd.base.findings.finding import Severity, refusal

NO_CERTIFICATE_GIVEN = CERTIFICATE_INVALID.variant(
    text="the files have none in PEM format, or a damaged one",
    remedy="Give the file with the line BEGIN CERTIFICATE. Convert a .pfx with `openssl pkcs12 -noenc -in FILE`, "
    "a .p7b with `openssl pkcs7 -print_certs -in FILE`, and a binary .cer with `openssl x509 -inform der -in FILE`",
    runbook="proxy",
)
_UNFIT = NO_CERTIFICATE_GIVEN.variant
NO_KEY_GIVEN = _UNFIT(
    about="the key",
    text="the files have none in PEM format, or a damaged one",
    remedy="Name the key's file after the certificate's. It has a line like BEGIN PRIVATE KEY",
)
KEY_ENCRYPTED = _UNFIT(
    about="the key",
    text="it has a password, which no proxy could type at its start",
    remedy="Remove that with `openssl pkey -in KEY.pem -out PLAIN.pem`, and give the new file",
)
KEY_OF_OTHER_CERTIFICATE = _UNFIT(
    about="the key",
    text="it belongs to no certificate in the files",
    remedy="Give the key with which this certificate was requested",
)
CERTIFICATE_WEAK = _UNFIT(
    text="browsers or HAProxy would refuse the {part} of {subject}",
    remedy="Get one with RSA of at least 2048 bits or ECDSA with P-256 or P-384, signed with SHA-256 or better",
)
CERTIFICATE_HAS_EXPIRED = _UNFIT(text="it has expired at {at}", remedy="Give a renewed one")
CERTIFICATE_NOT_VALID_YET = _UNFIT(
    text="it is not valid before {at}", remedy="Give it then. If that time has passed, set this node's clock"
)
CERTIFICATE_LACKS_HOST = _UNFIT(
    text="it is for {names}, and not for {host}",
    remedy="Give one that has this name, or correct --host. A wildcard stands for exactly one label",
)
NOT_A_CERTIFICATE_HOST = WRONG_TYPE.variant(
    about="--host",
    text="{text} is not a host name",
    remedy="Write one such as shop.example.com or '*.example.com', without scheme, port or path",
)
CERTIFICATE_HOST_MISSING = VALUE_MISSING.variant(about="--host", text="no host name is given", remedy="Add --host NAME")
CERTIFICATE_FILE_MISSING = VALUE_MISSING.variant(
    about="{argument}", text="this file is missing", remedy="Write farmctl cluster certificate CHAIN.pem KEY.pem"
)
REMOVAL_WITH_CERTIFICATE = WRONG_TYPE.variant(
    about="--remove", text="it takes no files", remedy="Leave them out. To replace a certificate, leave --remove out"
)
NO_OWN_CERTIFICATE = refusal(
    "no-own-certificate",
    "{host}",
    "it has no certificate of your own{hosts:?; these names have one: {hosts}}",
    "Write the name as it was given to --host",
    runbook="proxy",
    raises=NotFound,
)

OWN_CERTIFICATE_EXPIRES = PROXY_CERTIFICATE_EXPIRES.variant(
    text="your certificate for {site} {days:?expires in about {days} days}{has_ended:?has expired}",
    remedy="Give a new one with `farmctl cluster certificate CHAIN.pem KEY.pem --host {option}`. If no site needs it: "
    "`farmctl cluster certificate --remove --host {option}`",
)
OWN_CERTIFICATE_EXPIRED = OWN_CERTIFICATE_EXPIRES.variant(severity=Severity.ERROR)
OWN_CERTIFICATES_NOT_WRITTEN = SECRETS_NOT_WRITTEN.variant(
    text="{node} cannot write the certificates of host names: {cause}"
)
OWN_CERTIFICATES_LOADING = SECRETS_OUTDATED.variant(
    text="the proxy of {node} waits for the certificates that this node may have missed", remedy="Wait some seconds"
)
