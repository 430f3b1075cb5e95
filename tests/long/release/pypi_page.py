"""Check the page that PyPI would show for a built sdist or wheel. No URL is contacted."""

from __future__ import annotations

import email
import re
import tarfile
import zipfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urldefrag

from markdown_it import MarkdownIt

from tests.long.release.pypi_readme import MISSING_URL, repository_url
from tests.long.release.tools import ReleaseCheckError

MARKDOWN = MarkdownIt("commonmark").enable("table")
HTML_LINK = re.compile(r"""<\w+[^>]*?\s(href|src)=["']?([^"'\s>]*)""")
ONLY_FOR_A_CHECKOUT = re.compile(r"""not\s+(?:yet\s+)?on\s+PyPI|pip install ["']?\.""")


def read_metadata(file: Path) -> str:
    """Return the core metadata of a wheel or an sdist."""
    if file.suffix == ".whl":
        with zipfile.ZipFile(file) as wheel:
            [name] = [name for name in wheel.namelist() if name.endswith(".dist-info/METADATA")]
            return wheel.read(name).decode()
    with tarfile.open(file) as sdist:
        return sdist.extractfile(f"{file.name.removesuffix('.tar.gz')}/PKG-INFO").read().decode()


def github_anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub gives to the headings of a Markdown file."""
    headings = re.findall(r"<h\d>(.*?)</h\d>", MARKDOWN.render(page.read_text(encoding="utf-8")))
    return {re.sub(r"<.*?>|&\w+;|[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def readme_problems(readme: str, tree: Path, url: str, tag: str) -> Iterator[str]:
    """Render the README, and describe each link, picture and instruction that would not work on PyPI."""
    for words in ONLY_FOR_A_CHECKOUT.findall(readme):
        yield f"{words!r} applies only to a checkout; update CHECKOUT_WORDING in pypi_readme.py"

    links = HTML_LINK.findall(MARKDOWN.render(readme))
    if not links:
        yield "the README has no links"
    for attribute, link in links:
        prefix = f"{url}/{'raw' if attribute == 'src' else 'blob'}/{tag}/"
        if link.startswith(prefix):
            path, anchor = map(unquote, urldefrag(link.removeprefix(prefix)))
            if not (tree / path).exists():
                yield f"{link} names a missing file"
            elif anchor and anchor not in github_anchors(tree / path):
                yield f"{link} names a missing heading"
        elif link.startswith((f"{url}/blob/", f"{url}/raw/")):
            yield f"{link} does not start with {prefix}"
        elif not link.startswith(("https://", "http://", "mailto:")):
            yield f"{link} is not absolute"


def check_pypi_pages(files: list[Path], tree: Path) -> str:
    """Check the project URL and the README of each file against the ``tree`` that it was built from."""
    url = repository_url(tree)
    if url is None:
        return f"not ready to publish: {MISSING_URL}"

    for file in files:
        headers, _, readme = read_metadata(file).partition("\n\n")
        metadata = email.message_from_string(headers)
        problems = list(readme_problems(readme, tree, url, f"v{metadata['Version']}"))
        if not any(line.startswith(f"Repository, {url}") for line in metadata.get_all("Project-URL", [])):
            problems.append("the project URL is missing; commit [project.urls]")
        if problems:
            raise ReleaseCheckError("\n  ".join([f"the PyPI page of {file.name} is broken:", *problems]))
    return f"the links in {len(files)} files match the contents of {url}"
