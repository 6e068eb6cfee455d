# SPDX-License-Identifier: Apache-2.0
"""Hatchling's hook: a wheel or an editable install compiles the filter and the binding first."""

from __future__ import annotations

import importlib.util
import platform
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class FarmBuildHook(BuildHookInterface):  # type: ignore[type-arg]
    """Runs `cext/build.py` and marks the wheel as one for this machine, and for any Python from 3.11."""

    PLUGIN_NAME = "farmd"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile the C code, add the manual to a wheel, and set its tag, before hatchling collects files."""
        path = Path(self.root) / "cext" / "build.py"
        spec = importlib.util.spec_from_file_location("farmd_build", path)
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        try:
            module.build(Path(self.root))
        except module.BuildError as error:
            raise SystemExit(f"farmd cannot be built: {error}") from None
        if version == "standard":  # An editable install reads the clone's own folder.
            docs = Path(self.root) / "docs"
            shipped = (*docs.rglob("*.md"), *docs.rglob("*.svg"))
            pages = {str(page): f"farmd/docs/{page.relative_to(docs)}" for page in shipped}
            build_data["force_include"].update(pages)
        build_data["pure_python"] = False
        build_data["tag"] = f"cp311-abi3-linux_{platform.machine()}"
