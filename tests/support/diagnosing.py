# SPDX-License-Identifier: Apache-2.0
"""Diagnoses a staged cluster as each of its nodes would, and reads recorded faults."""

import json
import lzma
from functools import cache
from pathlib import Path

from farmd.model.cluster.asking import nodes_to_ask
from farmd.status.diagnosis import diagnose


def judge(cluster):
    """The diagnosis, and the states of the services that are not simply served."""
    said = cluster.said
    first, *others = (diagnose(own, {node: said[node] for node in nodes_to_ask(own)}) for own in said.values())
    assert all(other == first for other in others)
    return first, {service.name: service.state for service in first.services if service.state != "served"}


def causes(cluster):
    return [(cause.impact, cause.code, *cause.nodes) for cause in judge(cluster)[0].causes]


def report(cluster, node, *findings):
    cluster.said[node]["problems"] += [finding.as_problem() for finding in findings]


def recorded(fault):
    """One node's status and those of the others, from a lab with real programs. They have no key `subject`."""
    return json.loads(_recordings())[fault]


@cache
def _recordings():
    return lzma.decompress(Path(__file__).with_name("faults.json.xz").read_bytes())
