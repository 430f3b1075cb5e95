"""Write the README for PyPI, which cannot resolve relative links.

    python -m tests.long.release.pypi_readme

The command fails unless pyproject.toml has the repository's URL. It needs only the standard library.
"""

from __future__ import annotations

import re
import sys
import tomllib
from pathlib import Path

from tests.long.release.tools import ReleaseCheckError, run

PYPI_README = "README.pypi.md"
STAND_IN = "https://repository.invalid/owner/redbolt"
FIRST_UPLOAD = 'see step 2 of "The first upload" in docs/internals/releases.md'
MISSING_URL = f"pyproject.toml has no Repository in [project.urls]; {FIRST_UPLOAD}"

# Code is matched first, so that an expression such as `handlers[0](lock)` is not taken for a link.
CODE_OR_LINK = re.compile(
    r"```.*?```|`[^`]*`|(?P<label>!?\[[^\[\]]*\])\((?!\w+:)(?P<target>[^)\s]+)\)", re.DOTALL
)
CHECKOUT_WORDING = {
    r"It is not on PyPI yet, so \[install\](\(\S+\)) it from a checkout\.": r"[Install]\1 it with pip.",
    r'pip install "\.\[': 'pip install "redbolt[',
    r"\nmake test .*": "",
}


def repository_url(tree: Path) -> str | None:
    """Return the repository's URL from pyproject.toml, or None if the owner has not filled it in."""
    project = tomllib.loads((tree / "pyproject.toml").read_text())["project"]
    url = project.get("urls", {}).get("Repository")
    if url is None:
        return None
    if not re.fullmatch(r"https://[\w.-]+/[\w.-]+/[\w.-]+/?", url):
        raise ReleaseCheckError(f"Repository must be https://HOST/OWNER/NAME, not {url!r}; {FIRST_UPLOAD}")
    return url.removesuffix("/").removesuffix(".git")


def for_pypi(readme: str, url: str, tag: str) -> str:
    """Point the README's relative links to the files at ``tag``, and its install command to PyPI."""

    def make_absolute(match: re.Match[str]) -> str:
        label, target = match.group("label", "target")
        if label is None:
            return match[0]
        view = "raw" if label.startswith("!") else "blob"
        page = "README.md" if target.startswith("#") else ""
        return f"{label}({url}/{view}/{tag}/{page}{target})"

    for pattern, replacement in CHECKOUT_WORDING.items():
        readme = re.sub(pattern.replace(" ", r"\s"), replacement, readme)  # a sentence may span lines
    return CODE_OR_LINK.sub(make_absolute, readme)


def use_pypi_readme(clone: Path, tag: str) -> None:
    """Make the README for PyPI the package description of a temporary clone, if it has a URL."""
    if url := repository_url(clone):
        readme = (clone / "README.md").read_text(encoding="utf-8")
        (clone / PYPI_README).write_text(for_pypi(readme, url, tag), encoding="utf-8")
        pyproject = clone / "pyproject.toml"
        pyproject.write_text(
            pyproject.read_text().replace('readme = "README.md"', f'readme = "{PYPI_README}"')
        )


def commit_stand_in(clone: Path) -> None:
    """Give a temporary clone the stand-in URL, and a classifier that makes PyPI reject its files."""
    pyproject = clone / "pyproject.toml"
    table = "\n[project.urls]\n"
    before, _, after = pyproject.read_text().partition(table)
    text = f'{before}{table}Repository = "{STAND_IN}"\n{after}'
    pyproject.write_text(text.replace("classifiers = [", 'classifiers = [\n    "Private :: Do Not Upload",'))

    author = ("-c", "user.name=release-check", "-c", "user.email=release-check@repository.invalid")
    run("git", *author, "commit", "--all", "--no-gpg-sign", "--message", "Add a stand-in URL", cwd=clone)


def main() -> None:
    try:
        if repository_url(Path.cwd()) is None:
            raise ReleaseCheckError(MISSING_URL)
    except ReleaseCheckError as failure:
        sys.exit(f"Cannot publish: {failure}")


if __name__ == "__main__":
    main()
