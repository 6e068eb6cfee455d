# SPDX-License-Identifier: Apache-2.0
"""The systemd settings that confine an application's processes. They hold no word of its `farm-app.toml`. Pure."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

from farmd.host import landlock
from farmd.modules.apps import layout

_SANDBOX = {
    "NoNewPrivileges": "yes",
    "CapabilityBoundingSet": "",
    "ProtectSystem": "strict",
    "ProtectHome": "yes",
    "ProtectProc": "invisible",
    "PrivateTmp": "yes",
    "PrivateDevices": "yes",
    "ProtectClock": "yes",
    "ProtectControlGroups": "yes",
    "ProtectHostname": "yes",
    "ProtectKernelLogs": "yes",
    "ProtectKernelModules": "yes",
    "ProtectKernelTunables": "yes",
    "RestrictAddressFamilies": "AF_UNIX AF_INET AF_INET6 AF_NETLINK",  # Node.js lists the interfaces by netlink.
    "RestrictNamespaces": "yes",
    "RestrictRealtime": "yes",
    "RestrictSUIDSGID": "yes",
    "LockPersonality": "yes",
    "SystemCallArchitectures": "native",
    # V8 guards its code with protection keys, and the launcher confines itself with Landlock.
    "SystemCallFilter": f"@system-service pkey_alloc pkey_free pkey_mprotect {landlock.SYSTEM_CALLS}",
    "SystemCallErrorNumber": "EPERM",
    "UMask": "0027",
}
"""Without `MemoryDenyWriteExecute`, which would end each program that compiles just in time."""


def service_settings(name: str) -> list[tuple[str, str]]:
    """Return the `[Service]` settings for any process of the application `name`. `systemd-run -p` takes them, too."""
    settings = [
        ("User", layout.user(name)),
        ("Group", layout.user(name)),
        ("WorkingDirectory", str(layout.folder(name))),
        ("EnvironmentFile", f"-{layout.secrets_file(name)}"),
        # Not the release itself: that would be a mount, which a deployment could not exchange.
        ("ReadWritePaths", str(layout.top_folder(name))),
        *(("BPFProgram", f"{hook}:{pin}") for hook, pin in layout.port_guards(name).items()),
    ]
    return [*settings, *_SANDBOX.items()]


def build_settings(name: str, build: Path) -> list[tuple[str, str]]:
    """Return the further settings with which a process sees the folders of `build` in place of the live ones."""
    return [("BindPaths", f"{build / live.name}:{live}") for live in (layout.folder(name), layout.home(name))]


def launcher_argv(name: str, port: int, process: str) -> list[str]:
    """Return the command line that runs `process` of the live release of the application `name`. See `launch`."""
    return [sys.executable, "-I", "-m", "farmd.modules.apps.launch", name, str(port), process]


def template_text(name: str, port: int) -> str:
    """Return the unit file whose instances are the processes of the application `name`, which listens at `port`."""
    lines = [
        "# farmd writes this file. To change a setting, use [settings] in `farmctl module edit`.",
        "[Unit]",
        f"Description=farmd: %i of the application {name}",
        "StartLimitIntervalSec=0",
        "[Service]",
        "Type=exec",
        f"ExecStart={shlex.join(launcher_argv(name, port, '%i'))}",
        f"SyslogIdentifier={layout.unit(name, '%i')}",
        # Only the main process gets the signal, and lets its children finish.
        "KillMode=mixed",
        "Restart=no",
        "LimitNOFILE=65536",
        f"RuntimeDirectory={layout.health_file(name).parent.name}",
        "RuntimeDirectoryPreserve=yes",
        *(f"{key}={value}" for key, value in service_settings(name)),
    ]
    return "\n".join([*lines, ""])
