# SPDX-License-Identifier: Apache-2.0
"""The client of a node's API, on its socket or over HTTPS: blocking, standard library only, one connection a call.

It never retries a request. On the socket it writes HTTP by hand: importing http.client takes longer than most commands.
It gives farmd 95 % of the caller's time limit, so that farmd's error about a silent node still arrives.
"""

from __future__ import annotations

import copy
import json
import os
import re
import socket
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Generic, TypeVar
from urllib.parse import quote, urlencode, urlsplit

from farmd.base.errors import AnswerLost as AnswerLost
from farmd.base.errors import DaemonUnreachable as DaemonUnreachable
from farmd.base.errors import FarmError, error_from, reason
from farmd.base.errors import NotPermitted as NotPermitted
from farmd.base.errors import RemoteError as RemoteError
from farmd.base.errors import TimedOut as TimedOut
from farmd.base.findings.catalogue.client import (
    ANSWER_LOST,
    ANSWER_NOT_FARMDS,
    FARMD_CANNOT_START,
    FARMD_TIMED_OUT,
    NO_SOCKET,
    NOBODY_LISTENS,
    REMEDY_IN_LAB,
    SOCKET_FORBIDDEN,
)
from farmd.base.places import DEFAULT_SOCKET, LABS_DIR
from farmd.model.cluster.nodes import LEAVE_WITHIN_S
from farmd.model.envelope import API_VERSION, OPERATION_VARIABLE
from farmd.model.rolling import PROBE_S, CanaryData, CheckOutcomes, RollData

if TYPE_CHECKING:
    from farmd.model.answers import (
        BackupData,
        BusiestClients,
        CatalogueData,
        ClusterVerdict,
        Counters,
        EventList,
        FarmStatus,
        ModuleData,
        ModuleList,
        Operation,
        OutputData,
        PlanData,
        SupportFileData,
        TrafficHistoryData,
    )
    from farmd.model.containers import ContainerNeeds, LackingData
    from farmd.model.explanation import Explanation
    from farmd.model.journal import JournalData
    from farmd.model.libvirt_needs import GuestNeeds, GuestObstaclesData
    from farmd.model.maintenance import SuspensionData
    from farmd.model.migrations import RehearsalData
    from farmd.model.mirror_change import MirrorChangeData, MirrorChangePlan
    from farmd.model.module_options import KeptServicesData, MirrorOptions, ModuleOrderedData, ReadyOptions
    from farmd.model.new_standby import StandbyOrder
    from farmd.model.operations import OperationProgress
    from farmd.model.patching import PatchData, PatchJobData
    from farmd.model.plans import Consenter
    from farmd.model.refusals import BlockList, BlockResult
    from farmd.model.restore import RestoreTaskData
    from farmd.model.storydata import StoryData, StoryList
    from farmd.model.sync import SyncData, SyncHistory, SyncJob
    from farmd.model.tasks import PackagesData, TaskData
    from farmd.model.upload_folders import HeldDeletionData, KeptFilesData, UndeletedData
    from farmd.model.uploads import UploadedDeploymentData

DEFAULT_TIMEOUT_S = 5.0
_SEND_S = 60.0
"""Extra time for `test_story`, because farmd waits for mail servers and webhooks."""
_SPARE_S = 80.0
_ENGINE_S = 30.0
_UNIT_RESTART_S = 24 * 3600.0
"""Extra time for `restart_unit`, which only the unit's own limits bound."""
_KEPT_S = 80.0
_UPLOAD_S = 120.0
"""For each piece of an upload, and for the answer."""
_PIECE = 1 << 16

T = TypeVar("T")


def network_socket(api_socket: Path) -> Path:
    """Return the socket to which farm-web passes requests from the network. It is in the folder of `api_socket`."""
    return api_socket.with_name("web.sock")


def start_failure_file(api_socket: Path) -> Path:
    """Return the file in which a farmd that cannot start writes the reason. A successful start removes the file."""
    return api_socket.with_name("start-failure")


def why_not_started(api_socket: Path) -> str:
    """Return the reason why the last start of farmd has failed, or "" if it has not failed."""
    try:
        return start_failure_file(api_socket).read_text(errors="replace").strip().rstrip(".")
    except OSError:
        return ""


def module_path(name: str) -> str:
    """Return the URL path of the module `name` in the API."""
    return f"/v1/modules/{quote(name, safe='')}"


def application_path(name: str) -> str:
    """Return the URL path of the application `name` in the API."""
    return f"/v1/applications/{quote(name, safe='')}"


def roll_path(roll: str) -> str:
    """Return the URL path of the rolling operation `roll` in the API."""
    return f"/v1/rolls/{quote(roll, safe='')}"


@dataclass(frozen=True, slots=True)
class Answer(Generic[T]):
    """An answer of farmd: its `data`, and which node answered when. `raw` is the whole JSON, with unknown keys."""

    data: T
    node: str
    generated_at: str
    """RFC 3339, UTC."""
    warnings: tuple[str, ...]
    raw: dict[str, Any]


class Client:
    """Calls the farmd that listens on the unix socket `path`, or at a URL such as `https://192.0.2.11:4807`.

    Every call may raise FarmError: DaemonUnreachable when nobody listens, or it is not farmd; NotPermitted when the
    socket may not be opened; TimedOut without an answer in `timeout_s`; anything else is what the daemon answered.
    """

    def __init__(
        self,
        path: Path | str = DEFAULT_SOCKET,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        node: str | None = None,
        *,
        token: str = "",
        ca_file: Path | str | None = None,
        consenter: Consenter | None = None,
    ) -> None:
        """Create a client. With `node`, the farmd at `path` forwards each call to that node.

        A URL needs a `token`. Its certificate must be signed by `ca_file`, or else by an authority of this system.
        `consenter`, such as `Consent(yes=True)`, answers the plan of each change that needs consent.
        """
        self._consenter = consenter
        self.path = Path(path)
        self.timeout_s = timeout_s
        self._node = node
        is_url = isinstance(path, str) and "://" in path
        self._https = _HttpsNode(str(path), token, ca_file) if is_url else None

    def on(self, node: str, timeout_s: float | None = None) -> Client:
        """Return a copy of this client whose calls are forwarded to `node`."""
        other = copy.copy(self)
        other._node, other.timeout_s = node, timeout_s or self.timeout_s
        return other

    def status(self) -> Answer[FarmStatus]:
        """Return the cluster's status as this node sees it."""
        return self._call("GET", "/v1/status", "FarmStatus")

    def other_statuses(self, status: FarmStatus, within_s: float = 2.0) -> dict[str, FarmStatus | str]:
        """Fetch in parallel the statuses of the nodes besides the one that gave `status`, by name.

        A text in place of a status says why that node gave none.
        """
        from threading import Thread

        from farmd.model.cluster.asking import nodes_to_ask

        statuses: dict[str, FarmStatus | str] = {}

        def ask(node: str) -> None:
            try:
                statuses[node] = self.on(node, min(self.timeout_s, within_s)).status().data
            except FarmError as error:
                statuses[node] = f"{node} cannot be asked: {error.cause}"

        threads = [Thread(target=ask, args=(node,), daemon=True) for node in nodes_to_ask(status)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return statuses

    def counters(self) -> Answer[Counters]:
        """Return the filter's packet counts on this node, by rule, reason and verdict."""
        return self._call("GET", "/v1/counters", "Counters")

    def traffic_history(self, seconds: int) -> Answer[TrafficHistoryData]:
        """Return each service's traffic on this node in the last `seconds`, which are at most six hours."""
        return self._call("GET", f"/v1/traffic/history?seconds={seconds}", "TrafficHistory")

    def busiest_clients(self) -> Answer[BusiestClients]:
        """Return the clients that send this node the most packets. farmd samples them for a second."""
        return self._call("GET", "/v1/traffic/clients", "BusiestClients", extra_s=3)

    def events(self, after: int = 0, limit: int = 100, wait_s: float = 0.0) -> Answer[EventList]:
        """Return up to `limit` events after the id `after`. If there are none, wait up to `wait_s` (60 at most).

        A negative `after` counts back from the last id: -20 begins with the newest 20.
        """
        query = urlencode({"after": after, "limit": limit, "wait": wait_s})
        return self._call("GET", f"/v1/events?{query}", "EventList", extra_s=wait_s)

    def drain(
        self, member: str, *, force: bool = False, reason: str | None = None, owner: str = ""
    ) -> Answer[Operation]:
        """Give `member` no new clients. A program that will end the drain itself names itself as its `owner`."""
        body = {"force": force, "reason": reason} | ({"owner": owner} if owner else {})
        return self._post_member_command(member, "drain", body)

    def ready(self, member: str, *, alone: bool = False, owner: str = "") -> Answer[Operation]:
        """End the drain of `member`. With `alone` the member serves even without a majority of the voters.

        With an `owner`, a drain by anybody else stays, and `accepted` is False.
        """
        body = ({"alone": True} if alone else {}) | ({"owner": owner} if owner else {})
        return self._post_member_command(member, "ready", body)

    undrain = ready

    def set_weight(self, member: str, weight: int, group: str | None = None) -> Answer[Operation]:
        """Set the weight of `member` in `group`, or in every group."""
        return self._post_member_command(member, "weight", {"weight": weight, "group": group})

    def blocks(self) -> Answer[BlockList]:
        """Return the blocked addresses and networks, which all nodes refuse."""
        return self._call("GET", "/v1/blocks", "BlockList", extra_s=10)

    def block(
        self,
        networks: Sequence[str],
        for_s: int | None = None,
        *,
        file_entries: Sequence[str] | None = None,
        name: str | None = None,
        jail: str | None = None,
        allow: bool = False,
        force: bool = False,
        lacks_line_end: bool = False,
    ) -> Answer[BlockResult]:
        """Refuse these addresses or networks on all nodes, for `for_s` seconds or for good.

        Of `file_entries`, the site's own networks are left out. With `name` they replace that list.
        The other keywords are the fields of `POST /v1/blocks`.
        """
        options = {"name": name, "jail": jail, "allow": allow, "force": force, "lacks_line_end": lacks_line_end}
        return self._change_blocks({"networks": list(networks), "for_seconds": for_s}, file_entries, options)

    def unblock(
        self,
        networks: Sequence[str],
        *,
        file_entries: Sequence[str] | None = None,
        name: str | None = None,
        jail: str | None = None,
        allow: bool = False,
    ) -> Answer[BlockResult]:
        """End the blocks of these addresses or networks: of all sources, or only of the list `name` or of `jail`."""
        options = {"name": name, "jail": jail, "allow": allow}
        return self._change_blocks({"networks": list(networks), "remove": True}, file_entries, options)

    def _change_blocks(
        self, body: dict[str, Any], file_entries: Sequence[str] | None, options: Mapping[str, object]
    ) -> Answer[BlockResult]:
        """Post a change of the block list: `body`, with `file_entries` and those `options` that are set."""

        body |= {key: value for key, value in options.items() if value not in (None, False)}
        if file_entries is not None:
            body["file_entries"] = list(file_entries)
        return self._change("POST", "/v1/blocks", "BlockResult", body, extra_s=20)

    def explain(
        self,
        client: str,
        port: int | None = None,
        vip: str | None = None,
        vport: int | None = None,
        protocol: str | None = None,
        packet: str | None = None,
        identification: int | None = None,
    ) -> Answer[Explanation]:
        """Explain which node serves `client`, and why. `packet` is a `PacketKind`; None means one that opens a
        connection.
        """
        parameters = {"client": client, "port": port, "vip": vip, "vport": vport, "protocol": protocol}
        parameters |= {"packet": packet, "id": identification}
        query = urlencode({name: value for name, value in parameters.items() if value is not None})
        return self._call("GET", f"/v1/explain?{query}", "Explanation")

    def reload(self) -> Answer[Operation]:
        """Make farmd read farm.toml again. farmd refuses an invalid file, and then changes nothing."""
        return self._change("POST", "/v1/reload", "Operation", {})

    def reloaded(self) -> Answer[Operation]:
        """Ask whether the last reload is over. `accepted` is False while farmd is about to restart for it."""
        return self._call("GET", "/v1/reload", "Operation")

    def invite(self, replaced: str = "", *, alone: bool = False) -> Answer[dict[str, Any]]:
        """Create a token that lets one server join the cluster. The answer also has the address that the server must
        call.

        With `replaced` the server takes the place of that lost member; `alone`: even without a majority.
        """
        return self._change("POST", "/v1/invitations", "Invitation", {"replaced": replaced, "alone": alone})

    def configuration(self) -> Answer[dict[str, Any]]:
        """Return the newest revision of the cluster's configuration, and whether it is in force."""
        return self._call("GET", "/v1/configuration", "Configuration")

    def revisions(self) -> Answer[dict[str, Any]]:
        """Return the revisions of the cluster's configuration, oldest first."""
        return self._call("GET", "/v1/configuration/revisions", "RevisionList")

    def revision(self, number: int) -> Answer[dict[str, Any]]:
        """Return the configuration's revision `number`, and what it changed."""
        return self._call("GET", f"/v1/configuration/revisions/{number}", "Revision")

    def change_configuration(self, **wanted: Any) -> Answer[dict[str, Any]]:
        """Create the configuration's next revision. Without `farm_toml` or `revision` it is made of the node's own
        files.

        `confirm_s`: farmd undoes the change after this time, unless a call with `confirm` keeps it;
        `alone`: even without a majority;
        `data_of`, `data_on`: a new mirror's module, and the server whose files become its content;
        `remove`, `third_vote`, `keys`: change only that.
        """
        return self._change("POST", "/v1/configuration", "Change", wanted)

    def plan(self, change: str, **order: Any) -> Answer[dict[str, Any]]:
        """Return the plan of `change`, a name in `farmd.model.changes`, as JSON. Raises what the change would raise."""
        from farmd.model.changes import CHANGES, plan_path

        path, body = CHANGES[change].request(order)
        return self._call(CHANGES[change].method, plan_path(path), "ChangePlan", body)

    def compare_configuration(self, **wanted: Any) -> Answer[dict[str, Any]]:
        """Return what `change_configuration` would change. Raise ConfigError if the change would be refused."""
        return self._call("POST", "/v1/configuration/difference", "Change", wanted)

    def send_package(self, offset: int, data: str) -> Answer[dict[str, Any]]:
        """Upload the part of a Debian package of farmd that begins at `offset`. `data` is in base64."""
        return self._call("POST", "/v1/upgrade/package", "Upgrade", {"offset": offset, "data": data})

    def install_package(self, sha256: str) -> Answer[dict[str, Any]]:
        """Begin to install the uploaded package. `upgrade_state` reports the progress."""
        return self._call("POST", "/v1/upgrade", "Upgrade", {"sha256": sha256})

    def upgrade_state(self) -> Answer[dict[str, Any]]:
        """Return which version of farmd is installed, and the state of the last upgrade."""
        return self._call("GET", "/v1/upgrade", "Upgrade")

    def support(self) -> Answer[SupportFileData]:
        """Return an archive with the status and logs of all nodes. farmd needs some seconds to collect them."""
        return self._call("GET", "/v1/support", "SupportFile")

    def survey_vips(self, vips: Sequence[str], services: Sequence[str] = ()) -> Answer[dict[str, Any]]:
        """Return what listens at `vips` on this node, and which of `services`, such as `192.0.2.1
        80/tcp`, answer it.
        """
        return self._call("POST", "/v1/vip-survey", "VipSurvey", {"vips": vips, "services": services}, extra_s=60)

    def leave(self, *, force: bool = False, within_s: int = LEAVE_WITHIN_S) -> Answer[Operation]:
        """Take this node out of service as planned. Connections that have not ended `within_s` are cut.

        Refused without `force` if nobody would serve any more.
        """
        return self._change("POST", "/v1/leave", "Operation", {"force": force, "within_seconds": within_s})

    def install_certificate(self, chain: str, key: str) -> Answer[Operation]:
        """Install the certificate that the console presents when a browser's URL has a host name."""
        return self._change("POST", "/v1/certificate", "Operation", {"chain": chain, "key": key})

    def install_host_certificate(self, hosts: Sequence[str], chain: str, key: str = "") -> Answer[Operation]:
        """Have the proxies of all nodes serve a certificate for `hosts`. `chain` may have the key. Both are in PEM."""
        body = {"hosts": list(hosts), "chain": chain, "key": key}
        return self._change("POST", "/v1/host-certificates", "Operation", body, extra_s=10)

    def remove_host_certificate(self, hosts: Sequence[str]) -> Answer[Operation]:
        """Take the certificates that `install_host_certificate` has given from `hosts`, on all nodes."""
        body = {"hosts": list(hosts), "remove": True}
        return self._change("POST", "/v1/host-certificates", "Operation", body, extra_s=10)

    def sync(self) -> Answer[SyncData]:
        """Return the state of this node's shared paths: their versions, and their unpublished changes."""
        return self._call("GET", "/v1/sync", "Sync")

    def sync_history(self) -> Answer[SyncHistory]:
        """Return the versions of the shared paths that this node can roll back to."""
        return self._call("GET", "/v1/sync/history", "SyncHistory")

    def kept_uploads(self, path: str, since: int, below: str = "", after: str = "") -> Answer[KeptFilesData]:
        """Return a page of the files that other nodes have deleted or overwritten in the upload folder `path`.

        `since` is in seconds since 1970. Only names at or `below` one count, and the page begins `after` a name.
        """
        body = {"path": path, "since": since, "below": below, "after": after}
        return self._call("POST", "/v1/upload-folders/kept", "KeptFiles", body, extra_s=_KEPT_S)

    def undelete_uploads(self, path: str, versions: Mapping[str, int]) -> Answer[UndeletedData]:
        """Bring kept files back into the upload folder `path`. `versions` has the `kept_at` of each name."""
        body = {"path": path, "versions": dict(versions)}
        return self._call("POST", "/v1/upload-folders/undelete", "Undeleted", body, extra_s=_KEPT_S)

    def confirm_upload_deletion(self, path: str, files: int) -> Answer[HeldDeletionData]:
        """Let the deletion of `files` that the node holds back in the upload folder `path` reach all nodes."""
        body = {"path": path, "files": files}
        return self._change("POST", "/v1/upload-folders/confirm", "HeldDeletion", body, extra_s=_KEPT_S)

    def refill_uploads(self, path: str) -> Answer[HeldDeletionData]:
        """Undo the deletion that the node holds back in the upload folder `path`, with the other nodes' files."""
        return self._call("POST", "/v1/upload-folders/refill", "HeldDeletion", {"path": path}, extra_s=_KEPT_S)

    def proxies(self) -> Answer[dict[str, Any]]:
        """Return what the node's HAProxies make of each application, and whether they have their newest settings."""
        return self._call("GET", "/v1/proxies", "ProxyList")

    def begin_sync(self, action: str = "publish", paths: Sequence[str] = (), **wanted: Any) -> Answer[SyncJob]:
        """Begin to `publish`, `compare`, `rollback` or `discard` these shared paths, or all. See `sync_job`.

        `note` is for the history; `accept` lists `overwrite`, `empty`, `stale` or `unhealthy`;
        `scan`: look at every file;
        `version`: where a rollback leads. `deploy` stages the folder `source` for the one path: see `steer_sync`.
        """
        send = self._call if action in ("compare", "describe", "export") else self._change
        return send("POST", "/v1/sync", "SyncJob", {"action": action, "paths": list(paths), **wanted})

    def sync_job(self, job: str, after: int = 0) -> Answer[SyncJob]:
        """Return the steps of the sync job `job` after the first `after`. Waits up to a second for a new step."""
        return self._call("GET", f"/v1/sync/jobs/{quote(job, safe='')}?after={after}", "SyncJob", extra_s=1)

    def steer_sync(self, job: str, command: str, node: str = "", cause: str = "") -> Answer[SyncJob]:
        """Tell a prepared `deploy` job to `switch` or `revert` a node, to `commit`, or to `abort` for a `cause`."""
        body = {"command": command, "node": node} | ({"cause": cause} if cause else {})
        return self._call("POST", f"/v1/sync/jobs/{quote(job, safe='')}", "SyncJob", body)

    def begin_operation(self, kind: str, order: Mapping[str, Any]) -> Answer[OperationProgress]:
        """Begin a planned operation, such as `deploy` or `upgrade`, that goes on without the caller."""
        return self._change("POST", "/v1/operations", "OperationProgress", {"kind": kind, "order": order}, extra_s=60)

    def operation(self, name: str, run: int = 0, after: int = 0) -> Answer[OperationProgress]:
        """Return the record of the operation with the ident `name`, or of the latest one of the kind `name`.

        Its leader adds the steps. If `run` is the record's, it skips the first `after`, and waits a second for one.
        """
        target = f"/v1/operations/{quote(name, safe='')}?run={run}&after={after}"
        return self._call("GET", target, "OperationProgress", extra_s=1)

    def steer_operation(
        self, name: str, command: str, changes: Mapping[str, Any] | None = None
    ) -> Answer[OperationProgress]:
        """`resume`, `cancel` or `abort` the operation `name`. A resumed one gets `changes` to its order's fields."""
        target = f"/v1/operations/{quote(name, safe='')}/{quote(command, safe='')}"
        return self._call("POST", target, "OperationProgress", {"changes": changes})

    def save_operation(self, record: Mapping[str, Any]) -> Answer[OperationProgress]:
        """Store the `record` of an operation. Only the operation's own process calls this."""
        return self._call("POST", f"/v1/operations/{record['ident']}/save", "OperationProgress", {"record": record})

    def patch(self, run: str = "", after: int = 0) -> Answer[PatchData]:
        """Return the last patch that was begun on this node. If that is still `run`, only its steps after the first
        `after`.
        """
        return self._call("GET", f"/v1/patch?{urlencode({'run': run, 'after': after})}", "Patch")

    def begin_patch_job(self, job: str, *, command: str = "", reboot: bool = False) -> Answer[Operation]:
        """Run `command` as root on this node, or reboot it. The caller makes up `job`, in hexadecimal digits."""
        body = {"command": command, "reboot": reboot}
        return self._call("PUT", f"/v1/patch/jobs/{quote(job, safe='')}", "Operation", body)

    def end_patch_job(self, job: str) -> Answer[Operation]:
        """Kill the command that `begin_patch_job` has started as `job`, if it still runs."""
        return self._call("DELETE", f"/v1/patch/jobs/{quote(job, safe='')}", "Operation")

    def patch_job(self, job: str, offset: int = 0) -> Answer[PatchJobData]:
        """Return the state of the patch command `job` on this node, and its output from `offset` on."""
        return self._call("GET", f"/v1/patch/jobs/{quote(job, safe='')}?offset={offset}", "PatchJob")

    def users(self) -> Answer[dict[str, Any]]:
        """Return the accounts that may use the cluster from the network."""
        return self._call("GET", "/v1/users", "UserList")

    def set_user(self, name: str, **settings: str | bool | None) -> Answer[dict[str, Any]]:
        """Add an account, or change its `role` or `password`. With `token=True` the answer has a new API token."""
        return self._change("PUT", f"/v1/users/{quote(name, safe='')}", "User", settings)

    def remove_user(self, name: str) -> Answer[Operation]:
        """Remove the account of a person or a program."""
        return self._change("DELETE", f"/v1/users/{quote(name, safe='')}", "Operation")

    def secrets(self, application: str) -> Answer[dict[str, Any]]:
        """Return the `names` of an application's secrets, and whether it `is_deployed`."""
        return self._call("GET", f"{application_path(application)}/secrets", "SecretNames")

    def all_secrets(self) -> str:
        """Return the secrets of all applications with their values, as the nodes give them to each other."""
        return str(self._call("GET", "/v1/secrets", "Secrets").data["text"])

    def propose_secrets(self, application: str, values: Mapping[str, str | None]) -> Answer[dict[str, Any]]:
        """Have farmd check new `values` of secrets, and keep them for an operation. None removes a secret."""
        return self._call("PUT", f"{application_path(application)}/secrets/proposal", "SecretNames", {"values": values})

    def claim_secret_proposal(self, application: str, proposal: str) -> Answer[dict[str, Any]]:
        """Return the `values` that `propose_secrets` has left under the id `proposal`. This works once."""
        return self._call(
            "POST", f"{application_path(application)}/secrets/proposal", "Secrets", {"proposal": proposal}
        )

    def try_secrets(self, application: str, roll: str, values: Mapping[str, str | None]) -> Answer[Operation]:
        """Give `values` to the application's processes that start on this node while the operation `roll` holds it."""
        body = {"values": values, "roll": roll}
        return self._call("PUT", f"{application_path(application)}/secrets/trial", "Operation", body)

    def commit_secrets(self, application: str, values: Mapping[str, str | None]) -> Answer[Operation]:
        """Change an application's secrets on all nodes, without a trial."""
        return self._call(
            "PUT", f"{application_path(application)}/secrets", "Operation", {"values": values}, extra_s=10
        )

    def merge_list(self, route: str, text: str) -> Answer[Operation]:
        """Merge the saved `text` of the list at `route`, such as "accounts" or "secrets", into this node's."""
        return self._call("POST", f"/v1/{route}", "Operation", {"text": text})

    def forget_application(self, application: str) -> None:
        """Remove the secrets and the tokens of an application that is gone, from all nodes."""
        self._call("DELETE", f"{application_path(application)}/secrets", "Operation", extra_s=10)
        for user in self.users().data["users"]:
            if user.get("application") == application:
                self.remove_user(user["name"])

    def upload_release(
        self, application: str, archive: IO[bytes], **options: str | int
    ) -> Answer[UploadedDeploymentData]:
        """Upload the whole file `archive`, and begin to deploy it as `application`. This needs a client with a URL.

        `options` are `note`, `canary_percent`, `canary_seconds` and `check_timeout_seconds`.
        """
        path, size = application_path(application), archive.seek(0, os.SEEK_END)
        self._call("GET", f"{path}/upload?bytes={size}", "Operation")  # A refusal would come only after the upload.
        archive.seek(0)
        target, headers = f"{path}/deployments?{urlencode(options)}", {"Content-Length": str(size)}
        assert self._https is not None
        answer = self._https.exchange("POST", target, headers | {"Accept": "application/json"}, archive, _UPLOAD_S)
        return read_answer(*answer, self._https.url, "UploadedDeployment")

    def uploaded_deployment(self, application: str, deployment: str, after: int = 0) -> Answer[UploadedDeploymentData]:
        """Return the steps of a deployment that `upload_release` has begun, without the first `after`."""
        target = f"{application_path(application)}/deployments/{quote(deployment, safe='')}?after={after}"
        return self._call("GET", target, "UploadedDeployment", extra_s=10)

    def modules(self) -> Answer[ModuleList]:
        """Return the status of all modules on this node."""
        return self._call("GET", "/v1/modules", "ModuleList")

    def module(self, name: str) -> Answer[ModuleData]:
        """Return the status of the module `name` on this node."""
        return self._call("GET", module_path(name), "Module")

    def module_output(self, name: str, run: str = "", offset: int = -4096) -> Answer[OutputData]:
        """Return the output of a module's script from `offset` on (negative: before its end); by default of the last
        `run`.
        """
        query = urlencode({"run": run, "offset": offset})
        return self._call("GET", f"{module_path(name)}/output?{query}", "ModuleOutput")

    def module_journal(self, name: str, after: str = "", lines: int = 200) -> Answer[JournalData]:
        """Return what a module's units have logged since `after`, the `end` of an answer; else their last `lines`."""
        query = urlencode({"after": after, "lines": lines})
        return self._call("GET", f"{module_path(name)}/journal?{query}", "ModuleJournal")

    def order_module(self, name: str, verb: str, body: dict[str, Any] | None = None) -> Answer[Operation]:
        """Give a module a command such as `start`, or pass on a script's report (`say`, `resources`)."""
        return self._change("POST", f"{module_path(name)}/{quote(verb, safe='')}", "Operation", body or {})

    def order_module_everywhere(self, name: str, verb: str, **options: bool) -> Answer[ModuleOrderedData]:
        """Tell all nodes of a module to `stop` or `start` it. A stop takes the option `force`."""
        target = f"/v1/cluster/modules/{quote(name, safe='')}/{verb}"
        return self._change("POST", target, "ModuleOrdered", dict(options), extra_s=20)

    def set_maintenance(self, name: str, *, on: bool) -> Answer[Operation]:
        """Have all proxies answer for the application `name` with its maintenance page, or end that."""
        target = f"/v1/cluster/modules/{quote(name, safe='')}/maintenance"
        return self._change("POST", target, "Operation", {"on": on}, extra_s=10)

    def suspension(self, application: str) -> Answer[SuspensionData]:
        """Return the phase of an operation's maintenance of `application`, and how far each living node is."""
        return self._call("GET", f"/v1/applications/{quote(application, safe='')}/suspension", "Suspension", extra_s=10)

    def set_suspension(self, application: str, phase: str, what: str, expected_s: float) -> Answer[Operation]:
        """Set the phase of an operation's maintenance of `application`. It overruns after `expected_s`."""
        target = f"/v1/applications/{quote(application, safe='')}/suspension"
        body = {"phase": phase, "what": what, "expected_seconds": round(expected_s)}
        return self._call("PUT", target, "Operation", body, extra_s=10)

    def kept_services(self, units: Sequence[str] = ()) -> Answer[KeptServicesData]:
        """Return what the removal of each module would leave running on this node, and which `units` do not run."""
        return self._call("POST", "/v1/kept-services", "KeptServices", {"units": list(units)})

    def restart_unit(self, unit: str) -> Answer[Operation]:
        """Restart a module's systemd service without counting that as a failure, and wait until it has started."""
        return self._call("POST", f"/v1/units/{quote(unit, safe='')}/restart", "Operation", {}, extra_s=_UNIT_RESTART_S)

    def run_checks(self, within_s: float = 0, modules: Sequence[str] | None = None) -> Answer[CheckOutcomes]:
        """Run the checks of `modules` now; by default of those that serve shared files on this node.

        They are repeated until all pass, or `within_s` is over. A module that a person has stopped is left out.
        """
        body = {"within_ms": round(1000 * within_s), "modules": modules}
        return self._call("POST", "/v1/checks", "CheckOutcomes", body, extra_s=within_s + PROBE_S)

    def begin_roll(
        self,
        roll: str,
        what: str,
        *,
        module: str = "",
        path: str = "",
        paths: Sequence[str] = (),
        whole_node: bool = False,
    ) -> Answer[RollData]:
        """Take this node's lease for a rolling operation on a module or on shared paths. The caller makes up `roll`."""
        body: dict[str, Any] = {"what": what, "module": module, "path": path}
        body |= ({"paths": list(paths)} if paths else {}) | ({"whole_node": True} if whole_node else {})
        return self._call("PUT", roll_path(roll), "Roll", body)

    def roll(self, roll: str) -> Answer[RollData]:
        """Return this node's state in the rolling operation `roll`."""
        return self._call("GET", roll_path(roll), "Roll")

    def steer_roll(self, roll: str, command: str, **wanted: Any) -> Answer[Operation]:
        """Tell this node to `renew` or `end` the lease, enter a `stage`, run a `script`, or `measure` its traffic."""
        return self._call("POST", f"{roll_path(roll)}/{command}", "Operation", wanted)

    def canary(self, roll: str) -> Answer[CanaryData]:
        """Compare how this node's clients have fared with those of the other nodes, since all began to `measure`."""
        return self._call("GET", f"{roll_path(roll)}/canary", "Canary")

    def restart_in_turn(self, module: str, **wanted: bool | int) -> Answer[Operation]:
        """Begin a rolling restart that goes on without the caller. It takes `stopstart`, `force`, `within_seconds`."""
        return self._change("POST", f"/v1/restarts/{quote(module, safe='')}", "Operation", wanted)

    def drill(self, module: str, *, standby: bool = False) -> Answer[Operation]:
        """Begin to hand a module over to its other node and back; an event of this node reports the result.

        `standby`: nothing moves; the other node starts the application on a clone of its replica.
        """
        return self._change("POST", f"/v1/drills/{quote(module, safe='')}", "Operation", {"standby": standby})

    def back_up(self, module: str) -> Answer[BackupData]:
        """Have this node, the standby of `module`, begin a backup. `module` tells when it has ended."""
        return self._change("POST", f"{module_path(module)}/backup", "Backup", {})

    def rehearse(self, module: str, order: Mapping[str, Any]) -> Answer[RehearsalData]:
        """Have this standby of `module` rehearse a migration. Repeat the `order` until the answer has a result."""
        return self._call("PUT", f"{module_path(module)}/rehearsal", "Rehearsal", dict(order))

    def start_restore_task(self, restore: str, task: str, job: dict[str, Any] | None = None) -> Answer[Operation]:
        """Start a task of the restore named `restore` on this node. The first one needs the `job`."""
        return self._call("PUT", f"/v1/restores/{quote(restore, safe='')}/{task}", "Operation", {"job": job})

    def restore_task(self, restore: str, task: str) -> Answer[RestoreTaskData]:
        """Return the state of a task of the restore named `restore` on this node."""
        return self._call("GET", f"/v1/restores/{quote(restore, safe='')}/{task}", "RestoreTask")

    def start_task(self, task: str, job: Mapping[str, Any]) -> Answer[TaskData]:
        """Have this node begin the task `packages` or `database`. If one runs, the answer's `job` is empty."""
        return self._call("PUT", f"/v1/tasks/{task}", "Task", {"job": job})

    def end_task(self, task: str) -> Answer[TaskData]:
        """Kill this node's task of the kind `task`, if one runs."""
        return self._call("DELETE", f"/v1/tasks/{task}", "Task")

    def task(self, task: str) -> Answer[TaskData]:
        """Return the state of this node's latest task of the kind `task`."""
        return self._call("GET", f"/v1/tasks/{task}", "Task")

    def lacking_packages(self, names: Sequence[str] = ()) -> Answer[PackagesData]:
        """Return which of the packages `names` this node lacks, and whether it is installing those of its modules."""
        return self._call("POST", "/v1/lacking-packages", "LackingPackages", {"names": list(names)})

    def await_paths(self, paths: Sequence[str]) -> Answer[Operation]:
        """Keep the next new modules on this node from starting until the shared `paths` have a version."""
        return self._call("PUT", "/v1/awaited-paths", "Operation", {"paths": list(paths)})

    def owner_ids(self, users: Sequence[str], groups: Sequence[str]) -> Answer[dict[str, dict[str, int]]]:
        """Return the ids that those of `users` and `groups` which exist on this node have there."""
        body = {"users": "\n".join(users), "groups": "\n".join(groups)}
        return self._call("POST", "/v1/owner-ids", "OwnerIds", body)

    def catalogue(self) -> Answer[CatalogueData]:
        """Return the module templates that come with farmd."""
        return self._call("GET", "/v1/catalogue", "ModuleCatalogue")

    def plan_module(self, name: str, wanted: ReadyOptions) -> Answer[PlanData]:
        """Generate the `module.toml` that the template `name` gives on this node with the options `wanted`."""
        body: dict[str, object] = {"vip": wanted.vip, "service": wanted.service, "with": wanted.other}
        body |= {"image": wanted.image} if wanted.image else {}
        body |= {"to": wanted.to} if wanted.to else {}
        body |= {"hosts": "\n".join(wanted.hosts)} if wanted.hosts else {}
        body |= {"allow_from": " ".join(wanted.allow_from)} if wanted.allow_from else {}
        body |= {"to_is_new": True} if wanted.to_is_new else {}
        body |= {"ports": " ".join(wanted.ports), "directories": "\n".join(wanted.directories)}
        return self._call("POST", f"/v1/catalogue/{quote(name, safe='')}", "ModulePlan", body)

    def examine_mirror(
        self, directories: Sequence[str], other: str, mirror_port: int, services: Sequence[str] = ()
    ) -> Answer[dict[str, str]]:
        """Check whether a new mirror can begin with this node's files. `loses` says why those on `other` may be better.

        It is refused if the database of `services` loses commits, and farmd cannot change that.
        """
        body = {"directories": "\n".join(directories), "with": other, "mirror_port": mirror_port}
        query = f"?{urlencode({'service': services}, doseq=True)}" if services else ""  # Release 7227c079 ignores it.
        return self._call("POST", f"/v1/mirror-plan{query}", "MirrorPlan", body)

    def container_needs(self, needs: ContainerNeeds) -> Answer[LackingData]:
        """Return which of `needs` the node does not meet."""
        return self._call("POST", "/v1/container-needs", "ContainerNeeds", needs.as_body(), extra_s=_ENGINE_S)

    def guest_needs(self, needs: GuestNeeds) -> Answer[GuestObstaclesData]:
        """Return why the node could not run the libvirt guest that has these `needs`."""
        return self._call("POST", "/v1/guest-needs", "GuestNeeds", asdict(needs), extra_s=_ENGINE_S)

    def plan_mirror_change(self, name: str, wanted: MirrorOptions) -> Answer[MirrorChangePlan]:
        """Return a module's `module.toml` after a change of its mirror; "" if it stays. Ask the module's primary."""
        lists = {"add": wanted.add, "drop": wanted.drop, "exclude": wanted.exclude, "include": wanted.include}
        body = {key: "\n".join(words) for key, words in lists.items()} | {"image": wanted.image, "with": wanted.other}
        return self._call("POST", f"{module_path(name)}/change-plan", "MirrorChangePlan", body)

    def check_new_standby(self, order: StandbyOrder) -> Answer[Operation]:
        """Raise Refused unless a module's standby may move by itself now, as `order` says. Ask the module's primary."""
        return self._call("POST", "/v1/new-standbys", "Operation", asdict(order), extra_s=_SPARE_S)

    def mirror_change(self, name: str) -> Answer[MirrorChangeData]:
        """Return the progress of bringing a module's mirror in line with its `module.toml`, which `change` begins."""
        return self._call("GET", f"{module_path(name)}/change", "MirrorChange")

    def verdict(self) -> Answer[ClusterVerdict]:
        """Return the health of the cluster and of each service, and the causes of what is wrong. Asks no other node."""
        return self._call("GET", "/v1/verdict", "ClusterVerdict")

    def stories(self) -> Answer[StoryList]:
        """Return the stories that tell why things failed over, newest last, without their timelines."""
        return self._call("GET", "/v1/stories", "StoryList")

    def story(self, ident: str) -> Answer[StoryData]:
        """Return the failover story `ident` with its timeline."""
        return self._call("GET", f"/v1/stories/{quote(ident, safe='')}", "Story")

    def test_story(self) -> Answer[Operation]:
        """Make this node send a test message to the recipients that [notify] in farm.toml names."""
        return self._change("POST", "/v1/stories/test", "Operation", {}, extra_s=_SEND_S)

    def mirrors(self) -> Answer[dict[str, Any]]:
        """Return the status of all mirrors on this node."""
        return self._call("GET", "/v1/mirrors", "MirrorList")

    def mirror(self, name: str) -> Answer[dict[str, Any]]:
        """Return the status of the mirror `name` on this node."""
        return self._call("GET", f"/v1/mirrors/{quote(name, safe='')}", "MirrorStatus")

    def last_write(self, mirror: str) -> Answer[dict[str, Any]]:
        """Return when a file of this node's replica was last written, as `at`, which is None if it has no files."""
        return self._call("GET", f"/v1/mirrors/{quote(mirror, safe='')}/last-write", "LastWrite", extra_s=20)

    def create_mirror(self, mirror: str) -> Answer[dict[str, Any]]:
        """Save this server's settings for a new mirror. `mirror` is the text of its `mirror.toml`."""
        return self._change("POST", "/v1/mirrors", "Mirror", {"mirror": mirror})

    def order_mirror(self, name: str, verb: str, body: dict[str, Any]) -> Answer[dict[str, Any]]:
        """Send the command `verb`, such as `start` or `resync`, to the mirror `name`."""
        return self._change("POST", f"/v1/mirrors/{quote(name, safe='')}/{quote(verb, safe='')}", "Operation", body)

    def firewall(
        self,
        ports: Sequence[str],
        *,
        peer: str = "",
        opens: bool = False,
        vips: Sequence[str] = (),
        sources: Sequence[str] = (),
    ) -> Answer[Any]:
        """Return which `ports`, such as `80/tcp`, this node's firewall closes to clients or `peer`. `opens` opens them.

        `vips` has the VIP of each port, which tells the node by which interface the clients come. `sources` are the
        networks of the clients, if not everybody is one.
        """
        body = {"ports": list(ports), "peer": peer, "open": opens} | ({"sources": list(sources)} if sources else {})
        # Not in the body, where an earlier release refuses what it does not know.
        query = f"?{urlencode({'vips': ','.join(vips)})}" if vips else ""
        return self._call("POST", f"/v1/firewall{query}", "Firewall", body, extra_s=80.0)

    def _post_member_command(self, member: str, what: str, body: dict[str, Any]) -> Answer[Operation]:
        return self._change("POST", f"/v1/members/{quote(member, safe='')}/{what}", "Operation", body)

    def _change(
        self, method: str, target: str, kind: str, body: dict[str, Any] | None = None, *, extra_s: float = 0.0
    ) -> Answer[Any]:
        """Ask for a change of `farmd.model.changes`, as `_call` does. Its plan goes to the consenter if need be.

        Consent is sent only to a node that has asked for it, because a node of an earlier release would refuse it.
        """
        if self._consenter is None:
            return self._call(method, target, kind, body, extra_s=extra_s)
        if self._consenter.is_dry_run:
            from farmd.base.net.codec import from_json
            from farmd.model.changes import plan_path
            from farmd.model.plans import ChangePlan

            answer = self._call(method, plan_path(target), "ChangePlan", body, extra_s=extra_s)
            self._consenter.consent_to(from_json(ChangePlan, answer.data))
        try:
            return self._call(method, target, kind, body, extra_s=extra_s)
        except FarmError as error:
            from farmd.base.findings.consent import unanswered_plan

            if (plan := unanswered_plan(error)) is None:
                raise
        consent = self._consenter.consent_to(plan)
        return self._call(method, target, kind, (body or {}) | asdict(consent), extra_s=extra_s)

    def _call(
        self, method: str, target: str, kind: str, body: dict[str, Any] | None = None, *, extra_s: float = 0.0
    ) -> Answer[Any]:
        """Send one API request, and return its answer, which must be of `kind`. Raises FarmError.

        `extra_s` is added to the client's timeout.
        """
        if self._node is not None:
            target = target.replace("/v1/", f"/v1/nodes/{quote(self._node, safe='')}/", 1)
        within_s = self.timeout_s + extra_s
        # farmd must stop waiting for another node before this client times out. Otherwise farmd's error would be lost.
        headers = {"Content-Type": "application/json", "Farmd-Within": f"{within_s * 0.95:g}"}
        headers |= {"Farmd-For": user} if (user := os.environ.get("SUDO_USER")) else {}
        headers |= {"Farmd-Operation": ident} if (ident := os.environ.get(OPERATION_VARIABLE)) else {}
        payload = b"" if body is None else json.dumps(body).encode()
        if self._https is not None:
            return read_answer(*self._https.exchange(method, target, headers, payload, within_s), self._https.url, kind)
        try:
            status, raw = self._exchange(method, target, headers, payload, within_s)
        except TimeoutError as error:
            raise self._timeout_error(method) from error
        except PermissionError as error:
            raise SOCKET_FORBIDDEN.error(socket=self.path) from error
        except OSError as error:
            raise self._unreachable_error(error) from error
        return read_answer(status, raw, f"socket {self.path}", kind)

    def _exchange(
        self, method: str, target: str, headers: Mapping[str, str], payload: bytes, within_s: float
    ) -> tuple[int, bytes]:
        """Send one HTTP request over the unix socket, and return the status and the body of the response.

        `within_s` is the timeout of each socket operation. Raises OSError, also if the response breaks off or is not
        HTTP. `http.client` would do this as well, but importing it takes longer than running most commands.
        """
        fields = {"Host": "farmd", "Connection": "close", "Content-Length": str(len(payload))} | dict(headers)
        lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(within_s)
            connection.connect(str(self.path))
            connection.sendall("\r\n".join(lines).encode("latin-1", "replace") + payload)
            head, _, body = b"".join(iter(lambda: connection.recv(_PIECE), b"")).partition(b"\r\n\r\n")
        status = re.match(rb"HTTP/1\.1 (\d{3}) ", head)
        length = re.search(rb"(?i)\r\ncontent-length: *(\d+)", head)
        if status is None or length is None or int(length[1]) != len(body):
            raise OSError("the answer is incomplete or not HTTP")
        return int(status[1]), body

    def _timeout_error(self, method: str) -> FarmError:
        """Return the error for a request that timed out. Unless `method` is GET, it says that the request may have
        worked.
        """
        return FARMD_TIMED_OUT.error(socket=self.path, within_s=self.timeout_s, may_be_done=method != "GET")

    def _unreachable_error(self, error: OSError) -> FarmError:
        """Translate the socket's `error` into a FarmError that says why farmd cannot be reached."""
        kind = ANSWER_LOST
        if isinstance(error, FileNotFoundError):
            kind = NO_SOCKET
        elif isinstance(error, ConnectionRefusedError):
            kind = NOBODY_LISTENS
        values, home = {"socket": self.path, "cause": reason(error)}, self.path.parent
        if kind is not ANSWER_LOST and (why := why_not_started(self.path)):
            return FARMD_CANNOT_START.error(socket=self.path, why=why)
        if home.parent.parent == LABS_DIR:
            return kind.variant(remedy=REMEDY_IN_LAB).error(**values, lab=home.parent.name, host=home.name)
        return kind.error(**values)


class _HttpsNode:
    """The HTTPS transport to a node's API. It imports lazily, so that clients of the socket do not pay for TLS."""

    def __init__(self, url: str, token: str, ca_file: Path | str | None) -> None:
        """Prepare to call the API at `url` with the bearer `token`, trusting `ca_file` or else the system's
        authorities.

        Raises FarmError if the URL or the token is malformed, or `ca_file` cannot be read.
        """
        from farmd.base.findings.catalogue.https_client import CA_FILE_UNREADABLE, NOT_A_TOKEN, NOT_AN_API_URL
        from farmd.base.net import tls

        # Neither refusal repeats the value, which may hold a secret.
        url_match = re.fullmatch(
            r"https://(?:(?:[\w-]{1,63}\.)*[\w-]{1,63}|\[[0-9a-f:]+\])(?::(\d+))?/?", url, re.A | re.I
        )
        if url_match is None or int(url_match[1] or 0) > 65535:
            raise NOT_AN_API_URL.error()
        if not re.fullmatch(r"[!-~]*", token.strip()):
            raise NOT_A_TOKEN.error()
        self.url = url
        self._authorization = {"Authorization": f"Bearer {token.strip()}"} if token else {}
        try:
            self._tls = tls.outside(None if ca_file is None else str(ca_file), None, None)
        except OSError as error:
            raise CA_FILE_UNREADABLE.error(file=ca_file, cause=reason(error)) from error

    def exchange(
        self, method: str, target: str, headers: Mapping[str, str], payload: bytes | IO[bytes], within_s: float
    ) -> tuple[int, bytes]:
        """Send one request over HTTPS, and return the status and the body of the response. Raises FarmError."""
        from ssl import SSLCertVerificationError

        from farmd.base.findings.catalogue.https_client import NODE_TIMED_OUT, NODE_UNREACHABLE, NODE_UNTRUSTED
        from farmd.base.net.blocking_http import HttpEndpoint

        endpoint = HttpEndpoint(urlsplit(self.url).netloc, None, within_s, self._tls)
        try:
            answer, body = endpoint.request(method, target, {**headers, **self._authorization}, payload)
        except SSLCertVerificationError as error:
            raise NODE_UNTRUSTED.error(url=self.url, cause=error.verify_message) from error
        except TimeoutError as error:
            raise NODE_TIMED_OUT.error(url=self.url, within_s=within_s, may_be_done=method != "GET") from error
        except OSError as error:
            raise NODE_UNREACHABLE.error(url=self.url, cause=reason(error)) from error
        return answer.status, body


def read_answer(status: int, raw: bytes, subject: str, kind: str | None = None) -> Answer[Any]:
    """Parse an HTTP answer of farmd. If `kind` is given, the answer must be of that kind.

    Raises the FarmError that the answer contains, or DaemonUnreachable if `subject` does not answer as farmd does.
    """
    try:
        envelope = json.loads(raw)
        if envelope["apiVersion"] != API_VERSION:
            raise ValueError(f"API version {envelope['apiVersion']}")
        data = envelope["data"]
        if envelope["kind"] == "Error":
            raise error_from(data)
        if status != 200 or envelope["kind"] != (kind or envelope["kind"]):
            raise ValueError(f"{envelope['kind']} with status {status}")
        return Answer(data, envelope["node"], envelope["generatedAt"], tuple(envelope["warnings"]), envelope)
    except (ValueError, KeyError, TypeError) as error:
        raise ANSWER_NOT_FARMDS.error(subject=subject, version=API_VERSION, cause=error) from error
