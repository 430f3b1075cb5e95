"""The documented install commands work with the pip that comes with the oldest supported Python."""

import re
from urllib.parse import urlsplit

from tests.long.release.tools import ROOT


def test_documented_requirement_urls_have_a_host():
    """pip 23 rejects ``name @ git+file:///path``."""
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.md")]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    urls = re.findall(r"pip install .* @ (\w+\+[^\s\"']+)", text)

    assert urls
    assert [url for url in urls if not urlsplit(url).hostname] == []
