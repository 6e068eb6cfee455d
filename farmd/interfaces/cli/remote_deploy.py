# SPDX-License-Identifier: Apache-2.0
"""`farmctl deploy --url`: deploys an application from a machine that is no node, such as a CI's."""

from __future__ import annotations

import os
import tarfile
import tempfile
from functools import partial
from pathlib import Path
from typing import IO

from farmd.base.errors import writing
from farmd.base.findings.catalogue.uploads import REMOTE_TOKEN_MISSING, UPLOADED_DEPLOYMENT_FAILED
from farmd.client import Client
from farmd.config import text_file
from farmd.control.operations.progress import Progress, Steps, done, is_restarting, retry
from farmd.control.operations.record import replay
from farmd.model.rolling import ReleaseOrder
from farmd.model.uploads import UPLOAD_OPTIONS

_ANSWER_S = 30.0
_RESTART_S, _AGAIN_S = 120.0, 0.5


def remote_client(url: str, token_file: Path | None, ca_file: Path | None) -> Client:
    """Return a client for the node at `url`, with the token in `token_file` or else in `FARMCTL_TOKEN`.

    The token may be the whole line that `farmctl user token` has printed. Raises FarmError if there is none. The node's
    certificate must be signed by `ca_file`, or else by `FARMCTL_CA_FILE`, or else by an authority of this system.
    """
    token = os.environ.get("FARMCTL_TOKEN", "")
    if token_file is not None:
        token = text_file.decode(text_file.read_bytes(token_file, "Name another file."), token_file)
    if not (token := token.strip().removeprefix("Authorization: ").removeprefix("Bearer ")):
        raise REMOTE_TOKEN_MISSING.error()
    authority = ca_file or os.environ.get("FARMCTL_CA_FILE") or None
    return Client(url if "://" in url else f"https://{url}", _ANSWER_S, token=token, ca_file=authority)


def deploy_remotely(client: Client, application: str, release: ReleaseOrder) -> Steps[None]:
    """Upload the folder `release.source` through `client`, and yield its deployment's steps. Raises its failure."""
    options = {name: getattr(release, name) for name in ("note", *UPLOAD_OPTIONS)}
    with tempfile.TemporaryFile() as archive:
        _pack(Path(release.source), archive)
        yield Progress("upload", f"uploading {application}")
        deployment = client.upload_release(application, archive, **options).data["deployment"]
    seen = 0
    try:
        while True:
            ask = partial(client.uploaded_deployment, application, deployment, seen)
            data = retry(ask, _RESTART_S, is_restarting, _AGAIN_S).data
            for step in data["steps"]:
                seen += 1
                yield replay(step)
                if step["outcome"]:
                    return
            if data["result"] == "done":
                yield done(f"{application} is deployed")
                return
            if data["result"]:
                raise UPLOADED_DEPLOYMENT_FAILED.error(application=application)
    except KeyboardInterrupt:
        yield Progress("left", "the deployment goes on without farmctl", kind="remark")
        raise


def _pack(release: Path, archive: IO[bytes]) -> None:
    """Write the files in `release` to `archive`, as a compressed tar. Raises FarmError."""
    with (
        writing(Path(tempfile.gettempdir()), "Make room there, or set TMPDIR"),
        tarfile.open(fileobj=archive, mode="w:gz", compresslevel=3) as tar,
    ):
        tar.add(release, ".")
