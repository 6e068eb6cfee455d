# SPDX-License-Identifier: Apache-2.0
"""Every reason for which the import may call a line "carried" or "unneeded".

Each needs a scenario that runs under keepalived and under farmd, in `tests/lab/keepalived/`; a unit test sees to that.
What has no scenario "differs" or is "lost".
"""

from enum import Enum, unique


@unique
class Carried(Enum):
    """The module does the same. Each value is a template of what the report says."""

    INSTANCE = 'a module of mode "light" with floating VIPs'
    VIP = "a [[vip]] with all ports and protocols"
    PRIORITY = "priorities"
    PREEMPTION = "failback"
    PREEMPT_DELAY = "failback_delay"
    OWN_INTERFACE = "an `interface` check; the cluster's filter must be on it"
    UNTRACKED_INTERFACE = "the interface has no check"
    SYNC_GROUP = "one module has the VIPs of all members"
    MEMBER_WEIGHTS = "the weights of the members' checks count"
    CHECKS = "[[check]]"
    SCRIPT = "a `command` check"
    NO_SHELL = "as in keepalived, {word} is an argument and not for a shell"
    REDIRECTION = "a command that passes if it can open the file"
    PACE = "{key}"
    TIMEOUT = "timeout"
    USER = "user"
    WEIGHT = "weight"
    REVERSED = "a `command` check with the opposite result"
    GROUP_WEIGHT = "a check with its weight, which counts because the group itself has it"
    WITHOUT_WEIGHT = "a check without its weight, as keepalived has it in a sync group or at priority 255"
    INTERFACE = "an `interface` check"
    PROCESS = "a `process` check"
    PROCESS_ARGUMENTS = "arguments"
    PROCESS_COUNT = "{key} of the `process` check"
    FILE = "a `command` check that reads the file"
    HOOK = "a [[hook]]"
    ROUTE = "a [[route]] of the owner"
    RULE = "a [[routing_rule]] of the owner"

    VIRTUAL_SERVER = 'a [[rule]] of a module of mode "farm"'
    SERVER_GROUP = "a [[rule]] for each address and port"
    PROTOCOL = "protocol"
    REAL_SERVER = "the node {node}"
    SERVER_WEIGHT = "weights, in the same ratio"
    SOURCE_HASH = "each client's address stays on one node"
    PORT_CHECK = "a `tcp` check on that node"
    PAGE_CHECK = "an `http` check on that node"


@unique
class Unneeded(Enum):
    """Clients fare as well without the line."""

    OWN_SETTING = "a setting of keepalived itself"
    VRRP = "the cluster's encrypted heartbeats replace VRRP"
    ADVERTS = "a lost node is replaced as `timing` in farm.toml says"
    ANNOUNCEMENTS = "the owner announces the VIP at once, and then again and again"
    STATE = "priorities choose the first owner"
    INIT_FAIL = "a node takes the VIP only when its checks have answered"
    OVERRIDDEN = "line {line} overrides it"
    REPEATED = "keepalived ignores this, too: line {line} came first"
    ALWAYS_PREEMPTS = "with state MASTER or priority 255 keepalived ignores this, too"
    NO_MEMBER = "keepalived ignores this, too: it names no instance that is free for a group"
    UNDEFINED = "{name} is not defined here, or is empty, so keepalived ignores this, too"
    UNUSED = "no check comes of it"
    WEIGHT_IN_MEMBER = "keepalived ignores this, too: it has a weight, and is in a member of a sync group"
    WEIGHT_IN_OWNER = "keepalived ignores this, too: it has a weight, and the priority is 255"
    TRACKS_OWN_INTERFACE = "keepalived ignores this, too: it is the instance's own interface"

    DIRECTOR = "the real servers share the VIP without a director"
    MISPLACED = "keepalived ignores this, too: it does not know this word in a {block}"
    UNKNOWN_VALUE = "keepalived ignores this, too: it does not know this value"
    EQUAL_WEIGHTS = "this scheduler ignores weights, so the nodes get equal ones"


ImportClaim = Carried | Unneeded
