# SPDX-License-Identifier: Apache-2.0
"""The product's source, parsed once for all tests that read it."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = sorted((ROOT / "farmd").rglob("*.py"))
TREES = {path: ast.parse(path.read_text(), str(path)) for path in PACKAGE}
NODES = {path: list(ast.walk(tree)) for path, tree in TREES.items()}


def dotted_name(node):
    """`errors.Refused` for that expression; "" for one that is no name."""
    return f"{dotted_name(node.value)}.{node.attr}" if isinstance(node, ast.Attribute) else getattr(node, "id", "")
