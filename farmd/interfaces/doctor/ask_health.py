# SPDX-License-Identifier: Apache-2.0
"""Asks this node's health URL as a load balancer would."""

from __future__ import annotations

import errno
from ipaddress import ip_address

from farmd.base.net.blocking_http import HttpEndpoint
from farmd.config.farm.values import Listen
from farmd.interfaces.doctor.facts import HealthFacts
from farmd.model.network.rules import at_port

_TIMEOUT_S = 4.0
_LONGEST = 200


def ask(place: Listen) -> HealthFacts:
    """Request this node's health URL at `place`, and return the status and text, or the errno of the failure."""
    loopback = ip_address("127.0.0.1" if place.address.version == 4 else "::1")
    address = loopback if place.address.is_unspecified else place.address
    url = f"http://{at_port(address, place.port)}/health"
    try:
        answer, body = HttpEndpoint(str(address), place.port, _TIMEOUT_S).request("GET", "/health", {}, b"", _LONGEST)
    except TimeoutError:
        return HealthFacts(url, None, "", errno.ETIMEDOUT)
    except OSError as error:
        return HealthFacts(url, None, "", error.errno or errno.EPROTO)
    return HealthFacts(url, answer.status, body.decode(errors="replace").strip(), 0)
