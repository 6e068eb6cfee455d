# SPDX-License-Identifier: Apache-2.0
"""Prints the [[member]] tables of this server's farm.toml, as `farmctl init` and `join` have made them."""

import json
import sys
import tomllib
from pathlib import Path

for member in tomllib.loads(Path("/etc/farmd/farm.toml").read_text("utf-8-sig"))["member"]:
    lines = [f"{key} = {json.dumps(value)}" for key, value in member.items()]
    sys.stdout.write("\n".join(["[[member]]", *lines, "\n"]))
