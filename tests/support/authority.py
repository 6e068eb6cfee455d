# SPDX-License-Identifier: Apache-2.0
"""A certificate authority on a lab's first client: pebble, for which every name is at the VIP."""

import json
import shutil
import subprocess
from contextlib import ExitStack, contextmanager

from farmd.lab.plan import VIP


@contextmanager
def authority(lab, folder, nodes):
    """Yields its ACME directory. The nodes trust it after `update-ca-certificates`."""
    address = lab.plan.client_hosts[0].addresses[0].ip
    key, certificate, settings = folder / "key.pem", folder / "pebble.crt", folder / "pebble.json"
    make = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -addext subjectAltName=IP:{address}"
    subprocess.run([*make.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    places = {"listenAddress": f"{address}:14000", "managementListenAddress": f"{address}:15000"}
    files = {"certificate": str(certificate), "privateKey": str(key)}
    settings.write_text(json.dumps({"pebble": places | files | {"httpPort": 80, "tlsPort": 443}}))
    for node in nodes:
        shutil.copy(certificate, lab.server(node).path("/usr/local/share/ca-certificates"))
    dns = ["pebble-challtestsrv", f"-defaultIPv4={VIP}", "-defaultIPv6=", "-dns01=127.0.0.1:8053"]
    dns += ["-management=127.0.0.1:8055", "-http01=", "-https01=", "-tlsalpn01="]
    pebble = ["env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", "PEBBLE_AUTHZREUSE=0", "pebble"]
    pebble += ["-config", str(settings), "-dnsserver", "127.0.0.1:8053"]
    with ExitStack() as stack:
        for name, argv in (("dns", dns), ("pebble", pebble)):
            log = stack.enter_context((folder / f"{name}.log").open("w"))
            process = stack.enter_context(subprocess.Popen(lab.command("client1", argv), stdout=log, stderr=log))
            stack.callback(process.kill)
        yield f"https://{address}:14000/dir"
