# SPDX-License-Identifier: Apache-2.0
"""`farmctl cluster certificate`: installs the certificate that the console presents when a URL has a host name."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from farmd.interfaces.cli.session import Session, verb


@verb(any_node=True)
def certificate(
    session: Session,
    chain: Annotated[
        Path, typer.Argument(metavar="CHAIN.pem", help="The certificate and its intermediate certificates")
    ],
    key: Annotated[Path, typer.Argument(metavar="KEY.pem", help="The private key, without a password")],
) -> None:
    """Give the console a certificate that browsers know.

    With `--node all` every node gets the certificate. The console uses it when the URL has a host name.
    """
    from farmd.config.toml_text import read_text

    texts = [read_text(file, "Name another one.") for file in (chain, key)]
    session.print_answer(session.client().install_certificate(*texts))
