# SPDX-License-Identifier: Apache-2.0
"""Builds copies of the checksum engine that have what a resync from the log would need, for `bench.mirror_engine`.

Each edit is a file of `cext/checksum/`, a text that occurs once in it, and the text that replaces it.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

HERE = Path(__file__).parent
Edit = tuple[str, str, str]

_NEXT_RANGE = """
if (job->range) {
    const struct logged_range *range = job->range++;
    slot->offset = range->offset;
    slot->length = range->length;
    slot->flags = 0;
    job->at = job->range->path == range->path ? range->offset + range->length : job->meta.size;
    return;
}
"""
_LIST_NAMED = """
struct named { struct listing *listing; struct scratch *scratch; };
static int list_named(void *context, int fd, const char *name)
{
    struct named *named = context;
    struct entry entry;
    if (tree_stat(fd, name, &entry))
        return errno == ENOENT ? 0 : -1;
    return list_wanted(named->listing, fd, &entry, named->scratch);
}
"""


def _before(file: str, text: str, added: str) -> Edit:
    return file, text, f"{added}\n{text}"


RANGES: tuple[Edit, ...] = (
    _before("scan.h", "struct scan {", '#include "engine_prototype.h"'),
    _before("target.h", "struct file_job *next;", "const struct logged_range *range;"),
    _before("contents.c", "int job_begin(", "const struct logged_range *logged_ranges;"),
    _before(
        "contents.c",
        "job->is_new = is_new;",
        "job->range = is_new ? NULL : first_range(run->options, listing->folder->path, wanted->name);",
    ),
    _before("contents.c", "uint64_t left = job->meta.size - job->at;", _NEXT_RANGE),
    # A second handler of SIGBUS would make the product's engine, in the same process, read without mappings.
    ("run.c", "mapping_guard();", ""),
)
"""Of a large file the engine compares only the ranges that the log names."""

TRIMMED: tuple[Edit, ...] = (
    *RANGES,
    # A round does not sync. The checkpoint that follows the resync does, while applications write.
    ("target.c", "-parts_sync(&run->parts)", "0"),
    ("contents.c", "if (!slot->job->is_new && slot->job->meta.size > SMALL_FILE)", "if (0)"),
    # The log says that these blocks differ, so the target need not read them. The digest 0 matches no block.
    _before(
        "contents.c",
        "if (hash_blocks(target, slot, digests, scratch))",
        "memset(digests, 0, sizeof(digests));",
    ),
    ("contents.c", "if (hash_blocks(", "if (!slot->job->range && hash_blocks("),
    # Neither node looks at the other names of a directory.
    _before("source.c", "static void serve_list(", _LIST_NAMED),
    (
        "source.c",
        "tree_each(fd, scratch, list_wanted, &listing)",
        "each_named(source->run.options, request->folder, fd, list_named, &(struct named){&listing, scratch})",
    ),
    (
        "listing.c",
        "tree_names(fd, &target->scratch, find_extra,",
        "each_named(target->run.options, listing->folder->path, fd, find_extra,",
    ),
    # The log names a file again that changes meanwhile, so the engine need not list it again.
    ("target.c", "target->sweep < MOST_SWEEPS", "target->sweep < 1"),
)
"""The same without the work that the log makes needless."""


def build(folder: Path, edits: tuple[Edit, ...]) -> Path:
    """Make `folder`, and a shared library in it. Raises SystemExit if an edit no longer fits the engine."""
    shutil.copytree(HERE.parent / "cext", folder)
    engine, library = folder / "checksum", folder / "engine.so"
    for file, old, new in edits:
        text = (engine / file).read_text()
        if text.count(old) != 1:
            raise SystemExit(f"cext/checksum/{file} has `{old}` {text.count(old)} times: adapt {__name__}")
        (engine / file).write_text(text.replace(old, new))
    words = ["cc", "-std=gnu11", "-O2", "-fPIC", "-shared", "-pthread", "-fno-semantic-interposition", "-Wl,-Bsymbolic"]
    words += ["-Wall", "-Werror", f"-I{engine}", f"-I{HERE}", *map(str, sorted(engine.glob("*.c")))]
    subprocess.run([*words, "-lxxhash", "-o", str(library)], check=True)
    return library
