# SPDX-License-Identifier: Apache-2.0
"""A kind of finding, and one finding of that kind.

    MEMBER_LEFT = warning("node-left", "{node} has left the farm", "Run `farmctl undrain {node}`", runbook="node-lost")

    MEMBER_LEFT(node="node2")             a Finding: for `status`, or for an event
    raise NO_SUCH_NODE.error(name=name)   a FarmError that carries the code and the values

The names of some values declare the subject. `node`, `server` or `peer` is where something is wrong; without one, that
is the node that reports it. `module`, `mirror`, `group` or `groups` is the service, and `_RESOURCE_KEYS` name the rest.
A server that is merely mentioned has another name, like `me`. `farmd.status.diagnosis.links` says which kind explains
which.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from typing import TYPE_CHECKING, Any

from farmd.base.envelope import error_data
from farmd.base.errors import FarmError, Refused, error_from, option_to
from farmd.base.findings.template import fill

if TYPE_CHECKING:
    from farmd.model.answers import ProblemData, SubjectData

_RESOURCE_KEYS = ("path", "folder", "check", "rules", "protocol", "port", "address", "interface", "timer")


class Severity(StrEnum):
    """How bad a finding is."""

    ERROR = "error"
    """Clients are not served, or the next failure would not be survived. The cluster is not healthy."""
    DATA_RISK = "data-risk"
    """The next failure would lose some data. It shows as an error, but refuses no move, and nothing waits for it."""
    WARNING = "warning"
    REFUSAL = "refusal"
    """A command was not carried out."""


class Impact(StrEnum):
    """What a cause means for clients, the gravest first."""

    DOWN = "down"
    AT_RISK = "at-risk"
    WARNING = "warning"
    PLANNED = "planned"
    """People have ordered it, or it ends by itself."""


@dataclass(frozen=True, slots=True, order=True)
class Subject:
    """What a finding is about. With the code it identifies the finding; the text never does."""

    nodes: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    """Without any, it concerns all that its nodes do."""
    resource: str = ""
    """Such as a path, a port or an address."""

    def as_data(self) -> SubjectData:
        """Return the subject as JSON values for a status."""
        return {"nodes": list(self.nodes), "services": list(self.services), "resource": self.resource}


@dataclass(frozen=True, slots=True)
class FindingKind:
    """An entry of the catalogue. `about`, `text` and `remedy` are templates: see `farmd.base.findings.template`."""

    code: str
    """Public, and never given another meaning."""
    severity: Severity
    text: str
    remedy: str
    runbook: str = ""
    """The page of the manual that helps, without folder and suffix. `PAGE#HEADING` names one of its sections."""
    action: str = ""
    """The command that helps, for the console's button: `ProblemData.order`."""
    nodes_in: str = "node"
    """The value that names the nodes of its subject, if that is not one of the usual three."""
    explains_all: bool = False
    """It hides every other finding."""
    events: tuple[str, ...] = ()
    """The types of events that tell of it. They get its code."""
    logged_as: str = ""
    """The type of the event that is logged once, when a controller begins to show it."""
    after_s: float = 0.0
    """A controller shows it only when its steps have found it for this long."""
    varying: tuple[str, ...] = ("cause",)
    """The values that may change while it stays the same finding, for `logged_as` and `after_s`."""
    about: str = ""
    """The subject of its error, which stands before the text."""
    raises: type[FarmError] = Refused

    @property
    def topic(self) -> str:
        """The page of the `runbook`, as `farmctl help` takes it."""
        return self.runbook.partition("#")[0]

    def __call__(self, **values: object) -> Finding:
        """Return a finding of this kind with these `values`."""
        return Finding(self, {name: _plain(value) for name, value in values.items()})

    def error(self, **values: object) -> FarmError:
        """Return a finding of this kind with these `values` as a FarmError, for the caller to raise."""
        return self(**values).as_error()

    def variant(self, **changes: Any) -> FindingKind:
        """Return a copy of this kind with the same code and another text, remedy or severity, as `changes` say."""
        return replace(self, **changes)

    def matches(self, what: Finding | ProblemData | BaseException) -> bool:
        """Return whether `what`, which is a finding, a problem of a status or an error, has this kind's code."""
        if isinstance(what, Finding):
            return what.kind.code == self.code
        if isinstance(what, BaseException):
            return isinstance(what, FarmError) and what.finding == self.code
        return what.get("code") == self.code


def error(code: str, text: str, remedy: str, **more: Any) -> FindingKind:
    """Define a kind of finding that makes the cluster unhealthy."""
    return FindingKind(code, Severity.ERROR, text, remedy, **more)


def data_risk(code: str, text: str, remedy: str, **more: Any) -> FindingKind:
    """Define a kind of finding that makes the cluster unhealthy, and holds no work up."""
    return FindingKind(code, Severity.DATA_RISK, text, remedy, **more)


def warning(code: str, text: str, remedy: str, **more: Any) -> FindingKind:
    """Define a kind of finding with which the cluster is still healthy."""
    return FindingKind(code, Severity.WARNING, text, remedy, **more)


def refusal(code: str, about: str, text: str, remedy: str, **more: Any) -> FindingKind:
    """Define a kind of error that ends a command. It is raised as `Refused`, unless `raises` names another class."""
    return FindingKind(code, Severity.REFUSAL, text, remedy, about=about, **more)


@dataclass(frozen=True, slots=True)
class Finding:
    """One thing that is wrong. `values` are plain JSON values."""

    kind: FindingKind
    values: Mapping[str, Any]

    def __hash__(self) -> int:
        return hash(self.kind.code)

    def __str__(self) -> str:
        return f"{self.text}. {self.remedy}" if self.kind.remedy else self.text

    @property
    def text(self) -> str:
        """The sentence that says what is wrong, with the finding's values filled in."""
        return fill(f"{self.kind.about}: {self.kind.text}" if self.kind.about else self.kind.text, self.values)

    @property
    def remedy(self) -> str:
        """The sentence that says what to do, with the finding's values filled in."""
        return fill(self.kind.remedy, self.values)

    @property
    def node(self) -> str:
        """The name of the member that the finding is about; "" if it names none."""
        return str(self.values.get("node", ""))

    @property
    def service(self) -> str:
        """The module, mirror or group that the finding is about; "" if it names none."""
        return next((str(self.values[key]) for key in ("module", "mirror", "group") if key in self.values), "")

    @property
    def subject(self) -> Subject:
        """The nodes, services and resource that the finding is about. No nodes means the node that reports it."""
        values = self.values
        nodes: Any = next(
            (values[key] for key in (self.kind.nodes_in, "node", "server", "peer") if values.get(key)), []
        )
        services = [self.service] if self.service else values.get("groups", [])
        resource = " ".join(str(values[key]) for key in _RESOURCE_KEYS if key in values)
        return Subject(tuple(nodes) if isinstance(nodes, list) else (str(nodes),), tuple(services), resource)

    def variant(self, **changes: Any) -> Finding:
        """Return this finding with `changes` made to its kind, such as another text or severity."""
        return Finding(self.kind.variant(**changes), self.values)

    def as_problem(self) -> ProblemData:
        """Return the finding as a problem in a status. A refusal that lasts shows as an error."""
        kind = self.kind
        problem: ProblemData = {
            "severity": Severity.WARNING if kind.severity is Severity.WARNING else Severity.ERROR,
            "text": self.text,
            "next_step": self.remedy,
            "code": kind.code,
            "values": dict(self.values),
            "subject": self.subject.as_data(),
            "order": kind.action,
        }
        if self.service:
            problem["module"] = self.service
        if self.node:
            problem["node"] = self.node
        if kind.runbook:
            problem["runbook"] = kind.topic
        if kind.severity is Severity.DATA_RISK:
            problem["is_data_risk"] = True
        if kind.explains_all:
            problem["explains_all"] = True
        if self.values.get("is_departure"):
            problem["is_departure"] = True
        return problem

    def as_error(self) -> FarmError:
        """Return the finding as a FarmError to raise. Its value `accept` is the loss that an operator could accept."""
        kind, accept = self.kind, self.values.get("accept", "")
        made = kind.raises(fill(kind.about, self.values), fill(kind.text, self.values), self.remedy + option_to(accept))
        made.finding, made.values, made.accept = kind.code, self.values, accept
        return made

    def as_event(self) -> dict[str, Any]:
        """Return the finding's code and values, as the `data` of an event about it."""
        return {"code": self.kind.code, "values": dict(self.values)}


def reworded(failure: FarmError, **parts: str) -> FarmError:
    """Return a copy of the error `failure`, with the `subject`, `cause` or `next_step` that `parts` give."""
    return error_from({**error_data(failure), **parts})


def parts_of(failure: FarmError) -> dict[str, str]:
    """Return the `subject`, `cause` and `remedy` of `failure`, as values for a finding that repeats the error."""
    return {"subject": failure.subject, "cause": failure.cause, "remedy": failure.next_step}


def event_of(failure: FarmError) -> dict[str, Any]:
    """Return the code and values of `failure` as an event's `data`; {} if the error has no finding."""
    return {"code": failure.finding, "values": dict(failure.values)} if failure.finding else {}


def _plain(value: object) -> Any:
    """Convert `value` to a plain JSON value. Paths, addresses and errors become text."""
    if isinstance(value, Enum):
        return value.value
    if value is None or isinstance(value, str | int | float):
        return value
    return [_plain(item) for item in value] if isinstance(value, Collection) else str(value)
