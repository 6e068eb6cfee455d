# SPDX-License-Identifier: Apache-2.0
"""The clients of the shop. They note each attempt, and never ask farmd."""

import contextlib
import http.client
import itertools
import threading
import time
from dataclasses import dataclass
from functools import partial

from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from tests.servers import committing, database

_PATIENCE_S = 5
_JOB_PATIENCE_S = 8
_BODY = b"an order " * 2200


@dataclass(frozen=True, slots=True)
class Attempt:
    client: str
    """`web-N` uploads an order, `sql` inserts one, and `mail` and `thumbs` wait for that worker to do a job."""
    began_s: float
    ended_s: float
    error: str


class Customers:
    """Clients that work while the block runs. At its end, all that was acknowledged must be in the database."""

    def __init__(self, lab):
        self.attempts = []
        self.acknowledged = []
        self._lab = lab
        self._stop = threading.Event()
        self._numbers = itertools.count(time.time_ns())
        host = lab.plan.host("client1")
        sources = [str(address.ip) for address in host.addresses if address.version == 4]
        self._source = sources[0]
        clients = {f"web-{number}": (partial(self._upload, source), 3) for number, source in enumerate(sources)}
        clients |= {"sql": (self._insert, 0.5)}
        clients |= {queue: (partial(self._have_done, queue), 2) for queue in ("mail", "thumbs")}
        self.clients = set(clients)
        self._threads = [
            threading.Thread(
                target=netns.in_namespace, args=(host.namespace, partial(self._repeat, client, *how)), daemon=True
            )
            for client, how in clients.items()
        ]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        try:
            self.wait_served()
        except BaseException:
            self._stop.set()
            raise
        return self

    def __exit__(self, kind, *_):
        self._stop.set()
        for thread in self._threads:
            thread.join()
        if kind is None:
            assert self.lost() == []

    def lost(self):
        """Return the acknowledged writes that the database lacks."""
        acknowledged = list(self.acknowledged)
        there = set(database.sql(self._lab, "SELECT id FROM orders UNION SELECT id FROM jobs").split())
        return [write for write in acknowledged if write not in there]

    def failures(self, since_s):
        """Return the attempts that have failed since that time of `time.monotonic`."""
        return [attempt for attempt in self.attempts if attempt.error and attempt.ended_s >= since_s]

    def are_served(self, since_s):
        """Return whether each client's last attempt began after `since_s`, and was served."""
        last = {attempt.client: attempt for attempt in self.attempts[-500:] if attempt.began_s >= since_s}
        return last.keys() == self.clients and not any(attempt.error for attempt in last.values())

    def wait_served(self, seconds=60):
        """Until each client has been served anew. Return the seconds that it took."""
        began_s = time.monotonic()
        try:
            return Farm(self._lab).wait("all clients are served", partial(self.are_served, began_s), seconds=seconds)
        except Exception as error:
            error.add_note(str({attempt.client: attempt.error for attempt in self.failures(time.monotonic() - 15)}))
            raise

    def _repeat(self, client, attempt, pause_s):
        while not self._stop.is_set():
            began_s, error = time.monotonic(), ""
            try:
                attempt(f"{client}-{next(self._numbers)}")
            except (OSError, http.client.HTTPException) as failure:
                error = repr(failure)[:120]
            self.attempts.append(Attempt(client, began_s, time.monotonic(), error))
            self._stop.wait(pause_s)

    def _upload(self, source, write):
        with contextlib.closing(http.client.HTTPConnection(str(VIP), 80, _PATIENCE_S, (source, 0))) as site:
            site.request("PUT", f"/orders/{write}", _BODY, {"Host": "shop.test"})
            answer = site.getresponse()
            if answer.status == 200:
                self.acknowledged.append(write)
            if answer.read() != _BODY:
                raise OSError(f"status {answer.status}")

    def _insert(self, write):
        self._ask(f"INSERT INTO orders VALUES ('{write}', '')")
        self.acknowledged.append(write)

    def _have_done(self, queue, write):
        with self._connection() as ask:
            ask(f"INSERT INTO jobs VALUES ('{write}', '{queue}')")
            self.acknowledged.append(write)
            deadline_s = time.monotonic() + _JOB_PATIENCE_S
            while ask(f"SELECT done FROM jobs WHERE id = '{write}'") != "t":
                if time.monotonic() > deadline_s:
                    raise OSError("the job is not done")
                time.sleep(0.5)

    def _ask(self, text):
        with self._connection() as ask:
            return ask(text)

    @contextlib.contextmanager
    def _connection(self):
        sock, stream = committing.connect(str(VIP), self._source, _PATIENCE_S)
        with sock, stream:
            yield partial(committing.ask, sock, stream)
