# SPDX-License-Identifier: Apache-2.0
"""The cluster's certificates, as other programs and the first release read them."""

import re
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from farmd.base.net import tls
from farmd.base.net.certificates import certificate
from farmd.control.joining.certificates import is_good, make_authority, make_server

ADDRESS = "127.0.0.1"


def test_go_can_parse_a_successor_and_the_first_release_finds_its_succession() -> None:
    successor, _ = make_authority("web", make_authority("web"))

    (for_go,) = re.findall("-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", successor, re.DOTALL)
    plain, first = (x509.load_pem_x509_certificate(text.encode()) for text in (for_go, successor))
    assert all(int(arc) < 2**31 for one in plain.extensions for arc in one.oid.dotted_string.split("."))
    assert first.extensions.get_extension_for_oid(x509.ObjectIdentifier("2.25.307651683293850469860094408668663377970"))
    assert (plain.subject, plain.public_key()) == (first.subject, first.public_key())


def test_openssl_accepts_a_server_of_a_successor_with_the_longest_name(tmp_path) -> None:
    authority = make_authority("w" * 63, make_authority("w" * 63))
    for name, text in zip(("pem", "key"), make_server(*authority, "node1", ADDRESS), strict=True):
        (tmp_path / name).write_text(text)
    (tmp_path / "ca.pem").write_text(authority[0])
    server = tls.for_browsers(tmp_path / "pem", tmp_path / "key")

    for client in (tls.signed_by(authority[0]), ssl.create_default_context(cafile=tmp_path / "ca.pem")):
        client.verify_flags |= ssl.VERIFY_X509_STRICT
        near, far = socket.socketpair()
        with near, far, ThreadPoolExecutor() as pool:
            served = pool.submit(server.wrap_socket, far, server_side=True)
            with client.wrap_socket(near, server_hostname=ADDRESS) as secured, served.result():
                assert secured.getpeercert()


def test_a_servers_certificate_meets_apples_rules_and_an_older_one_is_renewed() -> None:
    authority, key = make_authority("web")
    made = x509.load_pem_x509_certificate(make_server(authority, key, "node1", ADDRESS)[0].encode())
    known_as = x509.SubjectAlternativeName([x509.IPAddress(ip_address(ADDRESS))])
    signer = load_pem_private_key(key.encode(), None)
    older = certificate("node1", made.issuer, ec.generate_private_key(ec.SECP256R1()), signer, known_as)

    assert (made.not_valid_after_utc - made.not_valid_before_utc).days < 825
    assert x509.OID_SERVER_AUTH in made.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert not is_good(older.public_bytes(Encoding.PEM).decode(), authority, ADDRESS)
