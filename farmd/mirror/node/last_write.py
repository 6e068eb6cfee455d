# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.mirror.node.last_write FOLDER` prints, in JSON, when a file of that mirror was last written.

farmd itself may not read an application's files.
"""

import json
import sys
from pathlib import Path

from farmd.base.clock import utc_of_s
from farmd.config.mirror.reader import load
from farmd.mirror.node.local.absence import last_write_s

if __name__ == "__main__":
    folder = Path(sys.argv[1])
    at_s = last_write_s(load(folder), folder)
    json.dump({"at": at_s and utc_of_s(at_s, "seconds")}, sys.stdout)
