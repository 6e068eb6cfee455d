# SPDX-License-Identifier: Apache-2.0
"""Errors of the API: callers, fields and names that a request gets wrong."""

from farmd.base.errors import BadRequest, FarmError, KernelError, NotFound, NotPermitted, Refused, TimedOut
from farmd.base.findings.finding import refusal

API_SOCKET_NOT_MADE = refusal(
    "api-socket-not-made",
    "API socket {path}",
    "cannot be made: {cause}",
    "Run farmd as root and make sure that the folder can be written",
    raises=KernelError,
)
_REQUEST = "{method} {path}"
NO_SUCH_PATH = refusal(
    "no-such-api-path",
    _REQUEST,
    "there is no such path",
    "Use a path below /v1/, as listed in the API reference",
    raises=NotFound,
)
WRONG_METHOD = refusal(
    "wrong-method", _REQUEST, "the path does not take this method", "Use {allowed}", raises=BadRequest
)
MALFORMED_REQUEST = refusal(
    "malformed-request", _REQUEST, "{cause}", "Correct the request and send it again", raises=BadRequest
)
INTERNAL_ERROR = refusal(
    "internal-error",
    _REQUEST,
    "farmd has a fault ({exception}: {cause})",
    "Report it with the traceback from `journalctl -u farmd`",
    raises=FarmError,
)
PASS_FOR_ANOTHER_REQUEST = refusal(
    "pass-for-another-request", "your access pass", "it is for another request", "Ask again", raises=NotPermitted
)
ROLE_TOO_LOW = refusal("role-too-low", _REQUEST, "{caller} may not do that", "{remedy}", raises=NotPermitted)
ALONE_NEEDS_ADMIN = refusal(
    "only-administrators",
    "--alone",
    "it can lose data, so only an administrator may use it",
    "Log in as somebody with the role {role}",
    raises=NotPermitted,
)
BODY_WITHOUT_LENGTH = refusal(
    "body-too-long",
    "request body",
    "it has no length, or is too long",
    "Send {most_bytes} bytes at most",
    raises=BadRequest,
)
BODY_TOO_LONG = BODY_WITHOUT_LENGTH.variant(
    text="it is longer than {most_bytes} bytes", remedy="Send a shorter one", raises=Refused
)
NO_SUCH_FIELD = refusal("no-such-field", "{name}", "there is no such field", "{known}", raises=BadRequest)
NO_SUCH_PARAMETER = NO_SUCH_FIELD.variant(text="there is no such parameter")
VALUE_MISSING = refusal("value-missing", "{name}", "it is missing", "Add it, a {expected}", raises=BadRequest)
CLIENT_MISSING = VALUE_MISSING.variant(about="client", remedy="Add ?client=IP, the address to explain")
VIP_OR_PORT_MISSING = VALUE_MISSING.variant(
    about="vip and vport", text="one of them is missing", remedy="Give both, or neither"
)
WRONG_TYPE = refusal("value-invalid", "{name}", "{value} is not a {expected}", "Give a {expected}", raises=BadRequest)
NOT_A_NUMBER = WRONG_TYPE.variant(text="{text} is not a {word}", remedy="Give a {span}")
NOT_AN_ADDRESS = WRONG_TYPE.variant(text="{text} is not an IP address", remedy="Give an IPv4 or IPv6 address")
NOT_A_PROTOCOL = WRONG_TYPE.variant(
    about="protocol", text="{text} is not a protocol of a rule", remedy="Give tcp or udp"
)
NOT_A_PACKET_KIND = WRONG_TYPE.variant(about="packet", text="there is no kind {text}", remedy="Give one of {known:,}")
IP_VERSIONS_DIFFER = WRONG_TYPE.variant(
    about="vip", text="it is IPv{vip_version}, the client is IPv{client_version}", remedy="Use one IP version"
)
NOT_A_TIME = WRONG_TYPE.variant(about="at", text="{at} is not a time of day", remedy="Give one such as 02:00")
DATA_NOT_BASE64 = WRONG_TYPE.variant(about="data", text="it is not base64", remedy="Send the file's bytes in base64")
PACKAGE_NOT_BASE64 = WRONG_TYPE.variant(
    about="package", text="it is not base64", remedy="Send the file's bytes in base64"
)
NOT_A_ROLE = WRONG_TYPE.variant(about="role", text="there is no role {word}", remedy="Give one of {known:,}")
NOT_A_MEMBER_CHANGE = WRONG_TYPE.variant(about="after", text="it names no change", remedy="Give one of {known:,}")
SEVERAL_CHANGES = WRONG_TYPE.variant(
    about="{changes}", text="these are several changes", remedy="Send one change at a time"
)
REVISION_UNREADABLE = WRONG_TYPE.variant(
    about="revision", text="it cannot be read: {cause}", remedy="Install the same farmd on all nodes"
)
NOT_A_REVISION = WRONG_TYPE.variant(
    about="place", text="its value does not identify a revision", remedy="Install the same farmd on all nodes"
)
NOT_A_STATE = WRONG_TYPE.variant(about="state", text="there is no state {state}", remedy="Give one of {known:,}")
NOT_A_RESOURCE = WRONG_TYPE.variant(
    about="resource", text="{resource} is not a resource name", remedy="Give class.id, such as custom.queue"
)
NOT_A_SEVERITY = WRONG_TYPE.variant(
    about="severity", text="there is no severity {severity}", remedy="Give one of {known:,}"
)
NOT_A_VIP = WRONG_TYPE.variant(about="vip", text="{vip} is not an IP address", remedy="Give the module's virtual IP")
NOT_A_PORT = WRONG_TYPE.variant(about="ports", text="{port} is not a port", remedy="Give ports such as 80 or 53/udp")
NOT_A_PORT_RANGE = NOT_A_PORT.variant(remedy="Write for example 80/tcp, or 8000-8010/udp6 for IPv6")
NOT_A_RATE = WRONG_TYPE.variant(
    about="rate_bytes_s", text="{rate_bytes_s} is not a valid rate", remedy="Give 0 or more bytes a second"
)
NOT_A_LOSS = WRONG_TYPE.variant(about="accept", text="there is no {word}", remedy="Give one of {known}")
OUT_OF_RANGE = refusal("out-of-range", "{name}", "{text} is out of range", "Give a {span}", raises=BadRequest)
OFFSET_OUT_OF_RANGE = OUT_OF_RANGE.variant(
    about="offset", text="{offset} is out of range", remedy="Send a package of farmd"
)
WEIGHT_OUT_OF_RANGE = OUT_OF_RANGE.variant(
    about="weight", text="{weight} is out of range", remedy="Give a whole number from 0 to {most}"
)
WITHIN_OUT_OF_RANGE = OUT_OF_RANGE.variant(
    about="within_seconds", text="{within_s} is out of range", remedy="Give a whole number from 0"
)
CONFIRM_OUT_OF_RANGE = OUT_OF_RANGE.variant(
    about="confirm_s", text="{confirm_s} is out of range", remedy="Give seconds, one day at most"
)
PACKET_ID_OUT_OF_RANGE = OUT_OF_RANGE.variant(
    about="id {identification}", text="IPv4 has 16 bits for it", remedy="Give a number up to 65535"
)
PEER_TOO_OLD = refusal(
    "peer-too-old",
    "the request to {node}",
    "farmd is too old to know the field {field}",
    "Give {node} the version of {me} with `farmctl upgrade`, then try again",
    runbook="reboot#upgrade-farmd",
    raises=BadRequest,
)
PASSED_ON_TWICE = refusal("passed-on-twice", "{path}", "a request can be passed on only once", "Ask the node itself")
PEER_TIMED_OUT = refusal(
    "peer-timed-out",
    "farmd on {node}",
    "it did not answer within {within_s:g} s",
    "See `journalctl -u farmd` there, or wait longer with --timeout",
    runbook="node-unhealthy",
    raises=TimedOut,
)
NO_AUTHORITY = refusal(
    "no-authority",
    "this cluster",
    "{authority} is missing: the cluster was not made by `farmctl init`, so nodes take no commands",
    "Give the command on the node itself",
)
NO_AUTHORITY_KEY = NO_AUTHORITY.variant(
    text="{file} is missing: the cluster was not made by `farmctl init`",
    remedy="Copy farm.toml and farm.key to the new server instead",
)
NO_SUCH_NODE = refusal("no-such-node", "node {name}", "the cluster has no such node", "It has {names}", raises=NotFound)
NO_SUCH_FARM_MEMBER = NO_SUCH_NODE.variant(text="the cluster has no such node")
NO_SUCH_MEMBER = NO_SUCH_NODE.variant(text="the cluster has no such node", remedy="See `farmctl status`")
NO_SUCH_GROUP = refusal(
    "no-such-group", "group {name}", "the cluster has no such group", "It has {names}", raises=NotFound
)
NO_SUCH_VIP = refusal("no-such-vip", "VIP {vip}", "the cluster has no such VIP", "It has {known}", raises=NotFound)
NO_VIP_OF_VERSION = NO_SUCH_VIP.variant(
    about="client {client}", text="there is no IPv{version} VIP", remedy="See `farmctl status` for the VIPs"
)
NO_SUCH_RULE = refusal(
    "no-such-rule",
    "{vip}:{vport}/{protocol}",
    "no rule serves it, so the filter drops its packets",
    "The cluster serves {served}",
    raises=NotFound,
)
NO_RULE_OF_VERSION = NO_SUCH_RULE.variant(
    about="client {client}",
    text="no {protocol} rule serves an IPv{version} VIP",
    remedy="Name a client of the VIPs' family: `farmctl status` lists them",
)
