# SPDX-License-Identifier: Apache-2.0
"""Which units a drill does not start, by what `systemctl show` prints for their ExecStart."""

import pytest

from farmd.daemon.modules.standby_readiness.trial_job import _RUNS_GUESTS


@pytest.mark.parametrize(
    ("program", "is_guest"),
    [("podman", True), ("podman-compose", True), ("/usr/bin/docker", True), ("/usr/bin/docker-registry", False)],
)
def test_a_container_is_known_with_or_without_the_path_of_its_program(program, is_guest):
    assert bool(_RUNS_GUESTS.search(f"{{ path={program} ; argv[]={program} run shop ; ignore_errors=no }}")) == is_guest
