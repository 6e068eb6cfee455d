# SPDX-License-Identifier: Apache-2.0
"""The scripts that keepalived.conf names: their command lines, their users, and whether they work without keepalived.

Scripts are only read, never run. Patterns find the usual ways to rely on keepalived, not all.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from farmd.config.keepalived.claims import Carried
from farmd.config.keepalived.statements import ConfStatement

_SHELL_WORDS = {"|", "||", "&&", ";", ">", "2>&1", ">/dev/null", "&>/dev/null"}
_MOST_BYTES = 256 << 10
_MOST_FILES = 20
_LONGEST_LINE = 1000
_SCRIPT_SUFFIXES = (".sh", ".bash", ".py", ".pl")
_SYSTEM_PROGRAMS = ("/bin", "/sbin", "/usr/bin", "/usr/sbin")
_PATH = re.compile(r"(?<![\w.}$/-])/[\w./+-]+")
_ADDRESS = re.compile(r"\d+(?:\.\d+){3}|\w*:\w*:[\w:]+")
_COMMENT_OR_MESSAGE = re.compile(r"""(^|\s)#.*|\b(echo|printf|logger)\b("[^"]*"|'[^']*'|[^;&|"'])*""")
_USES_KEEPALIVED = re.compile(
    r"\b(systemctl|service|invoke-rc\.d|supervisorctl|monit|docker|podman|killall|pkill|pidof|pgrep|ps)\b"
    r"[^;&]*?\bkeepalived(\.service)?(?![\w/.-])"
    r"|(init\.d|bin)/keepalived(?![\w/.-])|\b(keepalived\.(pid|data|stats|json)|vrrp\.pid)\b"
)
_LISTS_ADDRESSES = re.compile(
    r"\bip\s+(-\w+\s+(inet6?\s+)?)*a(d|dd|ddr|ddress)?\b(?!\s+(add|del|replace|change|flush))"
    r"|\bifconfig\b|\bhostname -I"
)


@dataclass(frozen=True, slots=True)
class NodeScripts:
    """The scripts of one keepalived.conf. `copy` is the local copy of the folder that is `home` on its node."""

    copy: Path
    home: Path
    default_user: str
    vips: frozenset[str]

    def user(self, words: Sequence[str]) -> str:
        """Convert keepalived's `words` `NAME [GROUP]` to a module's `NAME[:GROUP]`.

        Without words, takes the default user. Returns "" for root.
        """
        user = ":".join(filter(None, (word.strip(":") for word in words[:2]))) or self.default_user
        return "" if user in ("root", "root:root") else user

    def command(self, statement: ConfStatement, claim: Carried) -> str:
        """Return the script that `statement` names as a line for the shell, and mark the statement for the report.

        The usual mark is `claim`. The script is also read, and marked as lost or differing if it relies on keepalived.
        Raises ConfigError if the script is missing from the line, or the line has a control character.
        """
        words = statement.arguments((*statement.arguments(), "")[1])
        if not words or not words[0]:
            raise statement.line.error(f"{statement.keyword} names no script", "Add one, or remove the line.")
        command = shlex.join(words)
        if not command.replace("\t", " ").replace("\n", " ").isprintable():
            raise statement.line.error("the script's line has a control character", "Remove it.")
        if re.match(r"<[ \t]*/", words[0]):  # The only word that keepalived gives to a shell as it is.
            statement.mark_claimed(Carried.REDIRECTION)
            return f"{words[0]} {shlex.join(words[1:])}".rstrip()
        if shell_words := _SHELL_WORDS.intersection(words):
            statement.mark_claimed(Carried.NO_SHELL, word=min(shell_words))
        else:
            statement.mark_claimed(claim)
        self._check_dependence(statement, words)
        return command

    def _check_dependence(self, statement: ConfStatement, words: list[str]) -> None:
        """Read the script that `words` call, and mark `statement` if it relies on keepalived or on where the VIP is.

        A script that cannot be read or run on this machine is marked, too.
        """
        program = words[0] if "/" in words[0] else shutil.which(words[0]) or ""
        lines = list(self._code_lines(" ".join([program or words[0], *words[1:]])))
        asks = next((place for place, code in lines if _LISTS_ADDRESSES.search(code)), "")
        names_vip = any(self.vips.intersection(_ADDRESS.findall(code)) for _, code in lines)
        if uses := next((place for place, code in lines if _USES_KEEPALIVED.search(code)), ""):
            statement.mark_lost(f"{uses} acts on keepalived or looks for it. To move the VIP, a check must exit with 1")
        elif asks and names_vip:
            statement.mark_lost(f"{asks} looks for the VIP, which is on lo of every node: let a hook note the state")
        elif asks:
            statement.mark_differing(f"{asks} lists addresses, and the VIP is on lo of every node")
        elif not (
            os.path.isfile(self._local_path(program)) and os.access(self._local_path(program), os.R_OK | os.X_OK)
        ):
            statement.mark_differing(
                "not examined: it cannot be run here. keepalived ignores such a script; in farmd it fails"
            )

    def _local_path(self, path: str) -> Path:
        """Return where the file that has `path` on the imported node is on this machine."""
        return self.copy / Path(path).relative_to(self.home) if Path(path).is_relative_to(self.home) else Path(path)

    def _code_lines(self, command: str) -> Iterator[tuple[str, str]]:
        """Yield (place, code) for `command` and for each line of the scripts that it calls, directly or not.

        The place is `path:line`. The code lacks comments and the text of messages.
        """
        yield "the command", _COMMENT_OR_MESSAGE.sub("", command)
        paths = list(dict.fromkeys(_PATH.findall(command)))
        read = 0
        for path in paths:  # The list grows.
            text = _script_text(self._local_path(path)) if read < _MOST_FILES else ""
            read += bool(text)
            for number, line in enumerate(text.split("\n"), 1):
                code = _COMMENT_OR_MESSAGE.sub("", line[:_LONGEST_LINE])
                yield f"{path}:{number}", code
                called = (
                    mentioned for mentioned in _PATH.findall(code) if os.path.dirname(mentioned) not in _SYSTEM_PROGRAMS
                )
                paths.extend(called_path for called_path in called if called_path not in paths)


def _script_text(path: Path) -> str:
    """Return the text of the script at `path`, up to `_MOST_BYTES`; "" if it is no script or cannot be read."""
    if not os.path.isfile(path) or not (os.access(path, os.X_OK) or path.suffix in _SCRIPT_SUFFIXES):
        return ""
    try:
        with path.open("rb") as file:
            data = file.read(_MOST_BYTES)
    except OSError:
        return ""
    return "" if b"\0" in data else data.decode(errors="replace")
