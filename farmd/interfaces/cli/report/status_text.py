# SPDX-License-Identifier: Apache-2.0
"""The text of `farmctl status`: the causes of all problems, then services and nodes. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from farmd.base.findings.applications import application_facts, timer_summary
from farmd.base.findings.trials import backup_summary, drill_summary, failure_of
from farmd.base.phrases import counted, duration, in_bytes, some_of, state_word
from farmd.base.terminal import printable
from farmd.control.operations.module_changes.module_condition import fault_of
from farmd.interfaces.cli.module_text import modules_table, shared_paths_table
from farmd.interfaces.cli.output import Style, age, table
from farmd.model.cluster.nodes import SILENT, MemberState, Role
from farmd.model.reach import clients_text
from farmd.status.diagnosis import ClusterDiagnosis, NodeStanding
from farmd.status.diagnosis.applications import timers_of
from farmd.status.traffic.rates import count_text, percent_text, time_text

if TYPE_CHECKING:
    from farmd.client import Answer
    from farmd.model.answers import FarmStatus, MemberData, ModuleData, ProblemData

STATE_COLOURS = {
    **dict.fromkeys(("UP", "served"), "green"),
    **dict.fromkeys(("DRAINING", "DRAINED", "JOINING", "LEFT", "UNHEARD", "at-risk", "maintenance"), "yellow"),
    **dict.fromkeys(("UNFIT", "FAILED", "UNSEEN", "down"), "red"),
}
_FIGURES = ("REQ/s", "BYTE/s", "TIME", "ERR", "CONNECTIONS", "WEIGHT", "SHARE")


@dataclass(frozen=True)
class StatusText:
    """The statuses of all nodes with their diagnosis. `str()` renders them as the output of `farmctl status`."""

    answer: Answer[FarmStatus]
    peer_statuses: Mapping[str, FarmStatus | str]
    """The status of each other node by its name, or a text that says why the node gave none."""
    diagnosis: ClusterDiagnosis
    style: Style
    verbose: bool = False
    name: str | None = None
    """Show only what concerns this module, mirror, node or shared path. All problems are shown nevertheless."""

    def __str__(self) -> str:
        status = self.answer.data
        unasked = sorted(f"?  {why}" for why in self.peer_statuses.values() if isinstance(why, str))
        blocks = [self._headline(), "\n".join(self._problem_lines()), "\n".join(unasked)]
        # A node that was removed hears nobody, but the others have not failed.
        is_member = status["farm"] and not any(problem.get("explains_all") for problem in status["problems"])
        if is_member:
            blocks += [self._services_table(), self._nodes_table(), *self._application_blocks(), self._timer_lines()]
        blocks += [self._modules_table(is_detailed=self._is_detailed or not is_member), self._mirrors_table()]
        if is_member and self._is_detailed:
            blocks += [
                self._paths_table(),
                self._uploads_table(),
                self._shares_table(),
                self._rules_table(),
                self._reach_table(),
                self._node_details() if self.verbose else "",
            ]
        if is_member:
            blocks.append("\n".join(self._note_lines()))
            blocks.append(
                "\n".join([*self._reach_lines(), *self._share_notes(), *self._drill_lines(), *self._last_story_line()])
            )
        return "\n\n".join(filter(None, blocks))

    @property
    def _is_detailed(self) -> bool:
        """Whether to show the detailed tables, as with --verbose or a NAME."""
        return self.verbose or self.name is not None

    def _is_wanted(self, *names: str) -> bool:
        """Return whether to show a row about `names`: True if the user named nothing, or a name in `names`.

        The name of an application also stands for its jobs module.
        """
        return self.name is None or self.name in (*names, *map(self._jobs_modules.get, names))

    @cached_property
    def _jobs_modules(self) -> Mapping[str, str]:
        """The application of each module that only runs its workers and timers."""
        return self.diagnosis.jobs_modules

    def _age(self, at: str | None) -> str:
        """Return the time from `at` to this status as text; "" if `at` is None."""
        return age(at, self.answer.generated_at)

    def _ago(self, at: str) -> str:
        return f"{self._age(at)} ago"

    def _table(self, head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
        """Format a table with coloured states and right-aligned figures; "" if there are no rows."""
        return table(head, rows, right=_FIGURES, style=self.style, colours=STATE_COLOURS) if rows else ""

    def _headline(self) -> str:
        """Return the status's first line: the cluster, the answering node, and whether the cluster is healthy."""
        status, style = self.answer.data, self.style
        health = style("healthy", "green")
        if not self.diagnosis.is_healthy:
            health = f"{style('NOT HEALTHY', 'red')}: {self.diagnosis.summary}"
        node = style(self.answer.node, "bold")
        if status["phase"] == "left":
            return f"{node} has left the cluster: {health}"
        if status["farm"]:
            phase = "" if status["phase"] == "serving" else f" ({status['phase']})"
            return f"cluster {style(status['farm'], 'bold')} as {self.answer.node} sees it{phase}: {health}"
        if status.get("mirrors"):  # A mirror needs no cluster.
            return f"{node}, with mirrors but in no cluster: {health}"
        return f"{node} is in no cluster"

    def _problem_lines(self) -> Iterator[str]:
        """Yield the lines of each cause with its consequences beneath it, errors first.

        Causes with the same remedy stand together, above that remedy.
        """
        causes = [(cause.problem, cause.consequences) for cause in self.diagnosis.causes]
        placed = [problem for cause, consequences in causes for problem in (cause, *consequences)]
        causes += [(problem, ()) for problem in self.diagnosis.problems if problem not in placed]
        by_remedy: dict[tuple[bool, str], list[str]] = {}
        for cause, consequences in causes:
            is_error = any(problem["severity"] == "error" for problem in (cause, *consequences))
            mark = self.style("!!", "red") if is_error else self.style("! ", "yellow")
            lines = by_remedy.setdefault((is_error, cause["next_step"]), [])
            lines.append(f"{mark} {_with_code(cause)}")
            lines += dict.fromkeys(f"   so {_with_code(problem)}" for problem in consequences)
        for (_, remedy), lines in sorted(by_remedy.items(), key=lambda group: not group[0][0]):
            yield from lines
            if remedy:
                yield f"   -> {remedy}"
        if code := next((cause["code"] for cause, _ in causes if cause.get("runbook")), ""):
            yield f"   More: farmctl help {code}"

    def _note_lines(self) -> Iterator[str]:
        """Yield two lines for each note, unless the user has asked about one name."""
        for note in self.diagnosis.notes if self.name is None else ():
            yield f"Note: {printable(_with_code(note))}\n   -> {printable(note['next_step'])}"

    def _services_table(self) -> str:
        services = [row for row in self.diagnosis.rows if self._is_wanted(row.name)]
        has_traffic = any(row.traffic and row.traffic.bytes_per_second for row in services)
        rows = []
        for service in services:
            figures = [""] * 4 if has_traffic else []
            if has_traffic and (rates := service.traffic):
                figures = [count_text(rates.requests_per_second), count_text(rates.bytes_per_second)]
                figures += [time_text(rates.response_mean_seconds), percent_text(rates.error_ratio)]
            vips = dict.fromkeys(rule["vip"] for rule in self.answer.data["rules"] if rule["group"] == service.name)
            rows.append((service.name, service.state, some_of(list(vips), 2), *figures, service.code))
        return self._table(("SERVICE", "VERDICT", "VIP", *(_FIGURES[:4] if has_traffic else ()), "CAUSE"), rows)

    def _nodes_table(self) -> str:
        parts: dict[str, list[str]] = {}
        for service in self.diagnosis.rows:
            for row in service.nodes:
                is_plain = row.state is NodeStanding.SERVING or isinstance(row.state, MemberState)
                words = [] if is_plain else [str(row.state)]
                if row.node in self.diagnosis.of(service.name).nodes and row.state is not NodeStanding.PRIMARY:
                    words.append(percent_text(row.assigned_share))
                if any(words) and self._is_wanted(service.name, row.node):
                    parts.setdefault(row.node, []).append(" ".join([service.name, *words]))
        rows = []
        for member in self.answer.data["members"]:
            name, connections, heard_s = member["name"], member["connections"], member["last_heard_seconds"]
            heard = "self" if member["self"] else "never" if heard_s is None else duration(round(heard_s, 2))
            duties = ", ".join(parts.get(name, ())) if member["role"] == Role.NODE else member["role"]
            cells = [name, member["state"].upper(), self._age(member["since"]), *[heard] * self.verbose]
            if self._is_wanted(name) or name in parts:
                rows.append([*cells, "" if connections is None else str(connections), duties])
        return self._table(("NODE", "STATE", "SINCE", *["HEARD"] * self.verbose, "CONNECTIONS", "SERVICES"), rows)

    def _application_blocks(self) -> Iterator[str]:
        """Yield a paragraph for each application, with its hosts, release, workers and timers."""
        for application in self.diagnosis.applications:
            name, hosts = application["name"], application["hosts"]
            if self._is_wanted(name):
                facts = list(application_facts(application, self.answer.generated_at))
                width = max(len(label) for label, _ in facts)
                shown_hosts = ", ".join(hosts) if self._is_detailed else some_of(hosts)
                head = f"{self.style(name, 'bold')}: {shown_hosts}"
                yield "\n".join([head, *(f"  {label:<{width}}  {text}" for label, text in facts)])

    def _timer_lines(self) -> str:
        lines = []
        shown = {*self._jobs_modules, *(application["name"] for application in self.diagnosis.applications)}
        for name in dict.fromkeys(name for name, _, _ in self._placed_modules() if name not in shown):
            for timer in timers_of(name, self.diagnosis.statuses):
                lines.append(f"timer {timer['name']} of {name}: {timer_summary(timer, self.answer.generated_at)}")
        return "\n".join(lines)

    def _placed_modules(self) -> list[tuple[str, str, ModuleData | str]]:
        """Return (module name, node, the module's status there) for each module and node to show.

        A text in place of the status says why the state of a mirror module is unknown.
        """
        by_module_and_node: dict[tuple[str, str], ModuleData | str] = {}
        for node, status in {**self.peer_statuses, self.answer.node: self.answer.data}.items():
            if not isinstance(status, str):
                by_module_and_node |= {(module["name"], node): module for module in status.get("modules", ())}
        others = {member["name"]: member for member in self.answer.data["members"] if not member["self"]}
        for name, pair in self.answer.data.get("pairs", {}).items():
            for node in others.keys() & pair:
                by_module_and_node.setdefault((name, node), _why_unknown(others[node], self.peer_statuses.get(node)))
        return [(*place, by_module_and_node[place]) for place in sorted(by_module_and_node) if self._is_wanted(*place)]

    def _modules_table(self, *, is_detailed: bool) -> str:
        """Return the table of modules on their nodes; "" if it has no row.

        Unless `is_detailed`, it has only the modules that are not ready, or are faulty, on some node. That
        always holds for an application's jobs module.
        """
        placed = self._placed_modules()
        troubled = {
            name for name, _, data in placed if isinstance(data, str) or data["readiness"] != "Ready" or fault_of(data)
        }
        shown = [
            (self._shown_name(name), node, data)
            for name, node, data in placed
            if name in troubled or name == self.name or (is_detailed and name not in self._jobs_modules)
        ]
        return modules_table(shown, self.answer.generated_at, self.style, with_steps=False)

    def _shown_name(self, module: str) -> str:
        """Nobody has made an application's jobs module, so only --verbose gives its name."""
        return f"{self._jobs_modules[module]} (jobs)" if module in self._jobs_modules and not self.verbose else module

    def _mirrors_table(self) -> str:
        """Return the table of this node's mirrors that belong to no module; "" in the detailed view, which has more."""
        status = self.answer.data
        standalone = [mirror for mirror in status.get("mirrors", ()) if mirror["name"] not in status.get("pairs", ())]
        rows = [
            (mirror["name"], state_word(mirror["role"]), mirror["directory"], mirror["why"]) for mirror in standalone
        ]
        return "" if self._is_detailed else self._table(("MIRROR", "ROLE", "DIRECTORY", "WHY"), rows)

    def _paths_table(self) -> str:
        statuses = self.diagnosis.statuses
        paths = [(node, path) for node in statuses for sync in statuses[node].get("sync", ()) for path in sync["paths"]]
        websites = [name for name, _, _ in self._placed_modules() if name not in self.answer.data.get("pairs", ())]
        return shared_paths_table(paths, self.style, lambda node, path: self._is_wanted(node, path, *websites))

    def _uploads_table(self) -> str:
        rows = []
        for node, status in self.diagnosis.statuses.items():
            for folder in status.get("uploads", ()):
                behind = duration(folder["behind_seconds"]) if folder["behind_seconds"] else ""
                counts = (str(folder["files"]), str(folder["lacking_files"]), behind, in_bytes(folder["free_bytes"]))
                if self._is_wanted(node, folder["module"]):
                    is_counted = folder["state"] in ("current", "behind")
                    rows.append(
                        (printable(folder["path"]), node, folder["state"], *(counts if is_counted else [""] * 4))
                    )
        return self._table(("UPLOADS", "NODE", "STATE", "FILES", "LACKS", "BEHIND", "FREE"), sorted(rows))

    def _shares_table(self) -> str:
        """Return the table of each node's weight and share in the groups that have a rule.

        The share stays empty for a silent node, and for all if the view has no valid lease.
        """
        view = self.diagnosis.view
        used = {rule["group"] for rule in view["rules"]}
        rows = []
        for member in view["members"]:
            counts = view["lease"]["valid"] and member["state"] not in SILENT
            for part in member["groups"]:
                if part["group"] in used and part["weight"] and self._is_wanted(part["group"], member["name"]):
                    share = f"{part['share']:.1%}" if counts else ""
                    rows.append((part["group"], member["name"], str(part["weight"]), share))
        return self._table(("SERVICE", "NODE", "WEIGHT", "SHARE"), sorted(rows))

    def _rules_table(self) -> str:
        rows = [
            (rule["name"], rule["vip"], f"{rule['ports']}/{rule['protocol']}", rule["affinity"], rule["group"])
            for rule in self.answer.data["rules"]
            if self._is_wanted(rule["group"])
        ]
        return self._table(("RULE", "VIP", "PORT", "AFFINITY", "SERVICE"), rows)

    def _reach_table(self) -> str:
        entries = [reach for reach in self.answer.data.get("reach", ()) if self._is_wanted(reach["module"])]
        rows = [(reach["module"], some_of(reach["ports"]), clients_text(reach)) for reach in entries]
        return self._table(("MODULE", "PORTS", "OPEN TO"), rows)

    def _reach_lines(self) -> Iterator[str]:
        """Yield who may connect to the mirror modules, and to all that name clients, unless the table is shown."""
        status = self.answer.data
        by_clients: dict[str, list[str]] = {}
        for reach in () if self._is_detailed else status.get("reach", ()):
            if reach["module"] in status.get("pairs", ()) or reach["allow_from"]:
                by_clients.setdefault(clients_text(reach), []).append(f"{reach['module']} {some_of(reach['ports'])}")
        for clients, ports in by_clients.items():
            yield f"open to {clients}: {some_of(ports)}"

    def _node_details(self) -> str:
        """Return the lines about view, lease and filter of the named node, or else of the answering node.

        Returns "" if the name is no node, or that node gave no status.
        """
        status = self.answer.data if self._is_wanted(self.answer.node) else self.peer_statuses.get(self.name or "", "")
        if isinstance(status, str):
            return ""
        return "\n".join(f"  {name:<9} {text}" for name, text in node_facts(status, self.answer.generated_at) if text)

    def _share_notes(self) -> Iterator[str]:
        """Yield a line for each node that still serves moved clients, and for each weight that farmd has lowered."""
        for member in self.answer.data["members"]:
            if count := member["held_connections"]:
                kept = counted(count, "connection")
                yield f"{member['name']} still serves {kept} of clients that have moved to other nodes"
        for node, status in self.diagnosis.statuses.items():
            for limit in status.get("weight_limits", ()):
                # A node that gets no clients keeps a small weight, with which it serves if it is the last one.
                serves = node in self.diagnosis.of(limit["group"]).nodes
                percent = round(100 * limit["weight"] / max(limit["ceiling"], 1)) if serves else 0
                yield f"{node} takes {percent} % of its weight in {limit['group']}: {printable(limit['reason'])}"

    def _drill_lines(self) -> Iterator[str]:
        """Yield lines with the age of each module's last good drill and backup.

        The detailed view adds the results that are not among the problems.
        """
        placed = self._placed_modules()
        for drill in self.answer.data.get("drills", ()):
            if self._is_detailed and any(name == drill["module"] for name, _, _ in placed):
                yield f"{drill['text']}, {self._age(drill['at'])} ago"
        for _, node, module in placed:
            if not isinstance(module, str) and (summary := drill_summary(module, self._ago)):
                yield f"{node}: {summary}"
                last = module["trial"]
                if last["at"] and (
                    self._is_detailed if last["good"] else not (failure_of(last) or last.get("automatic"))
                ):
                    yield f"  {last['text']}"
        modules = [module for _, _, module in placed if not isinstance(module, str)]
        yield from filter(None, dict.fromkeys(backup_summary(module, self._ago) for module in modules))

    def _last_story_line(self) -> Iterator[str]:
        """Yield one line about the cause of the latest failover that concerns the shown names, if there was any."""
        told = [story for status in self.diagnosis.statuses.values() for story in status.get("stories", ())]
        if not told:
            return
        from farmd.status.diagnosis.echoes import began_at, linked  # Only where something has failed over.

        stories = linked(told)
        wanted = {
            story.get("echo_of", story["id"]) for story in stories if self._is_wanted(story["about"], *story["nodes"])
        }
        # No status has the stories that a command began, so their echoes have no line either.
        for story in [story for story in stories if story["id"] in wanted][-1:]:
            text = self.diagnosis.updated(story)["text"]
            yield f"{self._age(began_at(story, self.answer.node))} ago: {text} (farmctl why {story['id']})"


def _why_unknown(member: MemberData, node_status: FarmStatus | str | None) -> str:
    """Return why the node `member` has not reported the state of a mirror module.

    `node_status` is that node's status, a text that says why it gave none, or None if it was not asked.
    """
    node, state = member["name"], member["state"]
    if node_status is not None:
        return node_status if isinstance(node_status, str) else f"farmd on {node} does not manage it"
    if state not in SILENT:
        return f"farmd does not run on {node}"
    return f"{node} has left" if state == MemberState.LEFT else f"{node} is {state}"


def _with_code(problem: ProblemData) -> str:
    return f"{problem['text']} [{problem['code']}]" if problem.get("code") else problem["text"]


def node_facts(status: FarmStatus, now: str) -> Iterator[tuple[str, str]]:
    """Yield (label, text) pairs about one node's internals: its view, lease, voters, filter and open conditions.

    Ages are counted up to `now` (RFC 3339). A text may be empty.
    """
    view, lease, members = status["view"], status["lease"], status["members"]
    if view is None:
        yield "view", "none yet"
    else:
        since = f" {age(view['since'], now)} ago" if view["since"] else ""
        yield "view", f"epoch {view['epoch']}, {'started' if view['started'] else 'not in force yet, proposed'}{since}"
    is_external = status["delivery"] == "external"
    if lease["valid"]:
        yield "lease", f"valid, {duration(lease['left_seconds'])} left"
    elif any(member["self"] and member["role"] != Role.NODE for member in members):
        yield "lease", "none needed: a witness only votes"
    else:
        yield (
            "lease",
            "ended: " + ("the health URLs of this node say 503" if is_external else "this node accepts nothing"),
        )
    voters = ", ".join(member["name"] for member in members if member["voter"])
    if "voter_change" in status:
        yield "voters", f"{voters} (a change of the voters has not ended)"
    elif not all(member["voter"] for member in members):
        yield "voters", voters
    yield "profile", f"{status['profile']}{'' if status['exclusive'] else ', exclusive=false'}"
    yield "delivery", status["delivery"]
    yield "VIPs", ", ".join(status["vips"])
    yield "health", status.get("health", "")
    if is_external:
        yield "filter", "none: a load balancer outside decides, by the health URLs"
    for attached in status["filter"]:
        reason = f" ({attached['reason']})" if attached["reason"] else ""
        yield "filter", f"{attached['interface']} {attached['mode']}{reason}"
    local_modules = {module["name"] for module in status.get("modules", ())}
    used = local_modules | {rule["group"] for rule in status["rules"]}
    for condition in status.get("conditions", ()):
        name, group, finding = condition["name"], condition["group"], condition["finding"]
        if finding and group in (
            local_modules if name == "module" else used
        ):  # Another node's module is never met here.
            yield "condition", f"{name} of {group} is {condition['state']}: {printable(finding['text'])}"
