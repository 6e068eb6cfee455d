# SPDX-License-Identifier: Apache-2.0
"""The agent `farmd:hetzner-floating-ip`: assigns a floating IP of Hetzner Cloud to this server.

It talks to the API's endpoint and to nothing else. All of a project's programs share 3,600 requests an hour, so a
monitor makes one request: the ids that it needs are kept in `HA_RSCTMP`.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

from farmd.base.net import tls
from farmd.base.net.blocking_http import HttpEndpoint
from farmd.modules.ocf.launch import read_secret

_ENDPOINT, _TOKEN_FILE = "https://api.hetzner.cloud/v1", "/etc/hcloud/token"
_FAILED, _BAD_ARGUMENTS, _UNIMPLEMENTED, _NOT_PERMITTED, _NOT_CONFIGURED, _NOT_RUNNING = 1, 2, 3, 4, 6, 7
_BUSY = (409, 423)
"""`conflict` and `locked`: another action has the IP or the server."""
_REQUEST_S = 10.0
_FIRST_PAUSE_S, _MOST_PAUSE_S = 0.25, 4.0
_MOST_BYTES = 8 << 20
_META_DATA = f"""\
<?xml version="1.0"?>
<resource-agent name="hetzner-floating-ip" version="1.0">
<version>1.1</version>
<longdesc lang="en">Assigns a floating IP of Hetzner Cloud to this server. It puts no address on an interface.
A stop leaves the IP where it is, until another server's start takes it.</longdesc>
<shortdesc lang="en">A floating IP of Hetzner Cloud</shortdesc>
<parameters>
<parameter name="ip" required="1" unique-group="ip">
<longdesc lang="en">The floating IP; for IPv6, any address of its network.</longdesc>
<shortdesc lang="en">Floating IP</shortdesc>
<content type="string"/>
</parameter>
<parameter name="token_file">
<longdesc lang="en">A file with an API token of the project that may read and write.</longdesc>
<shortdesc lang="en">Token's file</shortdesc>
<content type="string" default="{_TOKEN_FILE}"/>
</parameter>
<parameter name="servers">
<longdesc lang="en">NODE=SERVER, separated by spaces, for each node whose server has another name at Hetzner.
</longdesc>
<shortdesc lang="en">Servers' names</shortdesc>
<content type="string"/>
</parameter>
<parameter name="endpoint">
<longdesc lang="en">The URL of the API.</longdesc>
<shortdesc lang="en">API</shortdesc>
<content type="string" default="{_ENDPOINT}"/>
</parameter>
</parameters>
<actions>
<action name="start" timeout="60s"/>
<action name="stop" timeout="20s"/>
<action name="monitor" timeout="20s" interval="10s" depth="0"/>
<action name="validate-all" timeout="20s"/>
<action name="meta-data" timeout="5s"/>
</actions>
</resource-agent>
"""


class _AgentExit(Exception):
    """Ends the action with this exit status and reason. `http_status` is 0 unless the API has refused."""

    def __init__(self, status: int, text: str, http_status: int = 0) -> None:
        super().__init__(text)
        self.status, self.http_status = status, http_status


class _HetznerApi:
    """A client of Hetzner Cloud's API. It retries transient failures until the deadline, or at most `tries` times."""

    def __init__(self, endpoint: str, token_file: str, deadline_s: float, tries: int) -> None:
        """Read the API token from `token_file`. Raises _AgentExit without a token, and ValueError for a bad `endpoint`.

        `deadline_s` is the monotonic time at which retries end. `tries` limits the attempts of each request; 0: no
        limit.
        """
        self._url, self._deadline_s, self._tries = urlsplit(endpoint), deadline_s, tries
        if self._url.scheme not in ("http", "https") or not self._url.hostname or self._url.port == 0:
            raise ValueError(f'endpoint is not a URL such as "{_ENDPOINT}"')
        try:
            self._token = read_secret(token_file).strip()
            if not re.fullmatch(r"[\w.~+/-]+=*", self._token, re.ASCII):
                raise ValueError("it must hold the token and nothing else")
        except (OSError, ValueError) as error:
            cause = getattr(error, "strerror", error)
            raise _AgentExit(_BAD_ARGUMENTS, f"there is no token in {token_file}: {cause}") from None
        self._token_file = token_file

    def pause(self, pause_s: float, failure: _AgentExit) -> None:
        """Sleep `pause_s` before a retry, or raise `failure` if that would pass the deadline."""
        if time.monotonic() + pause_s >= self._deadline_s:
            raise failure
        time.sleep(pause_s)

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request to Hetzner's API, with retries, and return the parsed JSON answer. Raises _AgentExit."""
        pause_s, tries = _FIRST_PAUSE_S, 0
        while True:
            try:
                status, limit, data = self._exchange(method, path, body)
            except OSError as error:
                cause = error.strerror or str(error)
                failure = _AgentExit(_FAILED, f"{self._url.hostname} does not answer: {cause}")
            else:
                if status // 100 == 2:
                    return json.loads(data)
                failure = self._refusal(status, data)
                if status == 429:
                    # The allowance refills evenly. RateLimit-Reset says when it is full, which may be in an hour.
                    pause_s = max(pause_s, 3600 / max(int(limit), 1) if limit.isdecimal() else 1.0)
                elif status not in _BUSY and status < 500:
                    raise failure
            if (tries := tries + 1) == self._tries:
                raise failure
            self.pause(pause_s, failure)
            pause_s = min(2 * pause_s, _MOST_PAUSE_S)

    def _exchange(self, method: str, path: str, body: object) -> tuple[int, str, bytes]:
        timeout_s = max(min(self._deadline_s - time.monotonic(), _REQUEST_S), 0.1)
        context = tls.public() if self._url.scheme == "https" else None
        server = HttpEndpoint(str(self._url.hostname), self._url.port or (443 if context else 80), timeout_s, context)
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json", "User-Agent": "farmd"}
        payload = b"" if body is None else json.dumps(body).encode()
        answer, data = server.request(method, self._url.path.rstrip("/") + path, headers, payload, _MOST_BYTES)
        return answer.status, answer.getheader("RateLimit-Limit", ""), data

    def _refusal(self, status: int, data: bytes) -> _AgentExit:
        """Return the agent's exit for an HTTP error of Hetzner's API, with the token masked in its message."""
        detail = str(status)
        with suppress(ValueError, LookupError, TypeError):
            detail += " {code}: {message}".format_map(json.loads(data)["error"]).replace(self._token, "***")[:120]
        if status in (401, 403):
            return _AgentExit(_NOT_PERMITTED, f"Hetzner refuses the token in {self._token_file} with {detail}", status)
        return _AgentExit(_FAILED, f"Hetzner answers {detail}", status)


class _FloatingIp:
    """One floating IP, as this server sees it."""

    def __init__(self, names: Mapping[str, str], action: str) -> None:
        """Read the agent's parameters from the environment variables `names`. Raises ValueError for a wrong one.

        For the OCF `action` "start", requests are retried until the timeout; for any other, they are tried twice.
        """
        parameters = {name.removeprefix("OCF_RESKEY_"): names[name] for name in names if name.startswith("OCF_RESKEY_")}
        self._address = ip_address(parameters.get("ip", "").strip().partition("/")[0])
        node = parameters.get("CRM_meta_on_node") or os.uname().nodename
        servers = [word.partition("=") for word in parameters.get("servers", "").replace(",", " ").split()]
        if not all(server for _, _, server in servers):
            raise ValueError('servers is not like "node1=web-1 node2=web-2"')
        self._name = next((server for name, _, server in servers if name == node), node)
        self.is_probe = parameters.get("CRM_meta_interval", "0") == "0"
        # Ending early leaves time to say why. A monitor gives up soon, because it is repeated anyway.
        deadline_s = time.monotonic() + 0.8 * int(parameters.get("CRM_meta_timeout", "20000")) / 1000
        endpoint, tries = parameters.get("endpoint") or _ENDPOINT, 0 if action == "start" else 2
        self._api = _HetznerApi(endpoint, parameters.get("token_file") or _TOKEN_FILE, deadline_s, tries)
        key = hashlib.sha256(f"{endpoint} {self._address} {self._name}".encode()).hexdigest()[:16]
        self._file = Path(names.get("HA_RSCTMP", "/run/resource-agents"), f"hetzner-floating-ip-{key}")

    def start(self) -> None:
        """Assign the floating IP to this server, unless it has it, and wait until Hetzner has done so. Raises
        _AgentExit.
        """
        ip, me = self._fetch_ip()
        if ip["server"] == me:
            return
        action = self._api.call("POST", f"/floating_ips/{ip['id']}/actions/assign", {"server": me})["action"]
        pause_s = 2 * _FIRST_PAUSE_S
        while action["status"] == "running":
            self._api.pause(pause_s, _AgentExit(_FAILED, f"Hetzner has not finished its action {action['id']}"))
            pause_s = min(1.5 * pause_s, _MOST_PAUSE_S)
            action = self._api.call("GET", f"/actions/{action['id']}")["action"]
        if action["status"] != "success":
            self._file.unlink(missing_ok=True)
            raise _AgentExit(_FAILED, f"Hetzner could not assign {self._address}: {action['error']['message']}")

    def monitor(self) -> None:
        """Raise _AgentExit unless Hetzner routes the floating IP to this server.

        A probe also tests whether the token may write, by an update that changes nothing.
        """
        ip, me = self._fetch_ip()
        if self.is_probe:
            try:
                self._api.call("PUT", f"/floating_ips/{ip['id']}", {})
            except _AgentExit as failure:
                if failure.http_status not in _BUSY:
                    raise
        if ip.get("blocked"):
            raise _AgentExit(_FAILED, f"Hetzner has blocked {self._address}")
        if ip["server"] != me:
            where = "no server" if ip["server"] is None else f"server {ip['server']}"
            raise _AgentExit(_NOT_RUNNING, f"Hetzner routes {self._address} to {where}, and {self._name} is {me}")

    def _fetch_ip(self) -> tuple[Any, int]:
        """Fetch the floating IP's record from Hetzner's API, and return it with this server's id.

        Both ids are cached in a file, so that one request is usually enough.
        """
        try:
            ip_id, me = map(int, self._file.read_text().split())
            return self._api.call("GET", f"/floating_ips/{ip_id}")["floating_ip"], me
        except _AgentExit as failure:
            if failure.http_status != 404:
                raise
        except (OSError, ValueError):
            pass
        ip = self._search_ip()
        servers = self._api.call("GET", f"/servers?name={quote(self._name)}")["servers"]
        if not servers:
            cause = f"the token's project has no server {self._name}; name it in the parameter servers"
            raise _AgentExit(_BAD_ARGUMENTS, cause)
        with suppress(OSError):
            new = self._file.with_suffix(f".{os.getpid()}")
            new.write_text(f"{ip['id']} {servers[0]['id']}")
            new.rename(self._file)
        return ip, servers[0]["id"]

    def _search_ip(self) -> Any:
        """Search the project's floating IPs for the configured address, and return its record. Raises _AgentExit."""
        page = 1
        while page:
            answer = self._api.call("GET", f"/floating_ips?per_page=50&page={page}")
            for ip in answer["floating_ips"]:
                if self._address in ip_network(ip["ip"], strict=False):
                    return ip
            page = answer["meta"]["pagination"]["next_page"]
        raise _AgentExit(_NOT_CONFIGURED, f"the token's project has no floating IP {self._address}")


def _run_action(action: str, names: Mapping[str, str]) -> None:
    """Run the OCF `action` with the environment variables `names`. Raises _AgentExit if the action fails."""
    if action == "meta-data":
        sys.stdout.write(_META_DATA)
        return
    if action == "stop":  # An unassignment that came late would take the IP from the next owner.
        return
    if action not in ("start", "monitor", "validate-all"):
        raise _AgentExit(_UNIMPLEMENTED, "the actions are start, stop, monitor, validate-all and meta-data")
    try:
        ip = _FloatingIp(names, action)
    except ValueError as error:
        raise _AgentExit(_NOT_CONFIGURED, f"a parameter is wrong: {error}") from None
    try:
        if action == "start":
            ip.start()
        elif action == "monitor":
            ip.monitor()
    except (ValueError, LookupError, TypeError):
        raise _AgentExit(_FAILED, "the endpoint's answer is not one of Hetzner's API") from None


def main(action: str, names: Mapping[str, str]) -> int:
    """Run the OCF `action` with the environment variables `names`, and return the agent's exit status."""
    try:
        _run_action(action, names)
    except _AgentExit as end:
        sys.stderr.write(f"ocf-exit-reason:{' '.join(str(end).split())}\n")
        return end.status
    return 0


if __name__ == "__main__":
    sys.exit(main("".join(sys.argv[1:2]), os.environ))
