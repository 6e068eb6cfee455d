# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.daemon` is `farmd`."""

import gc

if __name__ == "__main__":
    # Each change of the configuration starts farmd again. Imports leave little garbage, so looking for it is a waste.
    gc.disable()
    from farmd.daemon.main import main

    gc.freeze()
    gc.enable()
    main()
