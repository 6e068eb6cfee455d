# SPDX-License-Identifier: Apache-2.0
"""An OCF resource agent as its file and its `meta-data` describe it, and whether a module's `[[ocf]]` tables fit."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

from farmd.base import programs
from farmd.base.errors import reason
from farmd.base.packages import install_advice
from farmd.base.phrases import last_line, listed, suggestion
from farmd.base.privacy import private
from farmd.config.durations import seconds
from farmd.config.module.values import ModuleConfig, OcfAgent
from farmd.config.positions import EntryPart, ValidationError
from farmd.findings.catalogue import ocf as found
from farmd.findings.finding import Finding

SHIPPED = Path(__file__).parents[2] / "modules/ocf/shipped"
"""The provider `farmd`."""
META_DATA_S = 15.0
_USUAL_TIMEOUT_S, _USUAL_INTERVAL_S = 20.0, 10.0
"""For an agent that advises none."""
_FOR_ALL = ("OCF_CHECK_LEVEL", "trace_ra", "trace_dir")
"""Parameters that the shell library of resource-agents reads for every agent."""
_SECRET = re.compile(r"(password|passwd|passphrase|secret|token|secret_key|[_-]pass)$", re.IGNORECASE)
_PACEMAKER = re.compile(rb"\b(attrd_updater|crm_attribute|crm_node|crm_resource)\b")


@dataclass(frozen=True, slots=True)
class AgentMetaData:
    """What an agent says about itself. Empty if it has not said anything."""

    parameters: tuple[str, ...] = ()
    required: tuple[str, ...] = ()
    timeouts_s: Mapping[str, float] = field(default_factory=dict)
    """By action; 0 for one without advice."""
    interval_s: float = 0.0
    defaults: Mapping[str, str] = field(default_factory=dict, compare=False)
    """By parameter."""

    def timeout_s(self, agent: OcfAgent, action: str) -> float:
        """What the module sets, else what the agent advises."""
        own = {"start": agent.start_timeout_s, "stop": agent.stop_timeout_s, "monitor": agent.monitor_timeout_s}
        return own[action] or self.timeouts_s.get(action) or _USUAL_TIMEOUT_S

    def monitor_every_s(self, agent: OcfAgent) -> float:
        """The same for the time between two monitors."""
        return agent.interval_s or self.interval_s or _USUAL_INTERVAL_S


def parse_meta_data(output: bytes) -> AgentMetaData:
    """Raises ValueError. Some agents print warnings around their XML."""
    document = re.search(rb"<resource-agent\b.*</resource-agent>", output, re.DOTALL)
    if document is None:
        raise ValueError("it prints no <resource-agent>")
    try:
        root = ElementTree.fromstring(document[0].decode(errors="replace"))
    except ElementTree.ParseError as error:
        raise ValueError(f"it is not XML: {error}") from None
    parameters = {one.get("name", ""): one for one in root.iterfind("parameters/parameter")}
    # Of several monitors, the one that counts is the lightest, for no special role.
    actions = sorted(
        root.iterfind("actions/action"), key=lambda one: (one.get("depth", "0") != "0", "role" in one.attrib)
    )
    first = {one.get("name", ""): one for one in reversed(actions)}
    return AgentMetaData(
        parameters=tuple(parameters),
        required=tuple(name for name, one in parameters.items() if _is_required(one)),
        timeouts_s={name: _seconds(one.get("timeout", "")) for name, one in first.items()},
        interval_s=_seconds(first["monitor"].get("interval", "")) if "monitor" in first else 0.0,
        defaults={name: _default(one) for name, one in parameters.items()},
    )


def _default(parameter: ElementTree.Element) -> str:
    return next((content.get("default", "") for content in parameter.iterfind("content")), "")


def _is_required(parameter: ElementTree.Element) -> bool:
    has_default = bool(_default(parameter))
    return parameter.get("required") in ("1", "true") and not has_default and parameter.find("deprecated") is None


def _seconds(text: str) -> float:
    with suppress(ValueError):
        return seconds(text.replace("min", "m").replace("sec", "s"))
    return 0.0


def _root(module: ModuleConfig) -> Path:
    return Path(module.environment.get("OCF_ROOT", "/usr/lib/ocf"))


def _provider(agent: OcfAgent) -> tuple[str, str]:
    """The provider and the type. A file of the module itself has the provider `bin`."""
    provider, kind = re.split("[:/]", agent.agent, maxsplit=1)
    return provider, kind


def agent_path(module: ModuleConfig, agent: OcfAgent) -> Path:
    """Where the agent's file is, if it is installed."""
    provider, kind = _provider(agent)
    if agent.agent.startswith("bin/"):
        return module.scripts / kind
    return (SHIPPED if provider == "farmd" else _root(module) / "resource.d" / provider) / kind


def agent_environment(module: ModuleConfig, agent: OcfAgent) -> dict[str, str]:
    """What every action gets. Without `HA_LOGFACILITY` and `HA_LOGFILE`, agents log to standard error."""
    provider, kind = _provider(agent)
    return {
        "OCF_ROOT": str(_root(module)),
        "OCF_RA_VERSION_MAJOR": "1",
        "OCF_RA_VERSION_MINOR": "1",
        "OCF_RESOURCE_INSTANCE": f"{module.name}-{agent.name}",
        "OCF_RESOURCE_PROVIDER": provider,
        "OCF_RESOURCE_TYPE": kind,
        "HA_RSCTMP": module.environment.get("HA_RSCTMP", "/run/resource-agents"),
    }


def agent_errors(module: ModuleConfig, warn: Callable[[Finding], None]) -> Iterator[ValidationError]:
    """What keeps the module's agents from running on this server. Runs their `meta-data`, and no other action."""
    for i, agent in enumerate(module.agents):
        for name in filter(_SECRET.search, agent.parameters):
            cause = f'"{name}" looks like a secret, and revisions, backups and local users would see it'
            step = f'Put it into a file on each node, and write secret_files = {{ {name} = "/etc/PATH" }}.'
            yield ValidationError(("ocf", i, "parameters", name), cause, step, EntryPart.KEY)
        path = agent_path(module, agent)
        if not os.path.isfile(path):
            known = [one.name for one in path.parent.glob("[!.]*")]
            step = "Install it on every node of the module"
            if agent.agent.startswith("heartbeat:"):  # Some distributions split them, so others may be there.
                is_for_cloud = path.name.startswith(("aws", "azure-", "gcp-"))
                package = "resource-agents for clouds" if is_for_cloud else "resource-agents"
                step = f"{install_advice(package)} on every node of the module"
            cause = f"there is no agent {agent.agent if agent.agent.startswith('bin/') else path} on this node"
            yield ValidationError(("ocf", i, "agent"), cause, suggestion(path.name, known, f"{step}."))
            continue
        try:
            meta = _ask(module, agent, path)
            tool = _PACEMAKER.search(path.read_bytes())
        except (OSError, ValueError) as error:
            warn(found.NO_META_DATA(agent=agent.agent, cause=reason(error) if isinstance(error, OSError) else error))
            continue
        yield from _parameter_errors(i, agent, meta)
        if tool:
            warn(found.ASKS_PACEMAKER(agent=agent.agent, tool=tool[0].decode()))
        elif "promote" in meta.timeouts_s:
            warn(found.NEVER_PROMOTED(agent=agent.agent))


def _parameter_errors(i: int, agent: OcfAgent, meta: AgentMetaData) -> Iterator[ValidationError]:
    known = f"Its parameters are {listed(meta.parameters)}." if meta.parameters else "It has none."
    steps = set()
    for key, given in (("parameters", agent.parameters), ("secret_files", agent.secret_files)):
        for name in (name for name in given if name not in (*meta.parameters, *_FOR_ALL)):
            steps.add(step := suggestion(name, meta.parameters, known))
            yield ValidationError(
                ("ocf", i, key, name), f'agent {agent.agent} has no parameter "{name}"', step, EntryPart.KEY
            )
    for name in meta.required:
        is_misspelt = suggestion(name, [name], "") in steps
        if not (agent.parameters.get(name) or name in agent.secret_files or is_misspelt):
            cause = f'agent {agent.agent} needs the parameter "{name}"'
            yield ValidationError(
                ("ocf", i, "parameters"), cause, f'Add {name} = "..." to `parameters`.', EntryPart.KEY
            )


def _ask(module: ModuleConfig, agent: OcfAgent, path: Path) -> AgentMetaData:
    """Raises OSError and ValueError."""
    usual = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "FARMD_PYTHON": sys.executable}
    names = {**usual, **module.environment, **agent_environment(module, agent)}
    try:
        done = programs.run([path, "meta-data"], META_DATA_S, environment=names, folder=Path("/"))
    except TimeoutError:
        raise ValueError(f"it takes longer than {META_DATA_S:g} s") from None
    if done.status:
        raise ValueError(private(last_line(done.errors.encode())[:200]) or f"it ends with status {done.status}")
    return parse_meta_data(done.output.encode())
