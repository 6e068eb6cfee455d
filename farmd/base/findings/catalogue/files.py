# SPDX-License-Identifier: Apache-2.0
"""Findings about what people hand in, mostly a module's files. `file` is a path in the module's folder."""

from __future__ import annotations

from farmd.base.errors import BadRequest, FarmError, NotFound
from farmd.base.findings.catalogue.api import NO_SUCH_NODE, VALUE_MISSING, WRONG_TYPE
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.base.findings.catalogue.usage import COMMAND_IS_FOR_ONE_NODE, NO_DIRECTORY_TO_MIRROR
from farmd.base.findings.finding import Severity, refusal, warning

NO_PASSWORD = refusal(
    "no-password-given",
    "standard input",
    "it is not one line with a password",
    "Give the password alone, as in `farmctl user add NAME --password-stdin < FILE`",
    raises=BadRequest,
)
NO_MODULE = refusal(
    "not-a-module",
    "{path}",
    "{is_missing:?there is no such file, so }it is neither a folder nor a .safe package",
    "Name a module's folder, its module.toml, or a zip of it. Unpack any other archive first",
    raises=BadRequest,
)
DOES_NOTHING = refusal(
    "module-empty",
    "{file}",
    "the module is empty: it has no services, scripts, checks or VIPs",
    'Name its systemd units, as in services = ["nginx"]; see `farmctl module new`',
)
FOR_WINDOWS = refusal(
    "module-for-windows",
    "{file}",
    "this is a module for Windows, and farmd runs on Linux",
    "Take the package for Linux. Or run Windows in a virtual machine, and add that with `farmctl module add vm`",
)
ODD_VALUE = refusal("module-odd-value", "{file}", '"{value}" has {odd}', "Type it again")
BAD_VARIABLE = refusal(
    "module-bad-variable", "{file}", 'no script can get the variable "{value}"', "Leave out = and zero bytes"
)
EMPTY_PROCESS = refusal(
    "module-empty-process", "{file}", "a <proc> has no name", "Give its macro a value, as in `--set SERVICES=nginx`"
)
UNKNOWN_PHASE = refusal(
    "module-unknown-phase", "{file}", '{attribute}="{value}" is not known', "Write one of {known:,}, in lower case"
)
BAD_DIRECTORIES = refusal("module-bad-directories", "{file}", "{cause}", "Correct the replicated directories")

CHECK_ARGUMENTS = refusal(
    "check-cannot-be-built",
    "{file}",
    "the arguments of check {check} cannot be split into words: {cause}",
    'They are read as by a shell: close each quote, and put a word with an apostrophe into double quotes, "O\'Brien"',
)
CHECK_PATTERN = CHECK_ARGUMENTS.variant(
    text="the arguments of check {check} are not a regular expression: {cause}",
    remedy="Put a backslash before each character that stands for itself, such as ( or +",
)
CHECK_QUESTION = CHECK_ARGUMENTS.variant(
    text="check {check} cannot be asked: {cause}", remedy="Write a host's name in `dns`, and an IP address in `text`"
)
CHECK_HOST = refusal(
    "check-target-malformed",
    "{file}",
    'check {check} asks "{host}", which is neither an IP address nor a host\'s name',
    "Write an address such as 192.0.2.1 or [2001:db8::1], or a name such as www.example.com",
)
CHECK_URL = CHECK_HOST.variant(
    text="the URL of check {check} has a space or a character that is not ASCII ({character})",
    remedy="Write it as it is sent: %20 for a space, and a host's name in its xn-- form",
)
NO_SCRIPT = refusal("script-missing", "{file}", 'there is no file "{value}" in bin for check {check}', "{suggestion}")
COMMAND_AS_SCRIPT = NO_SCRIPT.variant(
    remedy="A check names a script, not a command: write the command into a script in bin, and name that"
)
NO_INTERPRETER = refusal(
    "script-interpreter-missing",
    "{file}",
    "its first line names the interpreter {interpreter}, which this node does not have",
    "Install it on every node of the module, or correct that line",
)
SHELL_ARGUMENT = refusal(
    "script-bad-first-line",
    "{file}",
    'its first line ends in "{argument}", which the shell would take for the name of a script',
    "Leave only an option there, such as -e with a plain hyphen",
)
TOO_LARGE = refusal(
    "module-too-large",
    "{file}",
    "the module has more than {most_kib} KiB, which is the limit for all modules together",
    "Keep large files elsewhere, and let the module's scripts use them there",
)
NOT_EXECUTABLE = refusal("script-not-executable", "{file}", "it is not executable", "Run `chmod +x` on it")
SAVED_FOR_WINDOWS = refusal(
    "script-not-plain",
    "{file}",
    "it has {flaws}, so Linux cannot run it",
    "Save it as UTF-8 without a byte order mark, with LF line ends",
)

CONVERTED = warning(
    "script-converted", "{file} has {flaws}, so farmd converts its own copy", "Save it as UTF-8 with LF line ends"
)
SHELL_SYNTAX = warning(
    "script-syntax", "{shell} cannot read {file}: {cause}", "Correct that, or the script fails there"
)
TWO_CONFIGURATIONS = warning(
    "module-two-configurations",
    "module.toml is not read, because the folder also has conf/userconfig.xml",
    "Remove the one that you do not mean",
)
ENCODING_GUESSED = warning(
    "encoding-guessed",
    "{file} is not UTF-8 and names no encoding that fits, so it is read as windows-1252",
    "If that is wrong, save it as UTF-8",
)
NEVER_RUNS = warning(
    "script-never-runs",
    "{file} never runs: farmd calls no script of this name, and no check or other script names it",
    "In this mode farmd calls {known}",
)
MISNAMED = NEVER_RUNS.variant(
    text="{file} never runs: farmd calls its scripts by their exact names", remedy="Rename it to {name}"
)
OTHER_MODE = NEVER_RUNS.variant(text="{file} never runs: it is not for mode {mode}")
NO_USER = NEVER_RUNS.variant(text="{file} never runs: there is no <user> element", remedy="Add <user/> to <service>")
TYPOGRAPHIC_ARGUMENTS = warning(
    "check-odd-arguments", "the arguments of check {check} have {odd}", "If they were pasted, type them again"
)
NO_RULE = warning(
    "module-without-rule",
    "no rule of the module names a port of its VIP",
    "Add a [[rule]]; for a package, `--set PORT=80`",
)
LEFT_OUT = warning(
    "module-files-left-out",
    "of the folder of {file} only bin and conf are taken, not {names}",
    "Name the folder to take all of it",
)
BAD_NAME = warning("module-bad-name", "{cause}", "Add it with --name NAME")
DOES_NOT_FIT = warning("module-does-not-fit", "this node would refuse it: {cause}", "{step}")

# ---- adding a module ----

NAME_MALFORMED = BAD_NAME.variant(
    severity=Severity.REFUSAL,
    about="module {module}",
    text='a module cannot be named "{module:.60}"',
    remedy="Use up to 31 letters, digits, hyphens and underscores, a letter or digit first.",
    raises=BadRequest,
)
NAME_RESERVED = NAME_MALFORMED.variant(
    text='a module cannot be named "default", which is a group of every cluster', remedy="Take another name."
)
RULE_WITHOUT_CHECK = refusal(
    "no-such-check", "rule {rule}", "module {module} has no check {check}", "{suggestion}", raises=BadRequest
)
NO_MACROS = COMMAND_IS_FOR_ONE_NODE.variant(
    about="--set", text="only SafeKit's packages have macros", remedy="Edit module.toml"
)
NOT_A_MACRO = WRONG_TYPE.variant(
    about="--set", text='"{name}" is not a macro with a value', remedy="Write --set NAME=VALUE"
)
MODULE_NAMES_NO_NODE = NO_SUCH_NODE.variant(
    about="module {module}", text="{name} is no node", remedy="The nodes are {names:,}", raises=BadRequest
)
UNIT_OF_OTHER_MODULE = refusal(
    "unit-in-two-modules",
    "module {module}",
    "{unit} belongs to module {other}, and a stop of one would stop the other",
    "Use one module: add these VIPs and rules with `farmctl module edit {other}`",
    raises=BadRequest,
)
DATA_DIRECTORY_MISSING = NO_DIRECTORY_TO_MIRROR.variant(
    about="module {module}",
    text="there is no directory {path} on {me}",
    remedy="Correct it (for a package: --set DIRECTORY=PATH), or add the module on the node that has the data",
    raises=BadRequest,
)
NO_MODULE_IN_FOLDER = NO_SUCH_MODULE.variant(
    text="there is no such module in {folder}", remedy="See `farmctl status --verbose`"
)
NO_EARLIER_VERSION = refusal(
    "no-earlier-module",
    "module {module}",
    "no earlier version of it is kept",
    "See `farmctl status --verbose`",
    raises=NotFound,
)

# ---- templates ----

NO_READY_MODULE = NO_SUCH_MODULE.variant(
    text="there is no such folder, package or template", remedy="The templates are {known:,}"
)
IMAGE_WITHOUT_MIRROR = COMMAND_IS_FOR_ONE_NODE.variant(
    about="--image", text="{module} copies no data to another node", remedy="Leave --image out"
)
PEER_WITHOUT_MIRROR = IMAGE_WITHOUT_MIRROR.variant(
    about="--with",
    remedy="To have its data on two nodes, run `farmctl module add mirror --service {unit} --with {other} "
    "--vip {vip}`; otherwise leave --with out",
)
SERVICE_MISSING = VALUE_MISSING.variant(text="{module} needs the name of a systemd unit", remedy="Add --service UNIT")
PEER_MISSING = VALUE_MISSING.variant(
    text="{module} is for two nodes", remedy="Add --with NODE, the node that has the other replica of {module}"
)
IMAGE_MISSING = VALUE_MISSING.variant(
    text="{module} needs an image: {why}", remedy="Add its size, such as --image 200G"
)
UNIT_NOT_INSTALLED = refusal(
    "unit-not-installed",
    "unit {unit}",
    "it is not installed on this node",
    "Install it, or name another with --service",
    raises=NotFound,
)
UNIT_NOT_RUNNING = refusal(
    "unit-not-running",
    "{unit}",
    "it does not run, so its data cannot be found",
    "Run the command on the node that ran it last, because another node may have old data. If that is this node, start "
    "it: systemctl start {unit}",
    raises=BadRequest,
)
UNIT_HAS_PARTS = refusal(
    "unit-has-parts",
    "{unit}",
    "it runs nothing itself, and only starts {parts}",
    "Name one of them with --service",
    raises=BadRequest,
)
DATA_NOT_FOUND = refusal(
    "data-not-found",
    "{unit}",
    "farmd could not find out where its data are",
    "Look into its settings, and add --directory PATH for each directory that it needs after a failover",
    raises=BadRequest,
)
DATA_NOT_CERTAIN = DATA_NOT_FOUND.variant(
    text="farmd could not find out where all its data are. Its package and its open files point to {folders}"
)
LISTENS_ON_LOOPBACK = refusal(
    "listens-on-loopback",
    "{unit}",
    "it answers programs on its own node only, so no client would reach it",
    "Set {setting}, restart it, then add it",
    raises=BadRequest,
)
PORT_NOT_FOUND = refusal(
    "port-not-found",
    "--port",
    "{unit} listens on no port that others can reach",
    "Start it, or add --port 80/tcp",
    raises=BadRequest,
)
WORKS_OUTSIDE_MIRROR = refusal(
    "works-outside-mirror",
    "{unit}",
    "it uses the directory {path} instead of the replicated {replicated}",
    "Give it the same settings as on the other node",
    raises=FarmError,
)
