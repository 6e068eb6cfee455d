# SPDX-License-Identifier: Apache-2.0
"""The files in a module's folder `bin`: which of them run, and whether Linux can run them."""

from __future__ import annotations

import codecs
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from difflib import get_close_matches
from pathlib import Path

from farmd.base import programs
from farmd.base.findings.catalogue import files as file_findings
from farmd.base.findings.finding import Finding
from farmd.config.module.values import CheckKind, ModuleConfig, ModuleMode
from farmd.config.text_file import decode_anyhow, encoding_of

_ALWAYS = ("start_both", "stop_both", "prestart", "poststop", "transition", "config", "postconfig")
STANDBY = ("start_second", "stop_second")
CALLED = {
    ModuleMode.FARM: _ALWAYS,
    ModuleMode.LIGHT: ("start_prim", "stop_prim", "start_sec", "stop_sec", *_ALWAYS),
    ModuleMode.MIRROR: ("start_prim", "stop_prim", *STANDBY, *_ALWAYS, "trial", "trial_query"),
}
"""The scripts that farmd calls by their names."""
_ANY_MODE = sorted({name for names in CALLED.values() for name in names})
_WINDOWS = (".ps1", ".cmd", ".bat", ".vbs", ".exe")
_SHELLS = {"sh": (), "dash": (), "bash": ("-O", "extglob")}
"""With options for syntax that a script may switch on as it runs."""
_HEAD_BYTES = 1 << 20
"""How much of a file is searched for the names of other files."""


def convert_scripts(folder: Path) -> Iterator[Finding]:
    """Make the scripts in a module's copy `folder` executable, and convert them to UTF-8 with LF line ends.

    Yields a finding for each converted script. Raises OSError.
    """
    for path in _entries(folder / "bin"):
        path.chmod(0o755)  # Editors make files that nobody may run.
        if not path.is_file() or not (flaws := _windows_flaws(head := _head(path))):
            continue
        if decode_anyhow(head).startswith("#!") or path.name in _ANY_MODE or path.suffix == ".sh":
            data = path.read_bytes()
            data = data if encoding_of(data) == "utf-8" else decode_anyhow(data).encode()
            path.write_bytes(re.sub(rb"\r+\n|\r", b"\n", data.removeprefix(codecs.BOM_UTF8)))
            yield file_findings.CONVERTED(file=f"bin/{path.name}", flaws=flaws)


def windows_script(folder: Path) -> str:
    """Return the name of a script which shows that the module in `folder` was written for Windows; "" if it was not."""
    scripts = _entries(folder / "bin")
    if any(path.name in _ANY_MODE for path in scripts):
        return ""
    return next((path.name for path in scripts if path.suffix.lower() in _WINDOWS and path.stem in _ANY_MODE), "")


def called_scripts(module: ModuleConfig) -> list[Path]:
    """Return the existing scripts of `module` that farmd itself runs: by name, for a check, or as an OCF agent."""
    names = [*(CALLED[module.mode] if module.runs_scripts else ())]
    names += [check.target for check in module.checks if check.kind is CheckKind.SCRIPT]
    names += [agent.agent.removeprefix("bin/") for agent in module.agents if agent.agent.startswith("bin/")]
    return [module.scripts / name for name in dict.fromkeys(names) if os.path.isfile(module.scripts / name)]


def script_findings(module: ModuleConfig) -> Iterator[Finding]:
    """Yield a finding for each script of `module` that is missing or cannot run, and each file that never will.

    Raises OSError.
    """
    called, present = called_scripts(module), _entries(module.scripts)
    for check in module.checks:
        if check.kind is CheckKind.SCRIPT and module.scripts / check.target not in called:
            close = get_close_matches(check.target, [path.name for path in present], n=1)
            kind = file_findings.COMMAND_AS_SCRIPT if " " in check.target else file_findings.NO_SCRIPT
            step = f'Name "{close[0]}", if that is the one' if close else "Put the script there"
            yield kind(file=module.source, check=check.resource, value=check.target[:80], suggestion=step)
    for path in called:
        yield from _script_faults(path, module)
    for path in _unreferenced_files(module, called, present):
        if finding := _unused_script_finding(path, module):
            yield finding


def _script_faults(path: Path, module: ModuleConfig) -> Iterator[Finding]:
    """Yield why the script `path` cannot run: saved for Windows, not executable, no interpreter, or a shell error."""
    head = _head(path)
    file = str(path.relative_to(module.folder) if path.is_relative_to(module.folder) else path)
    if flaws := _windows_flaws(head):
        yield file_findings.SAVED_FOR_WINDOWS(file=file, flaws=flaws)
    elif not path.stat().st_mode & 0o111:
        yield file_findings.NOT_EXECUTABLE(file=file)
    elif interpreter := _missing_interpreter(head, module):
        yield file_findings.NO_INTERPRETER(file=file, interpreter=interpreter[:80])
    else:
        yield from _shell_faults(path, file, *_parse_shebang(head))


def _shell_faults(path: Path, file: str, interpreter: str, argument: str) -> Iterator[Finding]:
    """Yield a finding if the shell script `path` has a bad argument in its `#!` line, or a syntax error.

    `interpreter` and `argument` are those of that line, and `file` is the name to show. Scripts for other interpreters
    than sh, dash and bash yield nothing.
    """
    shell, argument = (argument, "") if Path(interpreter).name == "env" else (Path(interpreter).name, argument)
    if shell not in _SHELLS:
        return
    if argument[:1] not in ("", "-", "+"):
        yield file_findings.SHELL_ARGUMENT(file=file, argument=argument[:80])
    elif cause := _syntax_error(shell, path):
        yield file_findings.SHELL_SYNTAX(file=file, shell=shell, cause=cause)


def _parse_shebang(head: bytes) -> tuple[str, str]:
    """Return the interpreter and its argument from the `#!` line that begins `head`; both are "" without such a line.

    Linux passes the whole rest of the line as one argument.
    """
    line = os.fsdecode(head.partition(b"\n")[0][2:256]) if head.startswith(b"#!") else ""
    interpreter, argument, *_ = (*line.strip().split(maxsplit=1), "", "")
    return interpreter, argument


def _syntax_error(shell: str, script: Path) -> str:
    """Check `script` with `shell -n`, and return the first line of its syntax error.

    Returns "" if there is no error, or the shell cannot be run.
    """
    command = [shell, *_SHELLS[shell], "-n"]
    with suppress(OSError):
        done = programs.run(command, 5, stdin=script.read_bytes(), environment={"PATH": os.defpath})
        if done.status:
            return done.errors.partition("\n")[0].removeprefix(f"{shell}: ")[:200]
    return ""


def _missing_interpreter(head: bytes, module: ModuleConfig) -> str:
    """Return the interpreter that the `#!` line in `head` names if it is not installed; else "".

    A file without `#!` needs none: it is a program, or `sh` reads it.
    """
    interpreter, argument = _parse_shebang(head)
    if not interpreter:
        return ""
    if not os.path.isfile(module.scripts / interpreter):
        return interpreter
    if Path(interpreter).name != "env":
        return ""
    words = argument.split() if argument.startswith("-") else [argument]  # Only -S makes env split it.
    program = next((word for word in words if not word.startswith("-") and "=" not in word), "")
    usual = f"{os.environ.get('PATH', '')}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    return "" if "\0" not in program and shutil.which(program, path=module.environment.get("PATH", usual)) else program


def _windows_flaws(head: bytes) -> list[str]:
    """List what keeps a script that begins with `head` from running on Linux: encoding, byte order mark, line ends."""
    if head.startswith(b"\x7fELF"):
        return []
    encoding = encoding_of(head)
    flaws = {
        f"the encoding {encoding.upper()}": encoding != "utf-8",
        "a byte order mark": head.startswith(codecs.BOM_UTF8),
        "CRLF or CR line ends": b"\r" in head.partition(b"\n")[0],
    }
    return [flaw for flaw, is_there in flaws.items() if is_there]


def _unreferenced_files(module: ModuleConfig, called: list[Path], present: list[Path]) -> list[Path]:
    """Return the files in `present` that are not `called`, and that no setting or reachable script of `module` names.

    A name in a comment line does not count.
    """
    settings = [value for unit in module.unit_settings.values() for value in unit.values()]
    settings += [*module.environment.values(), *(f"{check.target} {check.arguments}" for check in module.checks)]
    settings += [hook.command for hook in module.hooks]
    texts = [" ".join(settings), *map(_text_without_comments, called)]
    rest = [path for path in present if path not in called]
    while texts:
        words = set(re.findall(r"[\w.+-]+", text := texts.pop()))
        named = [
            path
            for path in rest
            if path.name.removesuffix(".py") in words or path.name in words or (" " in path.name and path.name in text)
        ]
        rest = [path for path in rest if path not in named]
        texts += [_text_without_comments(path) for path in named if path.is_file()]
    return rest


def _unused_script_finding(path: Path, module: ModuleConfig) -> Finding | None:
    """Return the finding that explains why the file `path` in the `bin` folder of `module` never runs.

    Returns None for a program that a person can run with `farmctl module roll`.
    """
    file, known = f"bin/{path.name}", CALLED[module.mode]
    if path.name in known:
        return file_findings.NO_USER(file=file)
    if path.name in _ANY_MODE:
        return file_findings.OTHER_MODE(file=file, mode=module.mode, known=known)
    free = [name for name in known if not (module.scripts / name).exists()]
    if close := get_close_matches(path.name.partition(".")[0].lower(), free, n=1, cutoff=0.8):
        return file_findings.MISNAMED(file=file, name=close[0])
    if not module.has_one_owner and path.is_file() and _head(path).startswith((b"#!", b"\x7fELF")):
        return None
    return file_findings.NEVER_RUNS(file=file, known=known)


def _text_without_comments(path: Path) -> str:
    return re.sub(r"(?m)^[ \t]*#.*", "", _head(path).decode(errors="replace"))


def _head(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(_HEAD_BYTES)


def _entries(folder: Path) -> list[Path]:
    return sorted(folder.iterdir()) if folder.is_dir() else []
