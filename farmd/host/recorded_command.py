# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.host.recorded_command SCRIPT STATUS`: runs a script unattended, and writes its exit status.

It becomes a shell, because the script may replace Python and farmd.
"""

import os
import sys

_UNATTENDED = {"DEBIAN_FRONTEND": "noninteractive", "DPKG_FORCE": "security-mac,downgrade,confold"}
"""dpkg keeps an edited file instead of asking. The variable replaces its defaults, so the first two repeat them."""

if __name__ == "__main__":
    os.chdir("/")
    os.umask(0o022)
    environment = {**_UNATTENDED, "HOME": os.path.expanduser("~"), **os.environ}
    os.execve("/bin/sh", ["sh", "-c", '/bin/sh "$0" </dev/null; echo $? >"$1"', *sys.argv[1:]], environment)
