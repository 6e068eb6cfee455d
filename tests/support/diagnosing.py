# SPDX-License-Identifier: Apache-2.0
"""Diagnoses a staged cluster, as each of its nodes would."""

from farmd.diagnosis import diagnose, nodes_to_ask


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
