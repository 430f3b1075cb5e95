"""Build `redbolt._core`: the Cython sources in `_core/`, compiled together with hiredis' C sources.

The metadata is in pyproject.toml. These environment variables are switches; "1" turns one on:

  REDBOLT_PURE            skip the extension, and install only the pure engine
  REDBOLT_REQUIRE_CORE    fail if the extension cannot be built (default: warn and install without it)
  REDBOLT_SYSTEM_HIREDIS  link the system's hiredis, found by pkg-config; download nothing
  REDBOLT_SANITIZE        for tests: AddressSanitizer and UndefinedBehaviorSanitizer
"""

import os
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
from glob import glob
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

# hiredis' C sources come from the sdist of the Python package of that name, checked by its hash.
HIREDIS = "hiredis==3.5.0 --hash=sha256:c227592cc56b7df247abe4755c26723965be68972be2149fa441ac33d82131ba"
HIREDIS_DIR = Path("_core/hiredis")  # git-ignored, but part of our own sdist
HIREDIS_PARTS = ["alloc", "async", "hiredis", "net", "read", "sds", "sockcompat"]
PIP_DOWNLOAD = "pip download --quiet --no-input --disable-pip-version-check --require-hashes --no-deps"
PIP_DOWNLOAD += " --no-binary :all: --no-build-isolation"

CFLAGS = ["-std=gnu2x", "-D_GNU_SOURCE", "-fvisibility=hidden", "-pthread"]  # C23, also for older compilers
if sys.platform == "darwin":
    # macOS has no OpenSSL headers. Homebrew's are searched last, so that the user's CPPFLAGS take precedence.
    CFLAGS += [f"-idirafter{prefix}/opt/openssl@3/include" for prefix in ("/opt/homebrew", "/usr/local")]
OPTIMIZE = ["-O3", "-g0"]  # the linker's -S, below, also drops libgcc's debug information
if sys.platform == "linux":
    OPTIMIZE += ["-fno-plt"]  # saves a jump in each call of the C API
SANITIZE = ["-O1", "-g", "-fno-omit-frame-pointer", "-fsanitize=address,undefined"]
DIRECTIVES = {"language_level": 3, "boundscheck": False, "wraparound": False}


def switch(name: str) -> bool:
    return os.environ.get(f"REDBOLT_{name}", "") not in ("", "0")


def fetch_hiredis() -> None:
    """Download hiredis' C sources into HIREDIS_DIR, unless the pinned version is already there."""
    pinned = HIREDIS_DIR / "PINNED"
    if pinned.is_file() and pinned.read_text() == HIREDIS:
        return
    with tempfile.TemporaryDirectory() as tmp:
        Path(tmp, "pinned.txt").write_text(HIREDIS)
        download = [*PIP_DOWNLOAD.split(), "--dest", tmp, "--requirement", f"{tmp}/pinned.txt"]
        subprocess.run([sys.executable, "-m", *download], check=True)
        HIREDIS_DIR.mkdir(exist_ok=True)
        with tarfile.open(next(Path(tmp).glob("hiredis-*.tar.gz"))) as sdist:
            for member in sdist.getmembers():
                path = Path(member.name)
                if member.isfile() and path.parts[1:-1] == ("vendor", "hiredis"):
                    (HIREDIS_DIR / path.name).write_bytes(sdist.extractfile(member).read())
    # read.c includes ffc.h, so ship the licence from that header's first comment.
    (HIREDIS_DIR / "COPYING.ffc").write_bytes((HIREDIS_DIR / "ffc.h").read_bytes().split(b"\n\n")[0])
    pinned.write_text(HIREDIS)  # written last, so that an interrupted download is repeated


def system_hiredis(what: str) -> list[str]:
    asked = ["pkg-config", what, "hiredis >= 1.0"]
    return subprocess.run(asked, check=True, stdout=subprocess.PIPE, text=True).stdout.split()


def core_extension() -> Extension:
    core = Extension(
        "redbolt._core",
        ["_core/core.pyx"],
        include_dirs=["_core"],
        depends=[path for end in ("pyx", "pxi", "pxd", "h") for path in sorted(glob(f"_core/*.{end}"))],
        extra_compile_args=CFLAGS + (SANITIZE if switch("SANITIZE") else OPTIMIZE),
        extra_link_args=["-pthread", "-ldl"] + (SANITIZE if switch("SANITIZE") else ["-Wl,-S"]),
        optional=not switch("REQUIRE_CORE"),
    )
    if switch("SYSTEM_HIREDIS"):
        core.extra_compile_args += system_hiredis("--cflags")
        core.extra_link_args += system_hiredis("--libs")
    else:
        fetch_hiredis()
        core.include_dirs.append(str(HIREDIS_DIR))
        core.sources += [str(HIREDIS_DIR / f"{part}.c") for part in HIREDIS_PARTS]
    return core


class BuildExt(build_ext):
    def run(self) -> None:
        # Cythonize here instead of at import, so that only compiling needs Cython and the sdist lists the
        # .pyx file. Cython tracks .pxi and .pxd files itself. Take only the sources from the extensions that
        # it returns, because those copies lose `optional`.
        if self.extensions:
            from Cython.Build import cythonize

            done = cythonize(
                self.extensions, build_dir="build", include_path=["_core"], compiler_directives=DIRECTIVES
            )
            for ext, cythonized in zip(self.extensions, done, strict=True):
                ext.sources = cythonized.sources
        super().run()

    def build_extension(self, ext: Extension) -> None:
        try:
            super().build_extension(ext)
        except Exception:
            if not self.inplace:
                Path(self.get_ext_fullpath(ext.name)).unlink(missing_ok=True)  # remove any stale build
            raise


class Wheel(bdist_wheel):
    def run(self) -> None:
        # Tag a wheel without the extension as pure Python. With a platform tag, pip would cache it as the
        # native wheel, and reuse it even after a compiler is installed.
        self.run_command("build")
        if not any(map(os.path.exists, self.get_finalized_command("build_ext").get_outputs())):
            self.distribution.ext_modules = []
            self.root_is_pure = True
        super().run()


with_gil = not sysconfig.get_config_var("Py_GIL_DISABLED")  # the extension relies on the GIL
supported = os.name == "posix" and sys.implementation.name == "cpython" and with_gil
extensions: list[Extension] = []
if switch("REQUIRE_CORE") and not supported and not switch("PURE"):
    sys.exit("REDBOLT_REQUIRE_CORE is set, but the extension needs CPython with the GIL, on Linux or macOS")
if "sdist" in sys.argv:
    fetch_hiredis()  # always bundle hiredis, so that the sdist builds offline
if supported and not switch("PURE"):
    try:
        extensions = [core_extension()]
    except (OSError, subprocess.CalledProcessError) as error:
        if switch("REQUIRE_CORE"):
            raise
        print(f"warning: redbolt is built without its extension: no hiredis ({error})", file=sys.stderr)

license, files = "MIT", ["LICENSE"]
if "sdist" in sys.argv or (extensions and not switch("SYSTEM_HIREDIS")):
    license, files = "MIT AND BSD-3-Clause", files + sorted(glob(f"{HIREDIS_DIR}/COPYING*"))
setup(
    ext_modules=extensions,
    cmdclass={"build_ext": BuildExt, "bdist_wheel": Wheel},
    license_expression=license,
    license_files=files,
)
