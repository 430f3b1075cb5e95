"""Read what the user manual shows, from the site that `make docs` has built."""

import html
import re
from typing import NamedTuple

_NOT_FOR_USERS = {"internals", "changelog", "CHANGELOG", "CONTRIBUTING"}
_ARTICLE = re.compile(r"<article\b.*?</article>", re.DOTALL)
_CODE = re.compile(r"<code\b[^>]*>(.*?)</code>", re.DOTALL)
_API_HEADING = re.compile(r'<h\d id="(redbolt\.[\w.]+)"')
_API_ATTRIBUTE = re.compile(r'<b><code><span title="(redbolt\.[\w.]+)">')
_HIDDEN_CONSTRUCTOR = re.compile(r"^::: (\S+)\n +options: .*merge_init_into_class: false", re.MULTILINE)
_IMPORT = re.compile(r"from (redbolt[\w.]*) import (\w+(?:, \w+)*)")


class Manual(NamedTuple):
    """The names that a manual shows.

    Attributes:
        entries: the paths that have an entry in the API reference, including those of members.
        paths: the dotted paths that the manual shows anywhere. Some name metrics, not objects.
        words: the identifiers in all of its code.
        members: the identifiers that follow a dot, or that begin an inline piece of code, or that
            have an entry in the API reference.
        hidden_constructors: the classes whose entry omits the constructor.
    """

    entries: set[str]
    paths: set[str]
    words: set[str]
    members: set[str]
    hidden_constructors: set[str]


def read(checkout):
    """Return the `Manual` of a checkout, without the changelog and the pages for contributors."""
    site = checkout / "build/site"
    pages = [
        page for page in site.rglob("index.html") if page.relative_to(site).parts[0] not in _NOT_FOR_USERS
    ]
    assert pages, f"{site} has no pages: run `make docs`"
    text = "".join(_ARTICLE.search(page.read_text())[0] for page in pages)
    pieces = [html.unescape(re.sub(r"<[^>]*>", "", piece)) for piece in _CODE.findall(text)]
    code = "\n".join(pieces)
    entries = {*_API_HEADING.findall(text), *_API_ATTRIBUTE.findall(text)}
    imported = {f"{module}.{name}" for module, names in _IMPORT.findall(code) for name in names.split(", ")}
    inline = {found[1] for piece in pieces if (found := re.fullmatch(r"(\w+)(\(.*\))?", piece))}
    reference = "".join(page.read_text() for page in checkout.glob("docs/api/*.md"))
    return Manual(
        entries=entries,
        paths={*entries, *imported, *re.findall(r"\bredbolt(?:\.\w+)+", code)},
        words=set(re.findall(r"\w+", code)),
        members={*inline, *re.findall(r"\.(\w+)", code), *(entry.rpartition(".")[2] for entry in entries)},
        hidden_constructors=set(_HIDDEN_CONSTRUCTOR.findall(reference)),
    )
