# SPDX-License-Identifier: Apache-2.0
"""Converts the daemon's requests (drain, weight, leave and others) to and from their JSON form."""

from __future__ import annotations

from typing import Any

from farmd.base.findings.catalogue.engine import UNKNOWN_ENGINE_REQUEST
from farmd.cluster.protocol.values.requests import Depart, Drain, GiveBucket, Leave, Ready, Request, SetWeight
from farmd.model.cluster.nodes import NodeId


def request_of(arguments: dict[str, Any]) -> Request:
    """Parse the JSON `arguments` of a daemon's request, such as a drain. Raises FarmError for an unknown kind."""
    match arguments["kind"]:
        case "drain":
            return Drain(NodeId(arguments["member"]))
        case "ready":
            return Ready(NodeId(arguments["member"]))
        case "depart" | "stay" as kind:
            return Depart(NodeId(arguments["member"]), kind == "depart")
        case "weight":
            return SetWeight(NodeId(arguments["member"]), arguments["weight"], arguments["group"])
        case "bucket":
            return GiveBucket(NodeId(arguments["member"]), arguments["bucket"], arguments["group"])
        case "leave":
            return Leave()
        case kind:
            raise UNKNOWN_ENGINE_REQUEST.error(what=kind)


def arguments_of(request: Request) -> dict[str, Any]:
    """Serialize a request, such as a drain, as JSON arguments. The inverse of `request_of`."""
    match request:
        case Drain(node):
            return {"kind": "drain", "member": node}
        case Ready(node):
            return {"kind": "ready", "member": node}
        case Depart(node, is_wanted):
            return {"kind": "depart" if is_wanted else "stay", "member": node}
        case SetWeight(node, weight, group):
            return {"kind": "weight", "member": node, "weight": weight, "group": group}
        case GiveBucket(node, bucket, group):
            return {"kind": "bucket", "member": node, "bucket": bucket, "group": group}
        case Leave():
            return {"kind": "leave"}
