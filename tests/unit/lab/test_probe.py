# SPDX-License-Identifier: Apache-2.0
"""When a node stopped answering, by what the wire shows."""

from types import SimpleNamespace

from farmd.lab.observer import Asked
from farmd.lab.plan import LabPlan
from farmd.lab.probe import flows_of, last_answer_ms

MS = 1_000_000


def test_a_repeated_syn_ack_is_no_late_answer_but_a_late_first_one_is():
    plan = LabPlan()
    mac = plan.host("node1").links[0].mac
    first, second, *_ = flows_of(plan, 2)
    asked = [Asked(first, 346 * MS, [(347 * MS, mac), (1347 * MS, mac)])]
    observer = SimpleNamespace(plan=plan, asked=lambda _: asked)
    assert last_answer_ms(observer, "node1", 0) == 347

    asked.append(Asked(second, 400 * MS, [(1400 * MS, mac)]))
    assert last_answer_ms(observer, "node1", 0) == 1400
