"""Builds small C libraries that replace functions of libc in a child process."""

import os
import shutil
import subprocess
import sys

import pytest


def preload_list(source, folder):
    """Compile C code in a folder. Return the value for LD_PRELOAD, which keeps a sanitizer first."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        pytest.skip("building a library to preload needs a C compiler")
    source_file = folder / "preload.c"
    library = folder / "preload.so"
    source_file.write_text(source)
    subprocess.run([compiler, "-shared", "-fPIC", "-o", library, source_file, "-ldl"], check=True)
    return f"{os.environ.get('LD_PRELOAD', '')} {library}"


def program_runner(source, folder):
    """Return a function that runs Python code with the C code preloaded, and returns its standard output.

    It checks that the process succeeds, and writes nothing to standard error.
    """
    environment = {**os.environ, "LD_PRELOAD": preload_list(source, folder)}

    def run(program, *arguments):
        command = [sys.executable, "-c", program, *arguments]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
        assert (done.returncode, done.stderr) == (0, ""), done
        return done.stdout

    return run
