# SPDX-License-Identifier: Apache-2.0
"""Problems and refusals about a stack: the services of a Compose file that a module runs."""

from farmd.base.errors import BadRequest, FarmError, NotFound
from farmd.base.findings.finding import error, refusal, warning

_GUIDE = "containers"

IMAGE_MISSING = error(
    "image-missing",
    "{node} cannot start {module}, because it lacks the image {images}",
    "Wait while farmd copies it, or see `journalctl -u farm-sync` on {node}. If no node has it, pull or build it, "
    "and run `farmctl deploy` with the stack's folder",
    runbook=_GUIDE,
    logged_as="module.unfit",
)
OWN_IMAGE_MISSING = IMAGE_MISSING.variant(
    remedy="Pull or load it on {node}. For a module from `farmctl module add compose`, farmd copies the images"
)
ENGINE_AWAY = error(
    "container-engine-away",
    "{node} may be unable to start {module}, because {engine} does not answer: {cause}",
    "Install or start {engine} on {node}, and see its journal",
    runbook=_GUIDE,
    after_s=10.0,
)
STRAY_CONTAINERS = error(
    "stray-containers",
    "somebody has started {containers} on {node}, beside {module}. They do not have its data, and may have its ports",
    "Remove them with `docker rm --force`, or with Podman. farmd does so when {module} starts on {node}",
    runbook=_GUIDE,
    logged_as="module.stray",
)
STACK_RECOVERS = error(
    "stack-recovers",
    "{module} is not up yet on {node}: {cause}",
    "farmd restarts nothing, because a database may be recovering. See `farmctl logs {module}`. To give up, run "
    "`farmctl module restart {module}`, or `farmctl switchover {module}`",
    runbook=_GUIDE,
    varying=("cause",),
)
STACK_NOT_SET_UP = error(
    "stack-not-set-up",
    "{node} cannot prepare for the containers of {module}: {cause}",
    "Private ports need the package nftables. farmd tries again every 15 seconds",
    runbook=_GUIDE,
)
STACK_LEFT_OVER = warning(
    "stack-left-over",
    "the module {stack} is removed, but {node} still has its release: {cause}",
    "Fix that. farmd tries again every 15 seconds",
)

COMPOSE_UNREAD = refusal(
    "compose-unread",
    "{folder}",
    "{cause}",
    "Nothing has changed. As root, `docker compose config` must work in that folder without your shell's variables: "
    "put those into .env",
    runbook=_GUIDE,
)
COMPOSE_MISSING = refusal(
    "compose-missing",
    "{node}",
    "{cause}",
    "Nothing has changed. On Debian 13, install docker.io or podman there, and docker-compose. All nodes need the same "
    "engine",
    runbook=_GUIDE,
)
STACK_PATH_MISSING = refusal(
    "stack-path-missing",
    "{node}",
    "it lacks {paths}, which the containers mount",
    "Nothing has changed. Copy or mount that on {node}, or move it into the folder of the Compose file",
    runbook=_GUIDE,
)
STACK_UNFIT = refusal(
    "stack-unfit",
    "{folder}",
    "a cluster cannot run it as it is:{obstacles}",
    "Nothing has changed",
    runbook=_GUIDE,
)
RELEASE_UNFIT = STACK_UNFIT.variant(
    remedy="Nothing has changed. For a module that exists, --uploads, --disposable and --replicated are lists that an "
    "admin writes with `farmctl module edit {stack}`"
)
STACK_IMAGE_UNAVAILABLE = refusal(
    "stack-image-unavailable",
    "service {service}",
    "its image cannot be had: {cause}",
    "The containers are as they were. Pull, build or load the image on this node, as root",
    runbook=_GUIDE,
)
STACK_USAGE = refusal("stack-usage", "{subject}", "{cause}", "{step}", runbook=_GUIDE, raises=BadRequest)
STACK_EXISTS = refusal(
    "stack-exists",
    "module {module}",
    "it exists already",
    "To update it, run `farmctl deploy` with the folder. For another module, give --name",
)
NO_SUCH_STACK = refusal(
    "no-such-stack",
    "{subject}",
    "no module runs this Compose file",
    "Name its module with --to, or add one: `farmctl module add compose DIR --vip ADDRESS`",
    runbook=_GUIDE,
    raises=NotFound,
)
STACK_ELSEWHERE = refusal(
    "stack-elsewhere", "module {module}", "{cause}", "Nothing has changed. Run the command on {nodes}"
)
STACK_FAILED = refusal(
    "stack-failed", "module {module}", "{doing} has failed: {cause}", "{step}", runbook=_GUIDE, raises=FarmError
)
