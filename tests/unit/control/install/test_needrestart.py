# SPDX-License-Identifier: Apache-2.0
"""Which of farmd's units needrestart may restart. Perl reads the file, as it does for needrestart."""

import subprocess
from pathlib import Path

from farmd.control import install

FOLDER = Path(install.__file__).parent
TRANSIENT = ("farm-operation", "farm-patch-job", "farm-upgrade")
RESTARTED = """
our %nrconf;
do(shift) // die $@;
for my $unit (@ARGV) { print "$unit\\n" unless grep { $unit =~ /$_/ } keys %{$nrconf{override_rc}} }
"""


def test_only_the_units_that_clients_and_operations_do_not_need_are_restarted():
    units = [file.name.replace("@", "@shop") for file in (FOLDER / "units").glob("*.service")]
    units += [f"{name}.service" for name in (*TRANSIENT, "farm-proxy@web", "nginx")]
    restarted = subprocess.check_output(["perl", "-e", RESTARTED, FOLDER / "conf/needrestart.conf", *units], text=True)
    names = {unit.removesuffix(".service") for unit in restarted.split()}
    assert names == {"farmd", "farm-checks", "farm-drain", "farm-sync", "farm-web", "nginx"}
