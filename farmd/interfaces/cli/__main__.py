# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.interfaces.cli` is `farmctl`."""

import sys

if __name__ == "__main__":
    try:
        from farmd.interfaces.cli.main import main

        main()
    except KeyboardInterrupt:  # Ctrl-C during the imports.
        sys.exit(130)
