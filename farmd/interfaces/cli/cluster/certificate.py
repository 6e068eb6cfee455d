# SPDX-License-Identifier: Apache-2.0
"""`farmctl cluster certificate`: installs a certificate for host names of the proxy, or for the console."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from farmd.interfaces.cli.session import Session, verb


@verb(any_node=True)
def certificate(
    session: Session,
    chain: Annotated[
        Path | None, typer.Argument(metavar="CHAIN.pem", help="The certificate and its intermediate certificates")
    ] = None,
    key: Annotated[
        Path | None,
        typer.Argument(metavar="KEY.pem", help="The key, without a password. With --host, CHAIN.pem may have it"),
    ] = None,
    hosts: Annotated[
        list[str] | None,
        typer.Option("--host", metavar="NAME", help="The proxy serves it for this name or wildcard. Can be repeated"),
    ] = None,
    remove: Annotated[bool, typer.Option("--remove", help="Take your certificate from the names in --host")] = False,
) -> None:
    """Give a host name, or the console, your own certificate.

    With --host, all nodes get the certificate, and the proxy serves it in place of certbot's. Run it again to renew.

    Without --host, this node's console gets it, and with `--node all` every node's. The console uses it when the URL
    has a host name.
    """
    from farmd.base.findings.catalogue import own_certificates as catalogue
    from farmd.config.text_file import decode_anyhow, read_bytes

    if remove:
        if chain:
            raise catalogue.REMOVAL_WITH_CERTIFICATE.error()
        session.print_answer(session.client().remove_host_certificate(hosts or []))
        return
    if chain is None or (key is None and not hosts):
        raise catalogue.CERTIFICATE_FILE_MISSING.error(argument="KEY.pem" if chain else "CHAIN.pem")
    texts = [decode_anyhow(read_bytes(file, "Name another one.")) for file in (chain, key) if file]
    client = session.client()
    session.print_answer(
        client.install_host_certificate(hosts, *texts) if hosts else client.install_certificate(*texts)
    )
