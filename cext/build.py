# SPDX-License-Identifier: Apache-2.0
"""Compiles what is not Python: the filter (clang), and behind cffi (a C compiler) libbpf and the mirror's engines.

`python cext/build.py` builds in place, for developers; `cext/hatch_build.py` calls the same function for wheels and
editable installs. Nothing is compiled again unless one of its sources is newer.
"""

from __future__ import annotations

import contextlib
import io
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
MODULE = "farmd.cluster.filter._libbpf"
CHECKSUM_MODULE = "farmd._checksum"


class BuildError(Exception):
    """Something that the build needs is missing; the text says how to get it."""


def build(root: Path = ROOT) -> list[Path]:
    """Compile the filter and the C modules into `farmd/`; returns the files. Raises BuildError."""
    return [*build_filter(root), build_binding(root), build_checksum(root), build_mirrorfs(root)]


def build_filter(root: Path) -> list[Path]:
    """Compile `ebpf/farm.bpf.c` for the kernel's virtual machine, in the builds of `farmd.cluster.filter.control`.

    Also compiles the programs of `farmd.cluster.filter.ports` and `farmd.cluster.filter.taps`.
    """
    return [
        _build_object(root, "farm.bpf.o"),
        _build_object(root, "farm_pull.bpf.o", "-DFARM_PULL"),
        _build_object(root, "farm_tc.bpf.o", "-DFARM_TC"),
        _build_object(root, "farm_ports.bpf.o", source="ebpf/ports.bpf.c"),
        _build_object(root, "farm_tap.bpf.o", source="ebpf/tap.bpf.c"),
    ]


def _build_object(root: Path, name: str, *defines: str, source: str = "ebpf/farm.bpf.c") -> Path:
    """Compile `source` with these `defines` into `farmd/cluster/filter/<name>`, unless that file is up to date."""
    target = root / "farmd/cluster/filter" / name
    sources = [*(root / "ebpf").glob("*.[ch]"), Path(__file__)]
    if _is_fresh(target, sources):
        return target
    clang = shutil.which(os.environ.get("CLANG", "clang"))
    if clang is None:
        raise BuildError(_missing("clang", "clang", "clang"))
    if not Path("/usr/include/bpf/bpf_helpers.h").exists():
        raise BuildError(_missing("<bpf/libbpf.h>", "libbpf-dev", "libbpf-devel"))
    command = [clang, "-O2", "-g", "-target", "bpf", "-mcpu=v3", "-Wall", "-Wextra", "-Werror", *defines]
    command += [f"-fdebug-prefix-map={root}=.", "-Iebpf", *(f"-I{path}" for path in _multiarch_includes())]
    _replace(target, lambda out: _run([*command, "-c", source, "-o", str(out)], root))
    return target


def build_binding(root: Path) -> Path:
    """Generate and compile the cffi module; it uses Python's stable ABI."""
    target = root / "farmd/cluster/filter" / "_libbpf.abi3.so"
    cdef, glue = root / "cext" / "libbpf.cdef", root / "cext" / "libbpf.c"
    abi, *shared = (root / "ebpf" / name for name in ("farm_abi.h", "siphash.h", "hashkey.h", "waits.h", "networks.h"))
    if _is_fresh(target, [cdef, glue, *(root / "cext").glob("*.h"), abi, *shared, Path(__file__)]):
        return target
    compiler, includes = _python_compiler()
    if not Path("/usr/include/bpf/libbpf.h").exists():
        raise BuildError(_missing("<bpf/libbpf.h>", "libbpf-dev", "libbpf-devel"))
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder) / "_libbpf.c"
        declarations = [abi_declarations(abi.read_text()), cdef.read_text()]
        source.write_text(_binding_source(MODULE, declarations, glue.read_text()))
        command = [*compiler, "-O2", "-g0", "-fPIC", "-shared", "-Wall", "-Wextra", "-Werror", "-Wno-unused-parameter"]
        # -Wno-unused-parameter: cffi's generated functions have some.
        command += [f"-I{root / 'ebpf'}", f"-I{root / 'cext'}", f"-I{includes}", str(source), "-lbpf"]
        _replace(target, lambda out: _run([*command, "-o", str(out)], root))
    return target


def build_checksum(root: Path = ROOT) -> Path:
    """Compile the checksum engine and its cffi module, for Python's stable ABI."""
    target = root / "farmd" / "_checksum.abi3.so"
    folder = root / "cext" / "checksum"
    sources = sorted(folder.glob("*.c"))
    if _is_fresh(target, [*sources, *folder.glob("*.h"), *(root / "cext").glob("*.h"), Path(__file__)]):
        return target
    compiler, includes = _python_compiler()
    if not Path("/usr/include/xxhash.h").exists():
        raise BuildError(_missing("<xxhash.h>", "libxxhash-dev", "xxhash-devel"))
    with tempfile.TemporaryDirectory() as temporary:
        glue = Path(temporary) / "_checksum.c"
        abi = abi_declarations((folder / "api.h").read_text())
        glue.write_text(_binding_source(CHECKSUM_MODULE, [abi], '#include "api.h"'))
        command = [*compiler, "-std=gnu11", "-O2", "-g0", "-fPIC", "-shared", "-fvisibility=hidden", "-pthread"]
        command += ["-Wall", "-Wextra", "-Werror", "-Wno-unused-parameter"]
        command += [f"-I{folder}", f"-I{includes}", str(glue), *map(str, sources), "-lxxhash"]
        _replace(target, lambda out: _run([*command, "-o", str(out)], root))
    return target


def _python_compiler() -> tuple[list[str], Path]:
    """Return the C compiler's command, with the options from CC, and the folder of Python's headers."""
    compiler = shlex.split(os.environ.get("CC") or "cc")
    if shutil.which(compiler[0]) is None:
        raise BuildError(_missing("a C compiler", "gcc", "gcc"))
    includes = Path(sysconfig.get_path("include"))
    if not (includes / "Python.h").exists():
        raise BuildError(_missing("<Python.h>", "python3-dev", f"python3.{sys.version_info.minor}-devel"))
    return compiler, includes


def build_mirrorfs(root: Path) -> Path:
    """Compile the mirror's file system, stream and receiver into `farmd/_mirrorfs.abi3.so`."""
    target = root / "farmd" / "_mirrorfs.abi3.so"
    folder = root / "cext" / "mirror"
    sources = sorted(folder.glob("*.c"))
    if _is_fresh(target, [*sources, *folder.glob("*.h"), *(root / "cext").glob("*.h"), Path(__file__)]):
        return target
    compiler, includes = _python_compiler()
    if not Path("/usr/include/xxhash.h").exists():
        raise BuildError(_missing("<xxhash.h>", "libxxhash-dev", "xxhash-devel"))
    if not Path("/usr/include/openssl/ssl.h").exists():
        raise BuildError(_missing("<openssl/ssl.h>", "libssl-dev", "openssl-devel"))
    with tempfile.TemporaryDirectory() as scratch:
        glue = Path(scratch) / "_mirrorfs.c"
        glue.write_text(_mirrorfs_source((root / "cext/keeper.h").read_text() + (folder / "api.h").read_text()))
        command = [*compiler, "-std=gnu11", "-O2", "-g0", "-fPIC", "-shared", "-pthread", "-Wall", "-Wextra", "-Werror"]
        command += ["-Wno-unused-parameter", f"-I{folder}", f"-I{includes}", str(glue)]
        libraries = ["-lssl", "-lcrypto", "-lxxhash"]
        _replace(target, lambda out: _run([*command, *map(str, sources), *libraries, "-o", str(out)], root))
    return target


def _mirrorfs_source(api: str) -> str:
    """Return the C source that cffi generates for the mirror's declarations in `api`."""
    import cffi

    ffi = cffi.FFI()
    ffi.cdef("\n".join(line for line in api.splitlines() if not line.startswith("#")))
    ffi.cdef('extern "Python" int keeper_callback(void *, int, int, const char *, uint64_t, uint64_t);')
    ffi.set_source("farmd._mirrorfs", '#include "api.h"')
    with tempfile.TemporaryDirectory() as folder:
        generated = Path(folder) / "generated.c"
        with contextlib.redirect_stdout(io.StringIO()):
            ffi.emit_c_code(str(generated))
        return "#define Py_LIMITED_API 0x030b0000\n" + generated.read_text()


def abi_declarations(header: str) -> str:
    """Return a C header's text for cffi: no preprocessor lines, and fixed-width types by their C names."""
    text = "\n".join(line for line in header.splitlines() if not line.startswith("#"))
    text = text.replace("__u64", "unsigned long long").replace("__s64", "long long")
    return re.sub(r"__u(8|16|32)\b", r"uint\1_t", text)


def _binding_source(module: str, declarations: list[str], glue: str) -> str:
    """Return the C source that cffi generates for `module` from `declarations` and the C code `glue`."""
    import cffi  # only needed here: `build_filter` alone must work without it

    ffi = cffi.FFI()
    for declaration in declarations:
        ffi.cdef(declaration)
    ffi.set_source(module, glue)
    with tempfile.TemporaryDirectory() as folder:
        generated = Path(folder) / "generated.c"
        with contextlib.redirect_stdout(io.StringIO()):  # it says "generating"
            ffi.emit_c_code(str(generated))
        return "#define Py_LIMITED_API 0x030b0000\n" + generated.read_text()


def _multiarch_includes() -> list[Path]:
    """Return Debian's folder with this machine's <asm/types.h>, or no folder if there is none.

    Debian 13 has the headers of big-endian machines beside that folder.

    Other distributions have it in /usr/include, where clang looks anyway.
    """
    folder = Path("/usr/include", f"{platform.machine()}-linux-gnu")
    return [folder] if folder.is_dir() else []


def _missing(what: str, apt_name: str, dnf_name: str) -> str:
    """Return the message that a build dependency is missing, with the command that installs it."""
    return f"{what} is missing: " + (
        f"dnf install {dnf_name}" if shutil.which("dnf") else f"apt-get install {apt_name}"
    )


def _is_fresh(target: Path, sources: list[Path]) -> bool:
    """Return whether `target` exists and is newer than all `sources`."""
    return target.exists() and all(target.stat().st_mtime > source.stat().st_mtime for source in sources)


def _replace(target: Path, write: Callable[[Path], None]) -> None:
    """Let `write` make a new file beside `target`, then put it in place at once: others may be running the old one."""
    new = target.with_name(f".{target.name}.{os.getpid()}")
    try:
        write(new)
        new.replace(target)
    finally:
        new.unlink(missing_ok=True)


def _run(command: list[str], folder: Path) -> None:
    """Run a compiler `command` in `folder`. Raises BuildError with its error output if it fails."""
    if not (folder / ".venv").exists():  # Not a developer's clone: a newer compiler's warning must not stop a user.
        command = [word for word in command if word != "-Werror"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BuildError(f"{Path(command[0]).name} failed:\n{done.stderr.strip()}")


def main() -> int:
    """Build in place and print the built files. Return 1, after printing the error, if the build fails."""
    try:
        for path in build():
            print(path.relative_to(ROOT))
    except BuildError as error:
        print(f"build: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
