# SPDX-License-Identifier: Apache-2.0
"""Says what this node lacks for some containers. farmd's sandbox hides paths, so this is its own program.

python -m farmd.modules.compose.needs NEEDS     prints the `LackingData` for the `ContainerNeeds`; both in JSON
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from farmd.base.errors import reason
from farmd.base.net.codec import from_json
from farmd.model.containers import ContainerNeeds, LackingData
from farmd.modules.compose.binds import is_share
from farmd.modules.compose.engine import ContainerEngine
from farmd.modules.compose.reading import require_compose


def lacking(needs: ContainerNeeds) -> LackingData:
    """Return those of `needs` that this node does not meet."""
    paths = [path for path in needs.paths if not os.path.exists(path)]
    paths += [path for path in needs.shares if path not in paths and not is_share(Path(path))]
    answer = LackingData(engine_fault="", images=[], paths=paths)
    engine = ContainerEngine(needs.engine)
    try:
        if needs.compose:
            require_compose(engine)
        answer["images"] = [image for image in needs.images if not engine.find("images", image)]
    except OSError as error:
        answer["engine_fault"] = reason(error)
    return answer


if __name__ == "__main__":
    json.dump(lacking(from_json(ContainerNeeds, json.loads(sys.argv[1]))), sys.stdout)
