"""A certificate for throwaway servers."""

from __future__ import annotations

import shutil
import subprocess

__all__ = ["make_certificate"]

_SUBJECT_ALT_NAMES = "subjectAltName=DNS:localhost,IP:127.0.0.1"


def make_certificate(folder: str) -> tuple[str, str]:
    """Create a key and a self-signed certificate for ``localhost``. Return the paths of the certificate
    and the key.

    Raises:
        FileNotFoundError: the ``openssl`` command is not installed.
    """
    openssl = shutil.which("openssl")
    if openssl is None:
        raise FileNotFoundError("certificates are created by the openssl command, which is not installed")
    certificate = f"{folder}/tls.crt"
    key = f"{folder}/tls.key"
    argv = [
        openssl,
        "req",
        "-x509",
        "-nodes",
        "-days",
        "30",
        "-subj",
        "/CN=localhost",
        "-addext",
        _SUBJECT_ALT_NAMES,
    ]
    argv += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-keyout", key, "-out", certificate]
    subprocess.run(argv, check=True, capture_output=True)
    return certificate, key
