# SPDX-License-Identifier: Apache-2.0
"""Finds a proxy's certificates, has HAProxy check its files, and puts them in place. All of it blocks."""

from __future__ import annotations

import hashlib
import os
import re
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from farmd.base import programs
from farmd.base.errors import reason
from farmd.base.findings.catalogue.proxy import HAPROXY_MISSING, HAPROXY_REJECTS, PROXY_LACKS_CERTIFICATE
from farmd.base.privacy import private
from farmd.config.module.sharing import CERTBOT_CHALLENGES, CERTBOT_FOLDER
from farmd.config.module.values import CertificateSource
from farmd.host import systemd
from farmd.modules.proxy import holds, template
from farmd.modules.proxy.certificates import (
    ProxyCertificate,
    covered_hosts,
    read_certificate,
    served_certificates,
    with_name_filters,
)
from farmd.modules.proxy.own_certificates import read_own_certificates
from farmd.modules.proxy.template import (
    BLOCKED,
    CERTIFICATE_LIST,
    CHALLENGES,
    CONFIG_FILE,
    FIRST_CHOICES,
    HOLD_SCRIPT,
    HOLDS,
    HOSTS,
    LISTED,
    NO_RETRY_LIST,
    PASSING,
    SECURE_HOSTS,
    ProxySite,
    Routings,
)

HAPROXY = "/usr/sbin/haproxy"
_CHECK_S = 60.0
_TOKEN = re.compile(r"[\w.-]{1,200}", re.ASCII)
_ALERT = re.compile(r"^\[ALERT\] +\(\d+\) : (?:config : )?(.*(?:\n +.*)*)", re.MULTILINE)
_PLACE = re.compile(r"(?:parsing )?\[[^\]]*:(\d+)\] ?: ")


@dataclass(frozen=True, slots=True)
class ProxyFiles:
    """What a proxy needs from this node's disk."""

    links: Mapping[str, Path]
    """Its certificates and keys, by their names in its folder."""
    digest: str
    """A digest of everything that takes a reload to change."""
    challenges: Mapping[str, str]
    """The answers to certbot's open challenges, by token."""
    secure_hosts: frozenset[str] = frozenset()
    """The sites' host names that are redirected to HTTPS."""
    name_filters: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """By the name of a certificate in `links`, the host names for which it is served, unless those are all it has."""
    held: frozenset[str] = frozenset()
    """The backends of the sites that have a hold file."""

    @property
    def maps(self) -> dict[str, Mapping[str, str]]:
        """The entries of HAProxy's maps that follow from these files and change without a reload, by map."""
        listed = {SECURE_HOSTS: self.secure_hosts, HOLDS: self.held}
        return {CHALLENGES: self.challenges} | {
            name: dict.fromkeys(sorted(keys), LISTED) for name, keys in listed.items()
        }


def certbot_certificates() -> list[Path]:
    """Return the folder of each certificate that certbot has."""
    return sorted(chain.parent for chain in Path(CERTBOT_FOLDER, "live").glob("*/fullchain.pem"))


def find_certificates(site: ProxySite) -> list[ProxyCertificate]:
    """Return the module's certificates, and then those that were given to host names. None are needed without HTTPS."""
    return _module_certificates(site) + read_own_certificates(site.own_certificates) if site.has_tls else []


def _module_certificates(site: ProxySite) -> list[ProxyCertificate]:
    """Return the certificates that the module names, or else all of certbot.

    The named ones are followed by those of certbot that have a site's host name which they lack.
    """
    named = [read_certificate(source) for source in site.settings.certificates]
    lacking = site.hosts.keys() - covered_hosts(site.hosts, named)
    if named and not lacking:
        return named
    of_certbot = [read_certificate(CertificateSource(str(folder))) for folder in certbot_certificates()]
    return named + [certificate for certificate in of_certbot if not named or covered_hosts(lacking, [certificate])]


def settings_digest(site: ProxySite) -> bytes:
    """Return a digest of the settings of the proxy `site` that take a reload to change."""
    settings = (template.render(site, {}, ""), site.settings.no_retry, site.hosts)
    return hashlib.sha256((repr(settings) + (holds.SCRIPT if site.hosts else "")).encode()).digest()


def find(site: ProxySite, certificates: Sequence[ProxyCertificate] | None = None, settings: bytes = b"") -> ProxyFiles:
    """Return the files that the proxy `site` needs now: certificates, open ACME challenges, and their digest.

    Without `certificates`, they are looked up on disk. `settings` is the site's `settings_digest`, if that is known.
    """
    if certificates is None:
        certificates = find_certificates(site)
    links = {}
    name_filters = {}
    digest = hashlib.sha256(settings or settings_digest(site))
    for number, (certificate, filters) in enumerate(with_name_filters(served_certificates(certificates, time.time()))):
        links[f"certificate{number}.pem"] = certificate.chain
        if certificate.key:
            links[f"certificate{number}.pem.key"] = certificate.key
        name_filters[f"certificate{number}.pem"] = filters
        digest.update(certificate.digest + " ".join(filters).encode())
    secure_hosts = covered_hosts(site.hosts.keys() - site.plain_hosts, certificates)
    return ProxyFiles(links, digest.hexdigest()[:16], dict(_challenges()), secure_hosts, name_filters)


def _challenges() -> Iterator[tuple[str, str]]:
    for file in Path(CERTBOT_FOLDER, CERTBOT_CHALLENGES).glob("*"):
        with suppress(OSError, ValueError):
            if _TOKEN.fullmatch(file.name) and _TOKEN.fullmatch(proof := file.read_text().strip()):
                yield file.name, proof


def check(site: ProxySite, files: ProxyFiles, routings: Routings, me: str) -> None:
    """Raise a FarmError unless HAProxy accepts the configuration for `site`, written to a temporary folder.

    Also raises if HAProxy is not installed, or HTTPS lacks a certificate. `me` is this node's name, for the error.
    """
    if not os.access(HAPROXY, os.X_OK):
        raise HAPROXY_MISSING.error(me=me)
    if site.needs_certificate and not files.links:
        raise PROXY_LACKS_CERTIFICATE.error(module=site.module, me=me)
    try:
        # In farmd's own sandbox HAProxy cannot compile a regular expression, and outside it /tmp is another one.
        parent = site.folder.parent if systemd.present() else None
        if parent:
            parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".farmd-proxy-", dir=parent) as folder:
            text = _write_all(Path(folder), site, files, routings)
            argv = [HAPROXY, "-c", "-f", f"{folder}/{CONFIG_FILE}"]
            about = "farmd checks a proxy's settings"
            end = programs.run(systemd.unconfined(argv, about, Path(folder), (), _CHECK_S), _CHECK_S)
    except OSError as error:
        raise HAPROXY_REJECTS.error(module=site.module, me=me, cause=reason(error)) from error
    if end.status:
        raise HAPROXY_REJECTS.error(module=site.module, me=me, cause=_first_alert(end, text, files))


def install(site: ProxySite, files: ProxyFiles, routings: Routings, me: str) -> None:
    """Have HAProxy check the files of the proxy `site`, then write them for its next start or reload.

    `me` is this node's name, for errors. Raises FarmError if the check fails, and OSError if writing does.
    """
    check(site, files, routings, me)
    site.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    _write_all(site.folder, site, files, routings)


def write_routing(folder: Path, site: ProxySite, files: ProxyFiles, routings: Routings) -> str:
    """Write into `folder` the proxy's files that change without a reload, and return the text of haproxy.cfg.

    They are haproxy.cfg with the servers of `routings`, the map of first choices, and `files.maps`. They need no
    check by HAProxy, which takes seconds with many certificates. Raises OSError.
    """
    text = template.render(site, routings, files.digest, has_certificates=bool(files.links))
    _replace(folder / FIRST_CHOICES, _map_text(template.first_choices(routings)))
    for name, entries in files.maps.items():
        _replace(folder / name, _map_text(entries))
    _replace(folder / CONFIG_FILE, text)
    return text


def _write_all(folder: Path, site: ProxySite, files: ProxyFiles, routings: Routings) -> str:
    new = folder / "new"
    new.unlink(missing_ok=True)
    for name, target in files.links.items():
        new.symlink_to(target)
        new.replace(folder / name)
    entries = [" ".join([name, *files.name_filters.get(name, ())]) for name in files.links if name.endswith(".pem")]
    _replace(folder / CERTIFICATE_LIST, "".join(f"{entry}\n" for entry in entries))
    _replace(folder / HOLD_SCRIPT, holds.SCRIPT)
    _replace(folder / HOSTS, _map_text(site.hosts))
    _replace(folder / NO_RETRY_LIST, "".join(f"{prefix}\n" for prefix in site.settings.no_retry))
    for link in folder.glob("certificate*"):
        if link.name not in files.links:
            link.unlink()
    for name in (BLOCKED, PASSING):
        (folder / name).touch()  # `NetworkMap` fills them.
    return write_routing(folder, site, files, routings)


def _replace(file: Path, text: str) -> None:
    """Replace `file` atomically with `text`, because anybody may reload HAProxy at any moment."""
    new = file.with_name("new")
    new.unlink(missing_ok=True)
    new.write_text(text, encoding="utf-8")
    new.replace(file)


def _map_text(entries: Mapping[str, str]) -> str:
    return "".join(f"{key} {value}\n" for key, value in entries.items())


def _first_alert(end: programs.CommandEnd, text: str, files: ProxyFiles) -> str:
    """Return the first error message of the failed HAProxy check `end`, in terms that an operator knows.

    `text` is the checked configuration: the line itself replaces its number. Each certificate's real path replaces the
    name of its link in `files`.
    """
    alert = _ALERT.search(end.errors)
    cause = " ".join(alert[1].split()) if alert else end.failure
    lines = text.splitlines()
    if (place := _PLACE.match(cause)) and 0 < int(place[1]) <= len(lines):
        cause = f"`{lines[int(place[1]) - 1].strip()}`: {cause[place.end() :]}"
    for name in sorted(files.links, key=len, reverse=True):
        cause = cause.replace(name, str(files.links[name]))
    return private(cause[:600].rstrip(". "))  # `lines` may hold a password.
