# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.cli` is `farmctl`."""

import sys

if __name__ == "__main__":
    try:
        from farmd.cli.main import main

        main()
    except KeyboardInterrupt:  # Ctrl-C during the imports.
        sys.exit(130)
