# SPDX-License-Identifier: Apache-2.0
"""Why a call of the API over HTTPS gets no answer."""

from farmd.base.errors import AnswerLost, BadRequest, DaemonUnreachable, TimedOut
from farmd.base.findings.finding import refusal

NOT_AN_API_URL = refusal(
    "api-url-invalid",
    "the API's URL",
    "it must have the scheme https, a host and a port, and nothing else",
    "Write it like https://192.0.2.11:4807, and give the token as `token`",
    raises=BadRequest,
)
NOT_A_TOKEN = refusal(
    "api-token-malformed",
    "the API's token",
    "it has spaces or other characters that no token has",
    "Give only the last word of what `farmctl user token` has printed",
    raises=BadRequest,
)
CA_FILE_UNREADABLE = refusal(
    "api-ca-unreadable", "{file}", "it is no readable certificate ({cause})", "Copy /etc/farmd/ca.pem from a node"
)
NODE_UNTRUSTED = refusal(
    "api-untrusted",
    "{url}",
    "its certificate is not accepted ({cause}), so nothing was sent",
    "Name the node by its address, and give a current copy of its /etc/farmd/ca.pem as `ca_file`",
    raises=DaemonUnreachable,
)
NODE_UNREACHABLE = refusal(
    "api-unreachable",
    "{url}",
    "the connection failed ({cause})",
    "Check the address, and the port, which is 4807. See `systemctl status farm-web` there, or ask another node",
    raises=AnswerLost,
)
NODE_TIMED_OUT = refusal(
    "api-timed-out",
    "{url}",
    "it did not answer within {within_s:g} s{may_be_done:?; what you asked for may still be done}",
    "Ask another node, or wait longer with `timeout_s`",
    raises=TimedOut,
)
