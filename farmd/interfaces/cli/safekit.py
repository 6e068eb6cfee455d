# SPDX-License-Identifier: Apache-2.0
"""An emulation of the `safekit` command, with the few subcommands that scripts of SafeKit packages call.

People use `farmctl module`. An unsupported command fails with a message, so that a script notices.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.usage import (
    NO_SUCH_SAFEKIT_COMMAND,
    SAFEKIT_MODULE_MISSING,
    SAFEKIT_VALUE_MISSING,
    XPATH_MISSING,
)
from farmd.base.places import DEFAULT_SOCKET
from farmd.base.terminal import printable
from farmd.client import Client

_SEVERITIES = {"printi": "info", "printw": "warning", "printe": "error"}
_COMMANDS = ("start", "stop", "restart", "stopstart", "forcestop")
_IGNORED = ("incloop", "checkloop", "resetloop", "saferpc_send")
"""farmd itself counts the restarts that a script asks for, and gives a node clients while it is healthy."""
_STATUS = {"STOP": 0, "WAIT": 1, "ALONE": 2, "UP": 2, "PRIM": 3, "SECOND": 4}
"""Exit status of `state -lq`."""
_WITHOUT_VALUE = ("-n", "-l", "-v", "-lq", "-q")
"""Options that stand alone; `-v` has a value with `set`."""


class _Call:
    """A parsed `safekit` command line: its options, its other words, and the module that it is about."""

    def __init__(self, arguments: Sequence[str]) -> None:
        """Split the `arguments` into options and words, and take the module from `-m` or `$SAFEMODULE`.

        Raises FarmError if an option lacks its value, or if a command other than `xpath-get` has no module.
        """
        self.options: dict[str, str] = {}
        self.words: list[str] = []
        rest = list(arguments)
        setting = rest[:1] == ["set"]
        while rest:
            word = rest.pop(0)
            if not word.startswith("-") or self.words[:1] in (["printi"], ["printw"], ["printe"]):
                self.words.append(word)
            elif word in _WITHOUT_VALUE and not (setting and word == "-v"):
                self.options[word] = ""
            elif rest:
                self.options[word] = rest.pop(0)
            else:
                raise SAFEKIT_VALUE_MISSING.error(option=word)
        self.module = self.options.get("-m") or os.environ.get("SAFEMODULE", "")
        if not self.module and self.words[:1] != ["xpath-get"]:
            raise SAFEKIT_MODULE_MISSING.error()


def main() -> None:
    """Run the `safekit` command in `sys.argv`, and exit. The shell scripts in `farmd/modules/commands` call this."""
    try:
        sys.exit(run(sys.argv[1:]))
    except FarmError as error:
        sys.stderr.write(f"safekit: {error}\n")
        sys.exit(1)


def run(arguments: Sequence[str]) -> int:
    """Run one `safekit` command line, and return its exit status. Raises FarmError."""
    if arguments[:1] == ["-r"]:
        arguments = arguments[1:]  # `-r` runs one of SafeKit's inner commands.
    call = _Call(arguments)
    verb = call.words[0] if call.words else ""
    if verb in _IGNORED:
        return 0
    if verb in _SEVERITIES:
        text = printable(" ".join(call.words[1:]))
        _client().order_module(call.module, "say", {"severity": _SEVERITIES[verb], "text": text})
        return 0
    if verb in _COMMANDS:
        cause = f"{call.options['-i']} ordered it" if "-i" in call.options else ""
        _client().order_module(call.module, verb, {"cause": cause})
        return 0
    handler = {
        "set": _set_resource,
        "get": _print_resource,
        "state": _report_state,
        "xpath-get": _print_xpath_matches,
    }.get(verb)
    if handler is None:
        raise NO_SUCH_SAFEKIT_COMMAND.error(verb=verb)
    return handler(call)


def _client() -> Client:
    """Return a client for the local farmd, at `FARMCTL_SOCKET` or the default socket."""
    return Client(Path(os.environ.get("FARMCTL_SOCKET") or DEFAULT_SOCKET))


def _set_resource(call: _Call) -> int:
    """Run `safekit set`: set the module's resource `-r` to the state `-v`. Return the exit status 0."""
    body = {"resource": call.options.get("-r", ""), "state": call.options.get("-v", "")}
    _client().order_module(call.module, "resources", body)
    return 0


def _print_resource(call: _Call) -> int:
    """Run `safekit get`: print the state of the module's resource `-r`, or "unknown". Return the exit status 0."""
    wanted = call.options.get("-r", "")
    checks = _client().module(call.module).data["checks"]
    state = next((check["state"] for check in checks if check["resource"] == wanted), "unknown")
    sys.stdout.write(f"{state}\n")
    return 0


def _report_state(call: _Call) -> int:
    """Run `safekit state`: print the module's state, and return the exit status 0.

    With `-q` or `-lq` nothing is printed, and the exit status is SafeKit's number for the state.
    """
    data = _client().module(call.module).data
    if "-lq" in call.options or "-q" in call.options:
        return _STATUS[data["state"]]
    sys.stdout.write(f"{data['state']} ({data['readiness']})\n")
    return 0


def _print_xpath_matches(call: _Call) -> int:
    """Run `safekit xpath-get XPATH FILE`: print each match of an XPath such as `//a/b[@name='X']/@value`.

    Returns the exit status: 0, or 1 if no element matches.
    """
    from xml.etree import ElementTree  # The file is `safeconf.xml`, which farmd wrote.

    if len(call.words) != 3:
        raise XPATH_MISSING.error()
    path, attribute = re.fullmatch(r"(.*?)(?:/@([\w.-]+))?", call.words[1]).groups()  # type: ignore[union-attr]
    root = ElementTree.parse(call.words[2]).getroot()
    elements = root.iterfind(f".{path}" if path.startswith("//") else path.removeprefix(f"/{root.tag}/"))
    values = [element.get(attribute) if attribute else (element.text or "").strip() for element in elements]
    for value in values:
        if value is not None:
            sys.stdout.write(f"{value}\n")
    return 0 if values else 1


if __name__ == "__main__":
    main()
