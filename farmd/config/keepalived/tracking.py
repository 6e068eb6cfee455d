# SPDX-License-Identifier: Apache-2.0
"""What an instance tracks, as checks: scripts, interfaces, processes and files."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import replace

from farmd.config.keepalived.statements import ConfStatement, LineFate
from farmd.config.module.values import CheckKind, CheckPhase, ModuleAction, ModuleCheck

_DEFINED_BY = {
    "track_script": ("vrrp_script",),
    "track_process": ("vrrp_track_process",),
    "track_file": ("track_file", "vrrp_track_file"),
}
DEFINITIONS = tuple(keyword for keywords in _DEFINED_BY.values() for keyword in keywords)
_SHELL_WORDS = {"|", "||", "&&", ";", ">", "2>&1", ">/dev/null", "&>/dev/null"}


def script_command(statement: ConfStatement) -> str:
    """The script that `statement` names, as a line for the shell. keepalived itself runs it without one."""
    words = statement.arguments((*statement.arguments(), "")[1])
    if not words:
        raise statement.line.error(f"{statement.keyword} names no script", "Add one, or remove the line.")
    command = shlex.join(words)
    if not command.replace("\t", " ").replace("\n", " ").isprintable():
        raise statement.line.error("the script's line has a control character", "Remove it.")
    if odd := sorted(_SHELL_WORDS.intersection(words)):
        statement.mark(LineFate.CARRIED, f"command; as in keepalived, {odd[0]} is an argument and not for a shell")
    else:
        statement.mark(LineFate.CARRIED, "command")
    return command


def interface_check(name: str) -> ModuleCheck:
    """The check of a tracked interface."""
    return _check(CheckKind.INTERFACE, name, name)


class TrackedThings:
    """Translates the `track_` blocks of one node's file."""

    def __init__(self, top: ConfStatement, user: str) -> None:
        """`user` runs the scripts that name none."""
        self._top, self._user = top, user

    def checks(self, holder: ConfStatement, *, has_weights: bool) -> Iterator[ModuleCheck]:
        """The checks of an instance or a sync group. Without `has_weights`, keepalived ignores their weights."""
        for block in holder.all("track_interface", *_DEFINED_BY):
            block.mark(LineFate.CARRIED, "[[check]]")
            for entry in block.block:
                if check := self._entry(block.keyword, entry, has_weights=has_weights):
                    yield replace(check, action=ModuleAction.NONE if check.weight else ModuleAction.WAIT)

    def _entry(self, kind: str, entry: ConfStatement, *, has_weights: bool) -> ModuleCheck | None:
        name = entry.keyword
        found = [one for one in self._top.all(*_DEFINED_BY.get(kind, ())) if one.words[1:2] == [name]]
        found = [one for one in found if kind != "track_script" or one.all("script")]
        if not found and kind != "track_interface":
            entry.mark(LineFate.UNNEEDED, f"{name} is not defined here, or is empty, so keepalived ignores this, too")
            return None
        definition = found[0] if found else ConfStatement(entry.line)
        weight, is_reversed = _weight(entry, definition, default=int(kind == "track_file"))
        if weight and not has_weights:
            if kind != "track_interface":
                entry.mark(LineFate.UNNEEDED, "keepalived ignores a weighted check in a sync group, or at priority 255")
                return None
            weight = 0
        check: ModuleCheck | None
        if kind == "track_script":
            check = self._script(definition)
        elif kind == "track_file":
            check = None if weight else _file(definition)
        else:
            check = _process(definition) if found else interface_check(name)
        if check is None or (is_reversed and check.kind is not CheckKind.COMMAND):
            entry.mark(LineFate.LOST, "farmd has no such check: write a [[check]] with a `command` for it")
            return None
        if is_reversed:
            check, weight = replace(check, target=f"! {check.target}", rise=check.fall, fall=check.rise), -weight
        for one in (entry, definition):
            one.mark(LineFate.CARRIED, f"the check {check.name}")
        return replace(check, weight=weight)

    def _script(self, definition: ConfStatement) -> ModuleCheck:
        script = definition.last("script")
        assert script is not None
        interval_s = _setting(definition, "interval", 1.0, 86400) or 1.0
        user = self._user
        if named := definition.last("user"):
            user = ":".join([named.value, *named.words[2:3]])
            named.mark(LineFate.CARRIED, "user")
        for one in definition.all("init_fail"):
            one.mark(LineFate.UNNEEDED, "a node takes the VIP only when its checks have answered")
        return replace(
            _check(CheckKind.COMMAND, definition.value, script_command(script)),
            interval_s=interval_s,
            timeout_s=_setting(definition, "timeout", 0, 86400) or interval_s,
            rise=int(_setting(definition, "rise", 1, 100)) or 1,
            fall=int(_setting(definition, "fall", 1, 100)) or 1,
            user=plain_user(user),
        )


def plain_user(user: str) -> str:
    """`user`, or "" for root."""
    return "" if user in ("root", "root:root") else user


def _check(kind: CheckKind, name: str, target: str) -> ModuleCheck:
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", name).strip("-_")[:24] or "check"
    return ModuleCheck(kind, name, target, CheckPhase.BEFORE, ModuleAction.WAIT, interval_s=1.0, timeout_s=1.0, fall=1)


def _setting(definition: ConfStatement, keyword: str, default: float, most: float, key: str = "") -> float:
    if (found := definition.last(keyword)) is None:
        return default
    found.mark(LineFate.CARRIED, key or keyword)
    return found.number(0, most, is_whole=keyword not in ("interval", "timeout"))


def _weight(entry: ConfStatement, definition: ConfStatement, default: int) -> tuple[int, bool]:
    """The weight, and whether it is reversed. What the entry says overrides its definition."""
    weight, is_reversed = default, False
    if own := definition.last("weight"):
        weight, is_reversed = int(own.number(-254, 254)), "reverse" in own.words
        own.mark(LineFate.CARRIED, "weight")
    if entry.words[1:2] == ["weight"]:
        weight = int(entry.number(-254, 254, (*entry.words, "")[2]))
    return weight, "reverse" in entry.words[1:] or (is_reversed and "noreverse" not in entry.words[1:])


def _process(definition: ConfStatement) -> ModuleCheck:
    if (process := definition.last("process")) is None:
        raise definition.line.error("this vrrp_track_process has no process", "Add process NAME.")
    process.mark(LineFate.CARRIED, "process")
    name, parameters = process.value, " ".join(process.words[2:])
    match = definition.last("param_match")
    for one in definition.all("param_match", "full_command"):
        one.mark(LineFate.CARRIED, "arguments")
    for one in definition.all("delay", "fork_delay", "terminate_delay"):
        one.mark(LineFate.DIFFERS, "a process's end counts at once; raise the check's `fall` to wait")
    pattern, arguments = name if re.fullmatch(r"[\w-]+", name) else re.escape(name), None
    if parameters or match or definition.all("full_command"):
        end = {"partial": "", "initial": "( |$)"}.get(match.value, "$") if match and match.words[1:] else "$"
        end = end if parameters or match else "( |$)"
        pattern, arguments = ".*", f"^{re.escape(f'{name} {parameters}'.strip())}{end}"
    most = _setting(definition, "quorum_max", -1, 10000, "at_most")
    least = _setting(definition, "quorum", 0 if most == 0 else 1, 10000, "at_least")
    check = _check(CheckKind.PROCESS, definition.value, pattern)
    return replace(check, arguments=arguments, at_least=int(least), at_most=None if most < 0 else int(most))


def _file(definition: ConfStatement) -> ModuleCheck:
    """A tracked file of weight 0: any number but 0 in it is a fault."""
    if (file := definition.last("file")) is None:
        raise definition.line.error("this track_file has no file", 'Add file "...".')
    file.mark(LineFate.CARRIED, "command")
    for one in definition.all("init_file"):
        one.mark(LineFate.DIFFERS, "farmd does not write the file; a missing one counts as 0")
    command = f"! grep -Eqs '^[[:space:]]*[-+]?0*[1-9]' {shlex.quote(file.value)}"
    return _check(CheckKind.COMMAND, definition.value, command)
