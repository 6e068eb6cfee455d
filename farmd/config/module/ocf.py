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
from farmd.base.findings.catalogue import ocf as ocf_findings
from farmd.base.findings.finding import Finding
from farmd.base.packages import install_advice
from farmd.base.phrases import last_line, listed, suggestion
from farmd.base.privacy import private
from farmd.config.durations import parse_seconds
from farmd.config.module.values import ModuleConfig, OcfAgent
from farmd.config.positions import EntryPart, ValidationError

SHIPPED = Path(__file__).parents[2] / "modules/ocf/shipped"
"""The folder of the agents of the provider `farmd`."""
META_DATA_S = 15.0
_USUAL_TIMEOUT_S, _USUAL_INTERVAL_S = 20.0, 10.0
"""The defaults for an agent whose meta-data advise none."""
_FOR_ALL = ("OCF_CHECK_LEVEL", "trace_ra", "trace_dir")
"""Parameters that the shell library of resource-agents reads for every agent."""
_SECRET = re.compile(r"(password|passwd|passphrase|secret|token|secret_key|[_-]pass)$", re.IGNORECASE)
_PACEMAKER = re.compile(rb"\b(attrd_updater|crm_attribute|crm_node|crm_resource)\b")


@dataclass(frozen=True, slots=True)
class AgentMetaData:
    """The parameters, timeouts and monitor interval from an OCF agent's `meta-data`. Empty if it gave none."""

    parameters: tuple[str, ...] = ()
    required: tuple[str, ...] = ()
    timeouts_s: Mapping[str, float] = field(default_factory=dict)
    """The advised timeout by action; 0 for an action without advice."""
    interval_s: float = 0.0
    defaults: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The default value by parameter."""

    def timeout_s(self, agent: OcfAgent, action: str) -> float:
        """Return the timeout of `action` for `agent`: the module's setting, else the meta-data's advice, else 20 s."""
        configured = {"start": agent.start_timeout_s, "stop": agent.stop_timeout_s, "monitor": agent.monitor_timeout_s}
        return configured[action] or self.timeouts_s.get(action) or _USUAL_TIMEOUT_S

    def monitor_every_s(self, agent: OcfAgent) -> float:
        """Return the seconds between two monitors of `agent`: the module's setting, else the meta-data's, else 10."""
        return agent.interval_s or self.interval_s or _USUAL_INTERVAL_S


def parse_meta_data(output: bytes) -> AgentMetaData:
    """Parse the `output` of an OCF agent's `meta-data` action. Raises ValueError.

    Text around the XML is skipped, since some agents print warnings there.
    """
    document = re.search(rb"<resource-agent\b.*</resource-agent>", output, re.DOTALL)
    if document is None:
        raise ValueError("it prints no <resource-agent>")
    try:
        root = ElementTree.fromstring(document[0].decode(errors="replace"))
    except ElementTree.ParseError as error:
        raise ValueError(f"it is not XML: {error}") from None
    parameters = {parameter.get("name", ""): parameter for parameter in root.iterfind("parameters/parameter")}
    # Of several monitors, the one that counts is the lightest, for no special role.
    actions = sorted(
        root.iterfind("actions/action"), key=lambda action: (action.get("depth", "0") != "0", "role" in action.attrib)
    )
    first = {action.get("name", ""): action for action in reversed(actions)}
    return AgentMetaData(
        parameters=tuple(parameters),
        required=tuple(name for name, parameter in parameters.items() if _is_required(parameter)),
        timeouts_s={name: _seconds(action.get("timeout", "")) for name, action in first.items()},
        interval_s=_seconds(first["monitor"].get("interval", "")) if "monitor" in first else 0.0,
        defaults={name: _default(parameter) for name, parameter in parameters.items()},
    )


def _default(parameter: ElementTree.Element) -> str:
    """Return the default value of a `<parameter>` in an agent's meta-data, or "" if it has none."""
    return next((content.get("default", "") for content in parameter.iterfind("content")), "")


def _is_required(parameter: ElementTree.Element) -> bool:
    """Return whether a module must set this `<parameter>`: it is required, has no default, and is not deprecated."""
    has_default = bool(_default(parameter))
    return parameter.get("required") in ("1", "true") and not has_default and parameter.find("deprecated") is None


def _seconds(text: str) -> float:
    """Parse a duration from an agent's meta-data, such as `20s` or `2min`, into seconds; 0 if it is malformed."""
    with suppress(ValueError):
        return parse_seconds(text.replace("min", "m").replace("sec", "s"))
    return 0.0


def _ocf_root(module: ModuleConfig) -> Path:
    return Path(module.environment.get("OCF_ROOT", "/usr/lib/ocf"))


def _provider_and_type(agent: OcfAgent) -> tuple[str, str]:
    """Split the name of `agent` into its provider and its type. A file of the module itself has the provider `bin`."""
    provider, kind = re.split("[:/]", agent.agent, maxsplit=1)
    return provider, kind


def agent_path(module: ModuleConfig, agent: OcfAgent) -> Path:
    """Return the path at which the executable of `module`'s OCF `agent` is expected."""
    provider, kind = _provider_and_type(agent)
    if agent.agent.startswith("bin/"):
        return module.scripts / kind
    return (SHIPPED if provider == "farmd" else _ocf_root(module) / "resource.d" / provider) / kind


def agent_environment(module: ModuleConfig, agent: OcfAgent) -> dict[str, str]:
    """Return the OCF environment variables that every action of `agent` gets.

    `HA_LOGFACILITY` and `HA_LOGFILE` are left out, so that agents log to standard error.
    """
    provider, kind = _provider_and_type(agent)
    return {
        "OCF_ROOT": str(_ocf_root(module)),
        "OCF_RA_VERSION_MAJOR": "1",
        "OCF_RA_VERSION_MINOR": "1",
        "OCF_RESOURCE_INSTANCE": f"{module.name}-{agent.name}",
        "OCF_RESOURCE_PROVIDER": provider,
        "OCF_RESOURCE_TYPE": kind,
        "HA_RSCTMP": module.environment.get("HA_RSCTMP", "/run/resource-agents"),
    }


def agent_errors(module: ModuleConfig, warn: Callable[[Finding], None]) -> Iterator[ValidationError]:
    """Yield the errors that keep the OCF agents of `module` from running on this node, and pass warnings to `warn`.

    Runs each agent's `meta-data`, and no other action.
    """
    for i, agent in enumerate(module.agents):
        for name in filter(_SECRET.search, agent.parameters):
            cause = f'"{name}" looks like a secret, and revisions, backups and local users would see it'
            step = f'Put it into a file on each node, and write secret_files = {{ {name} = "/etc/PATH" }}.'
            yield ValidationError(("ocf", i, "parameters", name), cause, step, EntryPart.KEY)
        path = agent_path(module, agent)
        if not os.path.isfile(path):
            known = [installed.name for installed in path.parent.glob("[!.]*")]
            step = "Install it on every node of the module"
            if agent.agent.startswith("heartbeat:"):  # Some distributions split them, so others may be there.
                is_for_cloud = path.name.startswith(("aws", "azure-", "gcp-"))
                package = "resource-agents for clouds" if is_for_cloud else "resource-agents"
                step = f"{install_advice(package)} on every node of the module"
            cause = f"there is no agent {agent.agent if agent.agent.startswith('bin/') else path} on this node"
            yield ValidationError(("ocf", i, "agent"), cause, suggestion(path.name, known, f"{step}."))
            continue
        try:
            meta = _query_meta_data(module, agent, path)
            tool = _PACEMAKER.search(path.read_bytes())
        except (OSError, ValueError) as error:
            warn(
                ocf_findings.NO_META_DATA(
                    agent=agent.agent, cause=reason(error) if isinstance(error, OSError) else error
                )
            )
            continue
        yield from _parameter_errors(i, agent, meta)
        if tool:
            warn(ocf_findings.ASKS_PACEMAKER(agent=agent.agent, tool=tool[0].decode()))
        elif "promote" in meta.timeouts_s:
            warn(ocf_findings.NEVER_PROMOTED(agent=agent.agent))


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


def _query_meta_data(module: ModuleConfig, agent: OcfAgent, path: Path) -> AgentMetaData:
    """Run the `meta-data` action of the agent at `path`, and parse its output. Raises OSError and ValueError."""
    usual = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "FARMD_PYTHON": sys.executable}
    environment = {**usual, **module.environment, **agent_environment(module, agent)}
    try:
        done = programs.run([path, "meta-data"], META_DATA_S, environment=environment, folder=Path("/"))
    except TimeoutError:
        raise ValueError(f"it takes longer than {META_DATA_S:g} s") from None
    if done.status:
        raise ValueError(private(last_line(done.errors.encode())[:200]) or f"it ends with status {done.status}")
    return parse_meta_data(done.output.encode())
