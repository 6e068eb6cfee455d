# SPDX-License-Identifier: Apache-2.0
"""Finds a proxy's certificates, has HAProxy check its files, and puts them in place. All of it blocks."""

from __future__ import annotations

import hashlib
import os
import re
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from farmd.base import programs
from farmd.base.errors import reason
from farmd.base.terminal import printable
from farmd.config.module.sharing import CERTBOT_CHALLENGES, CERTBOT_FOLDER
from farmd.config.module.values import CertificateSource
from farmd.findings.catalogue.proxy import HAPROXY_MISSING, HAPROXY_REJECTS, PROXY_LACKS_CERTIFICATE
from farmd.proxy import template
from farmd.proxy.routing import ProxyRouting
from farmd.proxy.template import BLOCKS, CHALLENGES, CONFIG_FILE, FIRST_CHOICES, ProxySite

HAPROXY = "/usr/sbin/haproxy"
_CHECK_S = 20.0
_TOKEN = re.compile(r"[\w.-]{1,200}", re.ASCII)
_ALERT = re.compile(r"^\[ALERT\] +\(\d+\) : (?:config : )?(.*)", re.MULTILINE)
_PLACE = re.compile(r"(?:parsing )?\[[^\]]*:(\d+)\] ?: ")


@dataclass(frozen=True, slots=True)
class ProxyFiles:
    """What a proxy needs from this node's disk."""

    links: Mapping[str, Path]
    """Its certificates and keys, by their names in its folder."""
    digest: str
    """Of all that takes a reload to change."""
    challenges: Mapping[str, str]
    """The answers to certbot's open challenges, by token."""


def certbot_certificates() -> list[Path]:
    """Return the folder of each certificate that certbot has."""
    return sorted(chain.parent for chain in Path(CERTBOT_FOLDER, "live").glob("*/fullchain.pem"))


def find(site: ProxySite) -> ProxyFiles:
    """Look at the certificates and the challenges."""
    links = {}
    sources = site.settings.certificates or [CertificateSource(str(folder)) for folder in certbot_certificates()]
    for number, source in enumerate(sources if site.has_tls else ()):
        place = Path(source.path)
        name = f"certificate{number}.pem"
        links[name] = place / "fullchain.pem" if os.path.isdir(place) else place
        keys = (place / "privkey.pem", Path(f"{place}.key"), place.with_suffix(".key"))
        if key := Path(source.key_path) if source.key_path else next(filter(os.path.isfile, keys), None):
            links[f"{name}.key"] = key
    digest = hashlib.sha256(template.render(site, None, list(links), "").encode())
    for target in links.values():
        with suppress(OSError):  # HAProxy will say what is wrong with it.
            digest.update(target.read_bytes())
    return ProxyFiles(links, digest.hexdigest()[:16], dict(_challenges()))


def _challenges() -> Iterator[tuple[str, str]]:
    for file in Path(CERTBOT_FOLDER, CERTBOT_CHALLENGES).glob("*"):
        with suppress(OSError, ValueError):
            if _TOKEN.fullmatch(file.name) and _TOKEN.fullmatch(proof := file.read_text().strip()):
                yield file.name, proof


def check(site: ProxySite, files: ProxyFiles, routing: ProxyRouting, me: str) -> None:
    """Raise a FarmError unless HAProxy accepts the files."""
    if not os.access(HAPROXY, os.X_OK):
        raise HAPROXY_MISSING.error(me=me)
    if site.has_tls and not files.links:
        raise PROXY_LACKS_CERTIFICATE.error(module=site.module, me=me)
    try:
        with tempfile.TemporaryDirectory(prefix="farmd-proxy-") as folder:
            text = _write(Path(folder), site, files, routing)
            end = programs.run([HAPROXY, "-c", "-f", Path(folder, CONFIG_FILE)], _CHECK_S)
    except OSError as error:
        raise HAPROXY_REJECTS.error(module=site.module, me=me, cause=reason(error)) from error
    if end.status:
        raise HAPROXY_REJECTS.error(module=site.module, me=me, cause=_cause(end, text, files))


def install(site: ProxySite, files: ProxyFiles, routing: ProxyRouting, me: str) -> None:
    """Write the files for HAProxy's next start or reload, if it accepts them. Raises FarmError and OSError."""
    check(site, files, routing, me)
    site.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    _write(site.folder, site, files, routing)


def _write(folder: Path, site: ProxySite, files: ProxyFiles, routing: ProxyRouting) -> str:
    """Return the text of `CONFIG_FILE`. Each file is whole at any moment, because anybody may reload HAProxy."""
    new = folder / "new"
    new.unlink(missing_ok=True)
    for name, target in files.links.items():
        new.symlink_to(target)
        new.replace(folder / name)
    for link in folder.glob("certificate*"):
        if link.name not in files.links:
            link.unlink()
    text = template.render(site, routing, [name for name in files.links if name.endswith(".pem")], files.digest)
    (folder / BLOCKS).touch()  # `BlockMap` fills it.
    texts = {
        FIRST_CHOICES: _map_text(template.first_choices(routing)),
        CHALLENGES: _map_text(files.challenges),
        CONFIG_FILE: text,
    }
    for name, content in texts.items():
        new.write_text(content)
        new.replace(folder / name)
    return text


def _map_text(entries: Mapping[str, str]) -> str:
    return "".join(f"{key} {value}\n" for key, value in entries.items())


def _cause(end: programs.CommandEnd, text: str, files: ProxyFiles) -> str:
    """Return HAProxy's first complaint, with the line and the files that a person knows in place of farmd's own."""
    alert = _ALERT.search(end.errors)
    cause = alert[1] if alert else end.failure
    lines = text.splitlines()
    if (place := _PLACE.match(cause)) and 0 < int(place[1]) <= len(lines):
        cause = f"`{lines[int(place[1]) - 1].strip()}`: {cause[place.end() :]}"
    for name in sorted(files.links, key=len, reverse=True):
        cause = cause.replace(name, str(files.links[name]))
    return printable(cause[:600]).rstrip(". ")
