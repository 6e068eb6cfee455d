# SPDX-License-Identifier: Apache-2.0
"""Who asks a website for what, when, and on which connection. Pure: `crowd` and the simulator carry a plan out.

A plan is an endless series of `PlannedVisit` in the order of time, and equal seeds give equal plans. It is an open
loop: a visit begins at its time, whether or not the earlier ones were answered.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum

from farmd.lab import pool
from farmd.lab.plan import CROWD_ADDRESSES, PROXY_ADDRESSES
from farmd.model.network.rules import Address

KEEP_S = 60.0
"""How long browsers and proxies keep an idle connection. nginx would keep it for 75 s."""


class RequestKind(StrEnum):
    """What a request is for."""

    PAGE = "page"
    FORM = "form"
    """A POST, which nobody repeats."""
    ASSET = "asset"
    """The web server answers it without the application, so a fault of that does not touch it."""
    REDIRECT = "redirect"
    """Plain HTTP to port 80, on a connection of its own."""
    WEBSOCKET = "websocket"
    EVENTS = "events"


@dataclass(frozen=True, slots=True)
class SiteRequest:
    """One request. It is sent `pause_s` after the one before it in its visit has ended."""

    kind: RequestKind
    path: str
    work_s: float = 0.0
    """How long it occupies one of the application's `pool.WORKERS`."""
    pause_s: float = 0.0
    hold_s: float = 0.0
    """How long a stream is held, on a connection of its own. If it ends earlier, it is opened again."""


@dataclass(frozen=True, slots=True)
class PlannedVisit:
    """Requests that one visitor makes one after the other.

    Each takes the idle connection that `visitor` has used last, or opens one from `source` if none is idle.
    """

    at_s: float
    visitor: str
    source: Address
    requests: tuple[SiteRequest, ...]
    keep_s: float = KEEP_S
    """How long the connection may then be idle. With 0 the last request asks the server to close it."""
    repeats: bool = True
    """Whether a GET is sent again if a reused connection ends before any answer, as browsers and proxies do."""


def page(work_s: float = pool.WORK_S) -> SiteRequest:
    """Return the request for a page without assets, which occupies a worker of the application for `work_s`."""
    return SiteRequest(RequestKind.PAGE, f"{pool.PAGE}?work_s={work_s}", work_s)


_ARTICLE = SiteRequest(RequestKind.PAGE, pool.ARTICLE, pool.WORK_S)
_ORDER = SiteRequest(RequestKind.FORM, pool.FORM, pool.WORK_S)
_ASSETS = tuple(SiteRequest(RequestKind.ASSET, path) for path in pool.ASSETS)
_FAVICON = SiteRequest(RequestKind.ASSET, pool.FAVICON)
_REDIRECT = SiteRequest(RequestKind.REDIRECT, pool.ARTICLE)
_ORDINARY_STAY_S = 30.0
_REDIRECTED_SHARE = 0.2


def browsers(
    rate: float,
    requests: Sequence[SiteRequest],
    *,
    present: int,
    stay_s: float,
    sources: Sequence[Address] = CROWD_ADDRESSES,
    seed: int = 1,
) -> Iterator[PlannedVisit]:
    """Yield, without end, `rate` visits a second by a population of `present` browsers. Each visit makes `requests`.

    A browser stays for `stay_s`, and is then replaced by a new one with the next address of `sources`. `seed` fixes the
    random times.
    """
    draw = random.Random(seed)
    next_sources = itertools.cycle(sources)
    seated: dict[int, tuple[str, Address]] = {}
    for at_s in _arrivals(rate, draw):
        seat = draw.randrange(present)
        visitor = f"browser {seat}.{int(at_s / stay_s + seat / present)}"
        if seat not in seated or seated[seat][0] != visitor:
            seated[seat] = (visitor, next(next_sources))
        yield PlannedVisit(at_s, *seated[seat], tuple(requests))


def proxy(
    rate: float, requests: Sequence[SiteRequest], *, sources: Sequence[Address] = PROXY_ADDRESSES, seed: int = 1
) -> Iterator[PlannedVisit]:
    """Yield `rate` visits a second through a CDN, which has few addresses and reuses its connections for ever."""
    draw = random.Random(seed)
    for at_s in _arrivals(rate, draw):
        source = draw.choice(sources)
        yield PlannedVisit(at_s, f"proxy {source}", source, tuple(requests))


def passers_by(
    rate: float,
    requests: Sequence[SiteRequest],
    *,
    keep_s: float,
    sources: Sequence[Address] = CROWD_ADDRESSES,
    seed: int = 1,
) -> Iterator[PlannedVisit]:
    """Yield, without end, `rate` visits a second, each by a new visitor that makes `requests` and retries none.

    The visitors come from `sources` in turn, and keep their idle connection for `keep_s`. `seed` fixes the random
    times.
    """
    arrivals = _arrivals(rate, random.Random(seed))
    for number, (at_s, source) in enumerate(zip(arrivals, itertools.cycle(sources))):
        yield PlannedVisit(at_s, f"passer-by {number}", source, tuple(requests), keep_s, repeats=False)


def tabs(
    kind: RequestKind,
    count: int,
    *,
    stay_s: float,
    opening_s: float = 5.0,
    sources: Sequence[Address] = CROWD_ADDRESSES,
) -> Iterator[PlannedVisit]:
    """Yield endless visits that keep `count` browser tabs open, each with a WebSocket or event stream of `kind`.

    The first tabs open within `opening_s`. Each stays for `stay_s`, and is then replaced by a new one from the next
    address of `sources`.
    """
    stream = SiteRequest(kind, pool.WEBSOCKET if kind is RequestKind.WEBSOCKET else pool.EVENTS, hold_s=stay_s)
    for number, source in enumerate(itertools.cycle(sources) if count else ()):
        turn, seat = divmod(number, count)
        at_s = turn * stay_s + seat / count * min(opening_s, stay_s)
        yield PlannedVisit(at_s, f"{kind} {number}", source, (stream,))


def ordinary(rate: float = 30.0, *, form_share: float = 0.05, seed: int = 1) -> Iterator[PlannedVisit]:
    """Yield all visitors of the reference site: browsers that load `rate` pages a second, a CDN, and open tabs.

    `form_share` is the fraction of returning browsers' visits that post the form. `seed` fixes the random choices.
    """
    return together(
        _with_assets(rate, form_share, seed),
        proxy(rate / 3, [_ARTICLE], seed=seed + 1),
        tabs(RequestKind.WEBSOCKET, 30, stay_s=300),
        tabs(RequestKind.EVENTS, 10, stay_s=200, sources=CROWD_ADDRESSES[::-1]),
    )


def together(*plans: Iterable[PlannedVisit]) -> Iterator[PlannedVisit]:
    """Merge `plans` into one series of visits in the order of time. Their visitors must have different names."""
    return heapq.merge(*plans, key=lambda visit: visit.at_s)


def until(end_s: float, plan: Iterable[PlannedVisit]) -> Iterator[PlannedVisit]:
    """Return the visits that begin before `end_s`."""
    return itertools.takewhile(lambda visit: visit.at_s < end_s, plan)


def _with_assets(rate: float, form_share: float, seed: int) -> Iterator[PlannedVisit]:
    """Yield the visits of browsers that load `rate` pages a second, of which `form_share` of the later ones post the
    form.

    A browser's first page needs all assets. Later ones find them in its cache, but ask for the favicon again.
    """
    draw = random.Random(f"assets {seed}")
    returning: set[str] = set()
    for visit in browsers(rate, (), present=len(CROWD_ADDRESSES), stay_s=_ORDINARY_STAY_S, seed=seed):
        requests: tuple[SiteRequest, ...]
        if visit.visitor in returning:
            requests = (_ORDER if draw.random() < form_share else _ARTICLE, _FAVICON)
        else:
            returning.add(visit.visitor)
            requests = (_ARTICLE, *_ASSETS, _FAVICON)
            if draw.random() < _REDIRECTED_SHARE:
                requests = (_REDIRECT, *requests)
        yield PlannedVisit(visit.at_s, visit.visitor, visit.source, requests)


def _arrivals(rate: float, draw: random.Random) -> Iterator[float]:
    """Yield endless arrival times in seconds from 0, as a Poisson process of `rate` a second."""
    at_s = 0.0
    while True:
        yield at_s
        at_s += draw.expovariate(rate)
