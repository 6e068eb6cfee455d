# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.mirrord.witness` is an alias of `python -m farmd.registers.server --alone`."""

import sys

from farmd.registers.server import main

if __name__ == "__main__":
    sys.argv.append("--alone")
    main()
