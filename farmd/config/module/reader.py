# SPDX-License-Identifier: Apache-2.0
"""Reads `module.toml`: text in, a `ModuleConfig` or every problem of the file out.

The steps are `schema`, `validation` and `building`. They need pydantic, so they are imported when a file is read.
"""

from __future__ import annotations

import codecs
from contextlib import suppress
from pathlib import Path as FilePath

from farmd.base.errors import ConfigError
from farmd.config.module.application import with_application
from farmd.config.module.compose import with_compose
from farmd.config.module.libvirt import with_libvirt
from farmd.config.module.proxying import with_haproxy, with_static_server
from farmd.config.module.values import (
    ModuleConfig,
)
from farmd.config.text_file import decode
from farmd.config.toml_text import config_error, read_text

MODULE_FILE = "module.toml"


def load_module(folder: FilePath) -> ModuleConfig:
    """Read the module in `folder`, which gives it its name. Raises ConfigError."""
    path = folder / MODULE_FILE
    return parse_module(read_text(path, "Write one, or remove the folder."), path)


def parse_module(text: str, path: FilePath) -> ModuleConfig:
    """Return the module that `text` describes; the folder of `path` is the module's. Raises ConfigError."""
    from farmd.config.module.building import build_module
    from farmd.config.module.schema import ModuleFile
    from farmd.config.module.validation import validation_errors
    from farmd.config.schema_errors import read_shape

    file = read_shape(ModuleFile, text, path)
    if errors := [*validation_errors(file)]:
        raise config_error(errors, text, path)
    module = with_libvirt(with_compose(with_application(build_module(file, path.parent))))
    return with_haproxy(module) if module.proxy else with_static_server(module)


def plain_module(data: bytes) -> bytes:
    """Return a module.toml in UTF-8 and with plain spellings, as every release reads it; unchanged if it is so."""
    from farmd.config.module.schema import ModuleFile
    from farmd.config.schema_errors import plainly

    with suppress(ConfigError):
        plain = plainly(ModuleFile, decode(data, FilePath(MODULE_FILE))).encode()
        if plain != data.removeprefix(codecs.BOM_UTF8):
            return plain
    return data
