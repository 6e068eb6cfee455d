# SPDX-License-Identifier: Apache-2.0
"""Translates the scripts, interfaces, processes and files that a VRRP instance tracks into checks."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import replace
from enum import Enum, auto

from farmd.config.keepalived.claims import Carried, Unneeded
from farmd.config.keepalived.scripts import NodeScripts
from farmd.config.keepalived.statements import ConfStatement
from farmd.config.module.values import MAX_PRIORITY, CheckKind, CheckPhase, ModuleAction, ModuleCheck
from farmd.model.network.rules import at_port

_SCRIPT = "track_script"
_PROCESS = "track_process"
_FILE = "track_file"
_INTERFACE = "track_interface"
_DEFINED_BY = {
    _SCRIPT: ("vrrp_script",),
    _PROCESS: ("vrrp_track_process",),
    _FILE: ("track_file", "vrrp_track_file"),
    _INTERFACE: (),
}
_CLAIMS = {_SCRIPT: Carried.SCRIPT, _PROCESS: Carried.PROCESS, _FILE: Carried.FILE, _INTERFACE: Carried.INTERFACE}
_OPENS_PORT = re.compile(r"<\s*/dev/tcp/([\w.:-]+)/([0-9]+)")
_NOT_ZERO = "^[[:space:]]*[-+]?([1-9]|0+[1-7]|0[xX]0*[1-9a-fA-F])"
"""Matches a text that strtol() reads as a number other than 0."""
_PATIENCE_S = 5.0
"""The timeout for checks that have none in keepalived."""


class Tracker(Enum):
    """The kind of block that contains a `track_` block. It decides how keepalived treats weights."""

    INSTANCE = auto()
    MEMBER = auto()
    """An instance in a sync group without `sync_group_tracking_weight`."""
    OWNER = auto()
    """An instance of priority 255."""
    GROUP = auto()
    GROUP_OF_OWNER = auto()


def waiting_check(kind: CheckKind, name: str, target: str) -> ModuleCheck:
    """Return a check of `target` that keeps clients off a node while it fails, and restarts nothing.

    It runs each second, and one failure counts. `name` is turned into a valid name for a check.
    """
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", name).strip("-_")[:24] or "check"
    return ModuleCheck(kind, name, target, CheckPhase.BEFORE, ModuleAction.WAIT, interval_s=1.0, timeout_s=1.0, fall=1)


def interface_check(name: str) -> ModuleCheck:
    """Return the check that watches the network interface `name`."""
    return waiting_check(CheckKind.INTERFACE, name, name)


class TrackedThings:
    """Translates the `track_` blocks of one node's file."""

    def __init__(self, top: ConfStatement, scripts: NodeScripts) -> None:
        self._top = top
        self._scripts = scripts
        self._places = {statement: place for place, statement in enumerate(top.walk())}

    def checks(self, holder: ConfStatement, tracker: Tracker, own_interface: str = "") -> Iterator[ModuleCheck]:
        """Yield the checks for the `track_` blocks of `holder`, an instance or a sync group, and mark their statements.

        `tracker` says which kind of block `holder` is, and so how weights count. An entry for the instance's
        `own_interface` yields no check.
        """
        seen: dict[tuple[str, str], ConfStatement] = {}
        for block in holder.all(*_DEFINED_BY):
            block.mark_claimed(Carried.CHECKS)
            for entry in block.block:
                key = (block.keyword, entry.keyword)
                if seen.setdefault(key, entry) is not entry:
                    entry.mark_claimed(Unneeded.REPEATED, line=seen[key].line.number)
                elif key == (_INTERFACE, own_interface):
                    entry.mark_claimed(Unneeded.TRACKS_OWN_INTERFACE)
                elif entry.words[1:2] not in ([], ["weight"]):
                    entry.mark_differing("left out: keepalived rejects it, because only `weight` may follow the name")
                elif check := self._translate_entry(block.keyword, entry, tracker):
                    yield replace(check, action=ModuleAction.NONE if check.weight else ModuleAction.WAIT)

    def _translate_entry(self, kind: str, entry: ConfStatement, tracker: Tracker) -> ModuleCheck | None:
        """Translate one `entry` of a `track_` block into a check, and mark the entry and its definition.

        `kind` is the block's keyword, and `tracker` decides how the weight counts. Returns None if keepalived ignores
        the entry, or farmd has no such check.
        """
        name = entry.keyword
        definitions = [candidate for candidate in self._top.all(*_DEFINED_BY[kind]) if candidate.words[1:2] == [name]]
        definitions = [candidate for candidate in definitions if kind != _SCRIPT or candidate.all("script")]
        if not definitions and kind != _INTERFACE:
            entry.mark_claimed(Unneeded.UNDEFINED, name=name)
            return None
        definition = definitions[0] if definitions else ConfStatement(entry.line)
        weight_line = definition.last("weight") if kind == _SCRIPT else definition.first("weight")
        written, is_reversed = _weight(entry, weight_line, default=int(kind == _FILE))
        entry.mark_claimed(Carried.REVERSED if is_reversed else _CLAIMS[kind])
        if (weight := _counted_weight(kind, entry, written, tracker)) is None:
            return None
        check: ModuleCheck | None = None
        if kind == _SCRIPT:
            check = self._script_check(definition, weight, is_reversed=is_reversed)
        elif kind == _FILE:
            check = _file_check(entry, definition, weight, is_reversed=is_reversed)
        elif not is_reversed:
            check = replace(_process_check(definition) if definitions else interface_check(name), weight=weight)
        if check is None:
            entry.mark_lost("farmd has no such check: write a [[check]] with a `command` for it")
            return None
        definition.mark_claimed(_CLAIMS[kind])
        if weight_line:
            weight_line.mark_claimed(Carried.WEIGHT)
        if definitions and self._places[definition] > self._places[entry]:
            entry.mark_differing(
                f"the check counts now; keepalived ignores it, because {name} is defined only further down"
            )
        return check

    def _script_check(self, definition: ConfStatement, weight: int, *, is_reversed: bool) -> ModuleCheck:
        """Translate the `vrrp_script` block `definition` into a check with `weight`, inverted if `is_reversed`."""
        script = definition.last("script")
        assert script is not None
        if user := definition.last("user"):
            user.mark_claimed(Carried.USER)
        for statement in definition.all("init_fail"):
            statement.mark_claimed(Unneeded.INIT_FAIL)
        interval_s = _numeric_setting(definition, "interval", Carried.PACE, 86400) or 1.0
        check = replace(
            waiting_check(CheckKind.COMMAND, definition.value, self._scripts.command(script, Carried.SCRIPT)),
            interval_s=interval_s,
            timeout_s=_numeric_setting(definition, "timeout", Carried.TIMEOUT, 86400) or interval_s,
            rise=int(_numeric_setting(definition, "rise", Carried.PACE, 100) or 1),
            fall=int(_numeric_setting(definition, "fall", Carried.PACE, 100) or 1),
            user=self._scripts.user(user.words[1:] if user else ()),
            weight=weight,
        )
        if re.match(r"<\s*/dev/(tcp|udp)/", check.target):
            script.mark_differing("a check of that port. Under keepalived it always fails, unless /bin/sh is bash")
            if (port := _OPENS_PORT.fullmatch(check.target)) and not is_reversed:
                return replace(check, kind=CheckKind.TCP, target=at_port(port[1], int(port[2])), user="")
            check = replace(check, target=shlex.join(["bash", "-c", check.target]))
        return _inverted_check(check) if is_reversed else check


def _inverted_check(check: ModuleCheck) -> ModuleCheck:
    """Return a `command` check that passes when `check` fails.

    A script that hangs has failed, so the inverse must pass. Therefore the time limit goes inside the negation.
    """
    # Among the arguments of `timeout`, a `pgrep -f` would find itself.
    limited = f"""RUN={shlex.quote(check.target)} timeout -s KILL {check.timeout_s:g} sh -c 'eval "$RUN"'"""
    return replace(
        check,
        target=f"! {limited}",
        timeout_s=check.timeout_s + _PATIENCE_S,
        rise=check.fall,
        fall=check.rise,
        weight=-check.weight,
    )


def _numeric_setting(
    definition: ConfStatement, keyword: str, claim: Carried, most: float, key: str = ""
) -> float | None:
    """Return the number that `keyword` sets in the block `definition`; None if it is not set.

    Marks that statement with `claim`, whose text names the module's key `key` (by default `keyword`). Raises
    ConfigError unless the number is from 0 to `most`.
    """
    if (statement := definition.last(keyword)) is None:
        return None
    statement.mark_claimed(claim, key=key or keyword)
    return statement.number(0, most, is_whole=keyword not in ("interval", "timeout"))


def _weight(entry: ConfStatement, own: ConfStatement | None, default: int) -> tuple[int, bool]:
    """Return the weight of a tracked `entry`, and whether it is reversed.

    The entry's own words override `own`, the `weight` line of its definition. Without either, the weight is `default`.
    """
    weight = int(own.number(-MAX_PRIORITY, MAX_PRIORITY)) if own else default
    if entry.words[1:]:
        weight = int(entry.number(-MAX_PRIORITY, MAX_PRIORITY, (*entry.words, "")[2]))
    is_reversed = own is not None and "reverse" in own.words and "noreverse" not in entry.words[1:]
    return weight, is_reversed or "reverse" in entry.words[1:]


def _counted_weight(kind: str, entry: ConfStatement, weight: int, tracker: Tracker) -> int | None:
    """Return the weight that keepalived goes by for `entry`: the written `weight`, or 0; None if it ignores the entry.

    That depends on the keyword `kind` of the `track_` block, and on `tracker`, the kind of block around it. Marks the
    entry where a sync group or priority 255 matters.
    """
    # keepalived logs that it ignores the weight of a member's interface, but goes by it.
    if not weight or tracker is Tracker.INSTANCE or (tracker is Tracker.MEMBER and kind in (_PROCESS, _INTERFACE)):
        return weight
    if tracker is Tracker.GROUP:
        entry.mark_claimed(Carried.GROUP_WEIGHT)
        return weight
    is_default = kind == _FILE and weight == 1
    if is_default or tracker is Tracker.GROUP_OF_OWNER:
        entry.mark_claimed(Carried.WITHOUT_WEIGHT)
        return 0
    entry.mark_claimed(Unneeded.WEIGHT_IN_MEMBER if tracker is Tracker.MEMBER else Unneeded.WEIGHT_IN_OWNER)
    return None


def _process_check(definition: ConfStatement) -> ModuleCheck:
    """Translate the `vrrp_track_process` block `definition` into a `process` check. Raises ConfigError."""
    if (process := definition.first("process")) is None:
        raise definition.line.error("this vrrp_track_process has no process", "Add process NAME.")
    process.mark_claimed(Carried.PROCESS)
    name = process.value
    parameters = " ".join(process.words[2:])
    match = definition.last("param_match")
    for statement in definition.all("param_match", "full_command"):
        statement.mark_claimed(Carried.PROCESS_ARGUMENTS)
    for statement in definition.all("delay", "fork_delay", "terminate_delay"):
        statement.mark_differing("a process's end counts at once; raise the check's `fall` to wait")
    check = waiting_check(
        CheckKind.PROCESS, definition.value, name if re.fullmatch(r"[\w-]+", name) else re.escape(name)
    )
    if parameters or match or definition.all("full_command"):
        end = {"initial": "", "partial": "( |$)"}.get(match.value, "$") if match and match.words[1:] else "$"
        end = end if parameters or (match and not match.words[1:]) else "( |$)"
        check = replace(check, target=".*", arguments=f"^{re.escape(f'{name} {parameters}'.strip())}{end}")
    most = _numeric_setting(definition, "quorum_max", Carried.PROCESS_COUNT, 10000, "at_most")
    least = _numeric_setting(definition, "quorum", Carried.PROCESS_COUNT, 10000, "at_least") or 1
    return replace(check, at_least=0 if most == 0 else int(least), at_most=None if most is None else int(most))


def _file_check(
    entry: ConfStatement, definition: ConfStatement, weight: int, *, is_reversed: bool
) -> ModuleCheck | None:
    """Translate the tracked file that `entry` names and `definition` defines into a `command` check, and mark both.

    `is_reversed` negates `weight`. Returns None for a weight that needs the file's actual number: keepalived multiplies
    that number by the weight, but a check only knows whether it is 0. Raises ConfigError if no file is named.
    """
    if (file := definition.first("file")) is None:
        raise definition.line.error("this track_file has no file", 'Add file "...".')
    weight = -weight if is_reversed else weight
    if weight in (-1, 1, MAX_PRIORITY):  # These are for files with other numbers than 0 and 1.
        return None
    file.mark_claimed(Carried.FILE)
    if weight:
        entry.mark_differing("a check with that weight: any number but 0 in the file counts as 1")
    for statement in definition.all("init_file"):
        if set(statement.words[1:]) <= {"0", "overwrite"}:
            statement.mark_differing("farmd does not write the file; a missing one counts as 0")
        else:
            statement.mark_lost("farmd does not write the file: let tmpfiles.d or the script bin/prestart do it")
    passes_at_zero = weight < 0 if weight else not is_reversed
    command = f"{'! ' * passes_at_zero}grep -Ezqs '{_NOT_ZERO}' {shlex.quote(file.value)}"
    check = waiting_check(CheckKind.COMMAND, definition.value, command)
    return replace(check, timeout_s=_PATIENCE_S, weight=0 if weight == -MAX_PRIORITY else weight)
