# SPDX-License-Identifier: Apache-2.0
"""Installs on a server what the package would, from the farmd that runs: one of pipx, pip or a clone.

farmd and its libraries are copied. pipx keeps them below /root, where the confined units cannot look, and replaces them
under running processes.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from importlib import metadata
from pathlib import Path

from farmd import __version__
from farmd.base import programs
from farmd.base.errors import writing
from farmd.base.findings.catalogue.install import (
    INSTALLATION_STOPPED,
    INSTALLED_FROM_PACKAGE,
    IS_INSTALLED_COPY,
    LIBRARIES_MISSING,
    NO_SYSTEMD,
    NOT_INSTALLED,
    PYTHON_UNREADABLE,
)
from farmd.base.findings.catalogue.usage import INSTALLATION_NEEDS_ROOT
from farmd.base.manual import manual
from farmd.base.packages import install_advice
from farmd.control.install import layout
from farmd.control.install.layout import Kind
from farmd.model.plans import ChangePlan, Needs, PlanStep, Risk

_ROOT = Path("/")
_FARMD = Path(__file__).parents[2]
_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
_HIDDEN = ("/root", "/home", "/run/user", "/tmp", "/var/tmp")
"""What ProtectHome and PrivateTmp hide from the units."""
_COMPILED = "import farmd.cluster.filter._libbpf, farmd._checksum, farmd._mirrorfs"
_REMOVERS = {Kind.DEB: "apt-get remove farmd", Kind.RPM: "dnf remove farmd"}
_PURGERS = {Kind.DEB: "apt-get purge farmd", Kind.RPM: "dnf remove farmd && rm -r /etc/farmd /var/lib/farmd"}


def ensure(note: Callable[[str], None]) -> None:
    """Install the running farmd on this system for `init` and `join`, and pass `note` a sentence about that.

    Does nothing if farmd was installed from a .deb or .rpm, if it runs from the installed copy or a developer's clone,
    or if there is no systemd.
    """
    is_clone = _FARMD.with_name("pyproject.toml").exists()
    if layout.installed_kind() not in _REMOVERS and _has_systemd() and not is_clone and not _is_installed_copy():
        plan_install()
        note(install())


def plan_install() -> ChangePlan:
    """Return the plan of `install`. Raises FarmError if it is not possible."""
    _check_may_change("Install another version with `farmctl upgrade FILE`")
    if not _has_systemd():
        raise NO_SYSTEMD.error()
    if _is_installed_copy():
        raise IS_INSTALLED_COPY.error(home=layout.HOME)
    _interpreter()
    _check_system_libraries()
    steps = (
        PlanStep("copy", f"Copy it to {layout.HOME}, and set up its units, its group and its folders"),
        PlanStep("restart", "Restart its units. No client notices"),
    )
    return ChangePlan(f"Install farmd {__version__}", steps)


def install() -> str:
    """Copy this farmd to the system, enable its units, and restart them. Returns what was done. Raises FarmError."""
    interpreter = _interpreter()
    _run("refuse_old_release", "farmctl node install")
    is_first = layout.installed_kind() is None
    umask = os.umask(0o022)  # farm-web is not root.
    try:
        with writing(layout.HOME, "See `df`, then run `farmctl node install`"):
            new, old = (layout.LIBRARIES.with_suffix(suffix) for suffix in (".new", ".old"))
            for folder in (new, old):
                shutil.rmtree(folder, ignore_errors=True)
            layout.write_installed_kind(_ROOT, Kind.WHEEL)
            _copy_libraries(new)
            layout.write(_ROOT, interpreter, (_PYTHON,))
            shutil.copy(layout.STARTUP_FILE, new)
            layout.LIBRARIES.rename(old)
            new.rename(layout.LIBRARIES)
            shutil.rmtree(old)
        _run(f"configure\n{'systemctl --quiet enable $enabled' if is_first else ''}\nrestart", "farmctl node install")
    finally:
        os.umask(umask)
    return (
        f"installed farmd {__version__} in {layout.HOME}, with its systemd units, the group farmd and /etc/farmd; "
        "`farmctl node uninstall --purge` removes them"
    )


def plan_uninstall(*, purge: bool) -> ChangePlan:
    """Return the plan of `uninstall`. Raises FarmError if it is not possible."""
    _check_may_change(f"Run `{(_PURGERS if purge else _REMOVERS).get(layout.installed_kind() or Kind.WHEEL)}`")
    steps = []
    if layout.installed_kind() is Kind.WHEEL:
        steps.append(PlanStep("leave", "Hand this node's clients over, and stop farmd"))
        steps.append(PlanStep("remove", f"Remove its units and {layout.HOME}. Your services and their data stay"))
    elif not purge:
        raise NOT_INSTALLED.error()
    if not purge:
        return ChangePlan("Uninstall farmd", tuple(steps))
    steps.append(PlanStep("purge", "Delete /etc/farmd and /var/lib/farmd"))
    keys = Risk("keys-deleted", "This node's copy of the cluster's settings and keys is gone", Needs.NOTHING)
    return ChangePlan("Uninstall farmd, with its settings", tuple(steps), (keys,))


def uninstall(*, purge: bool) -> None:
    """Leave the cluster, and remove what `install` has made; with `purge`, configuration and state, too."""
    steps = []
    if layout.installed_kind() is Kind.WHEEL:
        places = " ".join(map(str, [*layout.files(), layout.SHARED, layout.HOME]))
        steps += ["before_removal", "systemctl --quiet disable $enabled || true", f"rm -rf {places}", "after_removal"]
    if purge:
        steps += ["purge", "groupdel farmd 2>/dev/null || true"]
    _run("\n".join(steps), "farmctl node uninstall")


def _check_may_change(step_with_package: str) -> None:
    """Raise FarmError if farmd was installed from a package, or if the caller is not root.

    `step_with_package` is the advice for the first case.
    """
    if (kind := layout.installed_kind()) in _REMOVERS:
        raise INSTALLED_FROM_PACKAGE.error(kind=kind, remedy=step_with_package)
    if os.geteuid():
        raise INSTALLATION_NEEDS_ROOT.error()


def _has_systemd() -> bool:
    return Path("/run/systemd/system").is_dir()


def _is_installed_copy() -> bool:
    return _FARMD.resolve().is_relative_to(layout.HOME)


def _interpreter() -> Path:
    """Return a Python of the running version that the confined units can execute. Raises FarmError if there is none.

    The libraries were chosen for this version.
    """
    for prefix in (sys.base_prefix, "/usr"):
        python = Path(prefix, f"bin/python{_PYTHON}").resolve()
        if python.exists() and not any(map(python.is_relative_to, _HIDDEN)):
            return python
    raise PYTHON_UNREADABLE.error(prefix=sys.base_prefix)


def _check_system_libraries() -> None:
    """Raise FarmError if a system library is missing that farmd's compiled modules need.

    A wheel cannot depend on them, as a package does.
    """
    done = programs.run([sys.executable, "-P", "-c", _COMPILED])
    if done.status:
        cause = done.errors.strip().rpartition("\n")[2]
        raise LIBRARIES_MISSING.error(cause=cause, advice=install_advice("libbpf and xxHash"))


def _copy_libraries(folder: Path) -> None:
    """Copy farmd, its manual and the libraries that it needs into `folder`.

    Only contents are copied: the owners, modes and SELinux labels of a home folder would be wrong there.
    """
    farmd_files = [file for file in _FARMD.rglob("*") if file.is_file()]
    files = {file.relative_to(_FARMD.parent): file for file in farmd_files}
    if not manual().is_relative_to(_FARMD):
        pages = (*manual().rglob("*.md"), *manual().rglob("*.svg"))
        files |= {"farmd/docs" / page.relative_to(manual()): page for page in pages}
    for library in _needed("farmd", {}).values():
        files |= {Path(file): Path(file.locate()) for file in library.files or () if ".." not in file.parts}
    for name, source in files.items():
        if "__pycache__" not in name.parts:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, folder / name)
            (folder / name).chmod(0o755 if os.access(source, os.X_OK) else 0o644)


def _needed(name: str, libraries: dict[str, metadata.Distribution]) -> dict[str, metadata.Distribution]:
    """Add to `libraries` the installed distributions that `name` needs, directly or not, and return that dict."""
    for requirement in metadata.requires(name) or ():
        if "extra ==" not in requirement:
            with contextlib.suppress(metadata.PackageNotFoundError):  # It is for another system.
                library = metadata.distribution(re.split(r"[^\w.-]", requirement)[0])
                if library.name not in libraries:
                    libraries[library.name] = library
                    _needed(library.name, libraries)
    return libraries


def _run(steps: str, command: str) -> None:
    """Run the shell `steps` with the functions of `scriptlets.sh`. Raises an error that names `command` on failure.

    They write to standard error, because standard output may be JSON.
    """
    environment = os.environ | {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
    script = ["sh", "-c", layout.scriptlet(Kind.WHEEL, steps)]
    if subprocess.run(script, env=environment, stdout=sys.stderr, check=False).returncode:
        raise INSTALLATION_STOPPED.error(command=command)
