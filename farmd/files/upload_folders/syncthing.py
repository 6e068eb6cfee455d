# SPDX-License-Identifier: Apache-2.0
"""Runs the distribution's Syncthing for one folder, and calls its REST API over a Unix socket. Raises OSError."""

from __future__ import annotations

import fcntl
import http.client
import itertools
import json
import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from xml.etree import ElementTree
from xml.sax.saxutils import quoteattr

from farmd.base import programs
from farmd.base.files.durable import replace_file, sync_folder, sync_tree
from farmd.base.files.handles import scoped
from farmd.base.net.blocking_http import UnixHttpConnection
from farmd.files.upload_folders.records import LEAST_FREE_PERCENT, AgentSettings
from farmd.model.network.rules import at_port

PROGRAM = "syncthing"
TOO_LONG = "file name too long"
"""The end of a failure's reason."""
_CALL_S = 30.0
_STOP_S = 20.0
_NO_DEVICE = "B" * 51 + "A"
"""A device ID that nobody has. That device lacks every file."""
_FILES_A_PAGE = 20_000
_BYTES_A_SCAN = 300_000
"""Syncthing takes a request of 1 MB, and a byte of a name may need three in it."""
_MOST_FAILURES = 1000
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_JOURNALS = (".log", "-wal")
_GET_FLAGS, _SET_FLAGS, _SYNC_FLAG = 0x80086601, 0x40086602, 0x8
"""Of <linux/fs.h>."""

_CONFIG = """\
<configuration version="36">
  <folder id="{share}" path={path} type="{kind}" rescanIntervalS="0" fsWatcherEnabled="false"
      autoNormalize="false">
    {members}
    <minDiskFree unit="%">{least_free}</minDiskFree>
    <versioning type="simple">
      <!-- farmd counts the versions. Syncthing would take those of all pictures for those of a file "*.jpg". -->
      <param key="keep" val="2000000000"/>
      <!-- Version 1.19 would go by the time of a file's last change. farmd goes by when it was set aside. -->
      <cleanupIntervalS>0</cleanupIntervalS>
      <!-- The folder above this process's working directory may be closed to its user. -->
      <fsPath>/proc/self/cwd/kept</fsPath>
      <fsType>basic</fsType>
    </versioning>
    <maxConflicts>-1</maxConflicts>
    <caseSensitiveFS>true</caseSensitiveFS>
    <scanProgressIntervalS>-1</scanProgressIntervalS>
    <pullerPauseS>5</pullerPauseS>
    <pullerDelayS>0</pullerDelayS>
    <disableTempIndexes>true</disableTempIndexes>
  </folder>
  {devices}
  <gui enabled="true" tls="false">
    <address>{socket}</address>
    <unixSocketPermissions>0600</unixSocketPermissions>
    <apikey>{api_key}</apikey>
  </gui>
  <options>
    <listenAddress>tcp://{listen}</listenAddress>
    <globalAnnounceEnabled>false</globalAnnounceEnabled>
    <localAnnounceEnabled>false</localAnnounceEnabled>
    <relaysEnabled>false</relaysEnabled>
    <natEnabled>false</natEnabled>
    <stunKeepaliveStartS>0</stunKeepaliveStartS>
    <urAccepted>-1</urAccepted>
    <crashReportingEnabled>false</crashReportingEnabled>
    <autoUpgradeIntervalH>0</autoUpgradeIntervalH>
    <startBrowser>false</startBrowser>
    <announceLANAddresses>false</announceLANAddresses>
    <reconnectionIntervalS>5</reconnectionIntervalS>
    <progressUpdateIntervalS>-1</progressUpdateIntervalS>
    <!-- Syncthing would delete an upload that is named like its temporary files. -->
    <keepTemporariesH>2000000</keepTemporariesH>
    <setLowPriority>false</setLowPriority>
    <minHomeDiskFree unit="MB">50</minHomeDiskFree>
  </options>
</configuration>
"""
_DEVICE = """\
<device id="{device}" name={node} compression="never">
    <address>tcp://{address}</address>
    <paused>true</paused>
  </device>"""


def is_installed() -> bool:
    """Return whether this node has Syncthing."""
    return shutil.which(PROGRAM) is not None


def config_text(settings: AgentSettings, folder: Path, api_socket: Path, api_key: str, *, is_sending: bool) -> str:
    """Return Syncthing's config.xml for the real path `folder`, in the format of 1.19, which later versions read."""
    devices = []
    for node, peer in settings.peers.items():
        address = at_port(ip_address(peer.address), settings.port)
        devices.append(_DEVICE.format(device=peer.device, node=quoteattr(node), address=address))
    return _CONFIG.format(
        share=settings.share,
        path=quoteattr(str(folder)),
        kind="sendreceive" if is_sending else "receiveonly",
        members="".join(f'<device id="{peer.device}"/>' for peer in settings.peers.values()),
        least_free=LEAST_FREE_PERCENT,
        devices="\n  ".join(devices),
        socket=api_socket,
        api_key=api_key,
        listen=at_port(ip_address(settings.address), settings.port),
    )


class Syncthing:
    """The Syncthing whose key, settings and index are in the folder `home`."""

    def __init__(self, settings: AgentSettings, home: Path) -> None:
        self._settings = settings
        self._home = home
        self._socket = home / "api.sock"
        self._unclean_mark = home / "running"
        self._api_key_file = home / "api-key"
        self._environment = {"PATH": os.environ.get("PATH", os.defpath), "HOME": str(home), "TZ": "UTC"}
        # No second process that restarts the first, and no race of checksum routines at each start.
        self._environment |= {"STMONITORED": "yes", "STHASHING": "standard", "STNOUPGRADE": "1"}
        self._process: subprocess.Popen[bytes] | None = None
        self._flushed: dict[str, int] = {}
        self.is_ready = False
        """Whether Syncthing has scanned the folder, and may talk to its peers."""

    def make_key(self) -> str:
        """Make this node's key unless it exists, and return its device ID."""
        file = self._home / "device"
        if not file.exists():
            for name in ("config.xml", "cert.pem", "key.pem"):
                (self._home / name).unlink(missing_ok=True)
            self._run("generate", f"--home={self._home}")
            own = ElementTree.parse(self._home / "config.xml").findall("device")[0]
            replace_file(self._api_key_file, secrets.token_hex(16).encode())
            sync_tree(self._home)
            replace_file(file, own.attrib["id"].encode())
        return file.read_text()

    def start(self, folder: Path, *, is_sending: bool = True) -> None:
        """Start Syncthing for `folder`. It keeps old versions below this process's working directory.

        Unless it `is_sending`, the peers ignore this node's changes.
        """
        text = config_text(self._settings, folder, self._socket, self._api_key_file.read_text(), is_sending=is_sending)
        replace_file(self._home / "config.xml", text.encode())
        argv = [PROGRAM, "serve", "--no-browser", f"--home={self._home}"]
        if self._unclean_mark.exists():
            # The index may have lost changes that peers have heard of. They would skip others with the same numbers.
            is_version_1 = "--reset-deltas" in self._run("serve", "--help")
            argv.append("--reset-deltas" if is_version_1 else "--debug-reset-delta-idxs")
        self._unclean_mark.touch()
        sync_folder(self._home)
        self._process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, env=self._environment)

    @property
    def has_ended(self) -> bool:
        """Whether the started process has ended."""
        return self._process is not None and self._process.poll() is not None

    def stop(self) -> None:
        """End Syncthing, if it runs. If it closes its index in order, the next start trusts that index."""
        if self._process is None or self.has_ended:
            return
        self._process.terminate()
        try:
            if self._process.wait(_STOP_S) == 0:
                self.flush_index()
                self._unclean_mark.unlink()
        except subprocess.TimeoutExpired:
            self._process.kill()

    def connect(self) -> None:
        """Let Syncthing talk to its peers. It must have scanned the whole folder.

        Else: 1. a power cut comes between a file's arrival and its record; 2. a peer deletes the file; 3. the index
        hears of that first, so the scan takes the file for a new upload, and brings it back.
        """
        self.flush_index()
        self._call("POST", "system/resume", [], _CALL_S)
        self.is_ready = True

    def flush_index(self) -> None:
        """Make the index durable, which Syncthing does not, and have the kernel sync each write to its journal.

        A file of which the index has lost all records counts as a new upload, even if a peer has deleted it.
        """
        times = {}
        for path in self._home.glob("index-*/*"):
            with suppress(FileNotFoundError), scoped(os.open(path, os.O_RDONLY)) as fd:
                if path.name.endswith(_JOURNALS) and path.name not in self._flushed:
                    _sync_each_write(fd)
                times[path.name] = os.fstat(fd).st_mtime_ns
                if times[path.name] != self._flushed.get(path.name):
                    os.fsync(fd)
        self._flushed = times

    def get(self, path: str, **query: str | int) -> Any:
        """Return the JSON answer to a GET of `path` below /rest, about the folder."""
        return json.loads(self._call("GET", path, list(query.items()), _CALL_S))

    def cluster_files(self) -> Iterator[tuple[str, tuple[int, int]]]:
        """Yield each file and link that the cluster has by the index, with its `fingerprint`.

        `db/browse` would fail while a file has outlived its directory.
        """
        for page in itertools.count(1):
            entries = self.get("db/remoteneed", device=_NO_DEVICE, page=page, perpage=_FILES_A_PAGE)["files"] or ()
            for entry in entries:
                if not entry["deleted"] and entry["type"] != "FILE_INFO_TYPE_DIRECTORY":
                    yield entry["name"], fingerprint(entry["size"], entry["modified"])
            if len(entries) < _FILES_A_PAGE:
                return

    def failures(self) -> dict[str, str]:
        """Return the reasons why Syncthing cannot read or write files, by name; of very many, only the first."""
        failures = self.get("folder/errors", perpage=_MOST_FAILURES)["errors"] or ()
        return {failure["path"]: failure["error"].strip() for failure in failures}

    def last_mode(self, name: str) -> int | None:
        """Return the permissions that the directory `name` has had before its deletion; None if they are not known."""
        with suppress(OSError, KeyError, ValueError):
            return int(self.get("db/file", file=name)["global"]["permissions"], 8) or None
        return None

    def scan(self, names: Sequence[str]) -> None:
        """Have Syncthing look at these `names` in the folder, and wait for that. The name "" is the whole folder."""
        count = _BYTES_A_SCAN // max(len(os.fsencode(f"&sub={name}")) for name in names)
        for start in range(0, len(names), count):
            self._call("POST", "db/scan", [("sub", name) for name in names[start : start + count]], None)

    def _call(self, method: str, path: str, query: Sequence[tuple[str, object]], timeout_s: float | None) -> bytes:
        target = f"/rest/{path}?{urlencode([('folder', self._settings.share), *query], errors='surrogateescape')}"
        with closing(UnixHttpConnection(str(self._socket), timeout_s)) as connection:
            try:
                connection.request(method, target, headers={"X-API-Key": self._api_key_file.read_text()})
                answer = connection.getresponse()
                body = answer.read()
            except http.client.HTTPException as error:
                raise OSError(f"Syncthing's answer is cut off: {error!r}") from error
        if answer.status != http.client.OK:
            raise OSError(f"Syncthing answers: {body[:200].decode(errors='replace').strip()}")
        return body

    def _run(self, *arguments: str) -> str:
        return programs.run([PROGRAM, *arguments], _CALL_S, environment=self._environment).checked()


def fingerprint(size: int, time_text: str) -> tuple[int, int]:
    """Return the size of a file in the index, and its time in microseconds."""
    try:
        return size, (datetime.fromisoformat(time_text) - _EPOCH) // timedelta(microseconds=1)
    except ValueError:  # A file may have any year.
        return size, 0


def _sync_each_write(fd: int) -> None:
    """Give the open file `fd` the attribute of `chattr +S`, if its file system has that."""
    with suppress(OSError):
        flags = int.from_bytes(fcntl.ioctl(fd, _GET_FLAGS, bytes(4)), sys.byteorder)
        fcntl.ioctl(fd, _SET_FLAGS, (flags | _SYNC_FLAG).to_bytes(4, sys.byteorder))
