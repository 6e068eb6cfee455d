# SPDX-License-Identifier: Apache-2.0
"""What is wrong with a command line of farmctl or safekit. The value `text` is what was typed, in quotes."""

from farmd.base.errors import BadRequest, NotFound
from farmd.base.findings.catalogue.api import NO_SUCH_GROUP, OUT_OF_RANGE, VALUE_MISSING, WRONG_TYPE
from farmd.base.findings.catalogue.install import NOT_A_PACKAGE
from farmd.base.findings.catalogue.member_commands import NOT_IN_A_CLUSTER
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE, NO_SUCH_MODULE_COMMAND
from farmd.base.findings.catalogue.system import ROOT_NEEDED
from farmd.base.findings.finding import refusal

# ---- who runs it, and where ----

KEYS_NEED_ROOT = ROOT_NEEDED.variant(about="the cluster's keys", text="only root may read them")
FILE_NEEDS_ROOT = KEYS_NEED_ROOT.variant(about="{path}", text="you may not write there", remedy="Run farmctl as root")
INSTALLATION_NEEDS_ROOT = KEYS_NEED_ROOT.variant(
    about="farmd's installation", text="only root may change it", remedy="Run it again with sudo"
)
COMMAND_IS_LOCAL = refusal(
    "command-is-local",
    "--node",
    "this command works only on the node where it runs",
    "Log in there and run it without --node",
    raises=BadRequest,
)
JOURNAL_IS_LOCAL = COMMAND_IS_LOCAL.variant(
    text="a node's journal can be read only on that node",
    remedy="Log in there, or run `farmctl events --node {node}`",
)
PROMOTION_IS_LOCAL = COMMAND_IS_LOCAL.variant(
    text="a standalone mirror is promoted on the node itself", remedy="Log in on {node} and run it without --node"
)
NO_PORTS_TO_OPEN = NOT_IN_A_CLUSTER.variant(
    about="this node",
    text="it is in no cluster",
    remedy="`farmctl init` and `join` open its ports. For nodes behind a router, add --from NETWORK",
    raises=BadRequest,
)

# ---- options that do not fit ----

COMMAND_IS_FOR_ONE_NODE = refusal(
    "option-does-not-apply", "--node all", "this command is for one node", "Name that node", raises=BadRequest
)
_DOES_NOT_APPLY = COMMAND_IS_FOR_ONE_NODE.variant
OPTION_NEEDS_VIP = _DOES_NOT_APPLY(about="{option}", text="it is about a VIP, and there is none", remedy="Add --vip")
AFFINITY_NEEDS_PORT = _DOES_NOT_APPLY(
    about="--affinity", text="it is about ports, and there are none", remedy="Add --port, or give it to `module add`"
)
AFFINITY_NEEDS_FARM = _DOES_NOT_APPLY(
    about="--affinity", text="one node has all clients of module {module}", remedy="Leave it out"
)
ON_HOST_NEEDS_EXTERNAL = _DOES_NOT_APPLY(
    about="--on-host", text="it is for delivery external", remedy="Leave it out, or add --delivery external"
)
FORCE_NEEDS_STANDALONE = _DOES_NOT_APPLY(
    about="--force", text="{name} is not a standalone mirror", remedy="Run it without --force"
)
AUTHENTICATOR_IS_LOCAL = _DOES_NOT_APPLY(
    about="{option}", text="it puts the token on this node only", remedy="Leave it out: farmd publishes the token"
)
OPTIONS_NEED_READY_MODULE = _DOES_NOT_APPLY(
    about="{source}",
    text="it is not one of the templates",
    remedy="Leave out --vip and similar options: the module's files set those, and --set fills a package's macros",
)

# ---- values that are missing ----

VIP_MISSING = VALUE_MISSING.variant(
    about="--vip", text="the cluster has no virtual IP yet", remedy="Write farmctl module add {name} --vip ADDRESS"
)
VIP_AMBIGUOUS = VIP_MISSING.variant(text="the cluster has several virtual IPs")
SERVICE_PORT_MISSING = VALUE_MISSING.variant(
    about="{argument}",
    text="the port is missing",
    remedy="Write VIP:PORT, such as 192.0.2.10:443 or [2001:db8::10]:443",
)
CERTBOT_TOKEN_MISSING = VALUE_MISSING.variant(
    about="--hook", text="CERTBOT_TOKEN has no token", remedy="Only certbot calls this"
)
SAFEKIT_VALUE_MISSING = VALUE_MISSING.variant(
    about="safekit {option}", text="its value is missing", remedy="Add the value"
)
SAFEKIT_MODULE_MISSING = VALUE_MISSING.variant(about="safekit", text="no module is named", remedy="Add -m MODULE")
XPATH_MISSING = VALUE_MISSING.variant(
    about="xpathGet", text="it takes an XPath and a file", remedy="Write xpathGet XPATH FILE"
)

# ---- values that mean nothing ----

BAD_OWN_ADDRESS = WRONG_TYPE.variant(about="--address", text="{text} is not an IP address", remedy="See `ip address`")
BAD_IP_VERSION = BAD_OWN_ADDRESS.variant(text="the cluster's nodes use IPv{version}")
BAD_NEW_VIP = BAD_OWN_ADDRESS.variant(about="--vip", remedy="Give an address that no server has yet")
BAD_MEMBER_ADDRESS = BAD_OWN_ADDRESS.variant(about="ADDRESS", remedy="Copy the line that the other node printed")
BAD_ROUTER = BAD_OWN_ADDRESS.variant(
    about="--router", remedy="Give the router's address in this node's network, such as 192.0.2.1 or 2001:db8::1"
)
ROUTER_IS_RESERVED = BAD_ROUTER.variant(text="no router can have {address}")
ROUTER_IS_LINK_LOCAL = BAD_ROUTER.variant(text="{address} is link-local")
BAD_NETWORK = WRONG_TYPE.variant(
    about="--from", text="{text} is no address or network", remedy="Write for example 192.0.2.0/24"
)
BAD_TIMING = WRONG_TYPE.variant(about="--timing", text="there is no timing {text}", remedy="Use one of {known:,}")
BAD_AFFINITY = BAD_TIMING.variant(about="--affinity", text="{text} is not offered here")
BAD_PORT = WRONG_TYPE.variant(about="--port", text="{cause}", remedy="Write for example 80, 53/udp or 30000-30099")
PORTS_OVERLAP = BAD_PORT.variant(text="{ports} overlap", remedy="Name each port once")
BAD_STATE = WRONG_TYPE.variant(about="STATE", text="there is no state {text}", remedy="Give one of {known:,}")
BAD_ENDPOINT = WRONG_TYPE.variant(
    about="{argument}",
    text="it is not an address with an optional port",
    remedy="Write 203.0.113.7, 203.0.113.7:51514 or [2001:db8::7]:51514",
)
BAD_PROTOCOL = BAD_ENDPOINT.variant(
    text="{text} is not a protocol of a rule", remedy="Write /tcp or /udp, or leave it out"
)
PORT_OUT_OF_RANGE = OUT_OF_RANGE.variant(
    about="{argument}", text="there is no port {port}", remedy="Ports go up to 65535"
)
BAD_TRACED_CLIENT = WRONG_TYPE.variant(
    about="--client {client}",
    text="it is neither an address nor a network",
    remedy="Write 203.0.113.7, 203.0.113.0/24 or 2001:db8::/64",
)
BAD_TRACED_VIP = WRONG_TYPE.variant(
    about="--vip {vip}", text="it is not an address", remedy="`farmctl status` lists the VIPs"
)
BAD_VERDICT = WRONG_TYPE.variant(
    about="--verdict {verdict}", text="there is no such verdict", remedy="Write one of {known:,}"
)

# ---- files ----

NOT_A_BACKUP = refusal(
    "not-a-backup",
    "{path}",
    "it is not a backup of a cluster ({cause})",
    "Name a file that `farmctl cluster backup FILE` wrote",
    raises=BadRequest,
)
PACKAGE_UNREADABLE = NOT_A_PACKAGE.variant(
    text="it cannot be read: {cause}", remedy="Name farmd's package", raises=BadRequest
)
LAB_PACKAGE_MISSING = WRONG_TYPE.variant(
    about="--package", text="there is no file {path}", remedy="Check the path; `make deb` writes into dist/"
)
SEVERAL_PACKAGES = refusal(
    "several-packages", "{files}", "these are several packages", "Name only the new package", raises=BadRequest
)
NO_DIRECTORY_TO_MIRROR = refusal(
    "no-such-directory", "{path}", "there is no such directory", "Make it, then try again", raises=NotFound
)
DIRECTORY_NOT_REACHED = WRONG_TYPE.variant(about="{path}", text="{cause}", remedy="Or name the directory itself")
DIRECTORY_NAMED_TWICE = WRONG_TYPE.variant(
    about="{path}", text="it is the same directory as {other}", remedy="Name each directory once"
)

# ---- names that name nothing ----

NO_SUCH_NAME = NO_SUCH_MODULE.variant(
    about="{name}", text="there is no such module, mirror, node or shared path", remedy="{known:?There are: {known:,}}"
)
NO_SUCH_TOPIC = refusal(
    "no-such-topic",
    "help {topic}",
    "there is no such command, code or topic",
    "{guesses:?Did you mean {guesses}? }`farmctl help topics` lists the manual's pages",
    raises=NotFound,
)
NO_SUCH_SAFEKIT_COMMAND = NO_SUCH_MODULE_COMMAND.variant(
    about="safekit {verb}",
    text="farmd does not have this command",
    remedy="See `farmctl module --help`",
    raises=BadRequest,
)
GROUP_NOT_ON_NODE = NO_SUCH_GROUP.variant(text="{node} serves no such group", remedy="Use one of {names:,}")
NO_MODULE_FOLDER = NO_SUCH_MODULE.variant(text="there is no such module in {folder}", remedy="See `farmctl status`")
