# SPDX-License-Identifier: Apache-2.0
"""An engine that gets no descriptors takes its node out, and back in."""

from unittest.mock import Mock

from farmd.cluster.engine.unattended import Unattended
from farmd.model.cluster.nodes import NodeId
from tests.support.run_out import no_descriptors


async def test_only_a_lasting_lack_of_descriptors_makes_the_node_unfit():
    watch = Unattended(Mock(), Mock(), NodeId(0), {}, Mock(), Mock(), Mock())
    are_unfit = []

    with no_descriptors():
        for _ in range(3):
            watch._poll_again()
            are_unfit.append(watch.is_unfit)
    watch._poll_again()

    assert (are_unfit, watch.is_unfit) == ([False, False, True], False)
