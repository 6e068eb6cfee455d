# SPDX-License-Identifier: Apache-2.0
"""Visitors of a website in a lab, from all addresses of its first client, and what each of them got."""

import http.client
import itertools
import threading
import time
from dataclasses import dataclass

from farmd.lab.farm import Farm
from farmd.lab.netns import in_namespace

_PATIENCE_S = 10
_PAUSE_S = 0.03

AS_INSTALLED = """
rm /etc/nginx/conf.d/farm.conf /var/www/stream.txt
ln -s ../sites-available/default /etc/nginx/sites-enabled/
echo 'add_header Node $hostname;' >/etc/nginx/conf.d/node.conf
systemctl restart nginx
"""
"""Gives a lab's server Debian's own site, with a header that names the server."""


@dataclass(frozen=True)
class Visit:
    began_s: float
    node: str = ""
    page: str = ""
    error: str = ""


class Visitors:
    """They come one after the other, each with a new connection, until the block ends."""

    def __init__(self, lab, address):
        client = lab.plan.client_hosts[0]
        self._farm = Farm(lab)
        self._address = str(address)
        self._sources = [str(one.ip) for one in client.addresses if one.version == 4]
        self._visits = []
        self._closing = threading.Event()
        self._thread = threading.Thread(target=in_namespace, args=(client.namespace, self._come))

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._closing.set()
        self._thread.join()

    def next_round(self):
        """Return one visit from each address, all begun after this call."""
        first = len(self._visits) + 1
        end = first + len(self._sources)
        self._farm.wait("every visitor has come", lambda: len(self._visits) >= end, seconds=120)
        return self._visits[first:end]

    def pages(self):
        """Return what visitors read now."""
        return {visit.error or visit.page for visit in self.next_round()}

    def wait_served_by(self, nodes):
        """Wait until all visitors are served, and by exactly these nodes."""
        self._farm.wait(
            f"{nodes} serve all visitors", lambda: {one.node for one in self.next_round()} == set(nodes), seconds=120
        )

    def take(self):
        """Return the visits since the last call, and forget them."""
        self.next_round()
        taken = self._visits[:]
        del self._visits[: len(taken)]
        return taken

    def take_failed(self):
        """As `take`, but return only the visits that got no page."""
        return [visit for visit in self.take() if visit.error]

    def _come(self):
        for source in itertools.cycle(self._sources):
            if self._closing.wait(_PAUSE_S):
                return
            self._visits.append(self._visit(source))

    def _visit(self, source):
        began_s = time.monotonic()
        connection = http.client.HTTPConnection(self._address, timeout=_PATIENCE_S, source_address=(source, 0))
        try:
            connection.request("GET", "/")
            answer = connection.getresponse()
            page = answer.read().decode().strip()
        except (OSError, http.client.HTTPException) as error:
            return Visit(began_s, error=repr(error))
        finally:
            connection.close()
        if answer.status != 200:
            return Visit(began_s, error=f"status {answer.status}")
        return Visit(began_s, answer.headers["Node"], page)
