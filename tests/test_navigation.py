"""The navigation of the manual, and the rules that depend on the section of a page."""

import re
import tomllib
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
PAGES = {path.relative_to(DOCS).as_posix(): path.read_text("utf-8") for path in sorted(DOCS.rglob("*.md"))}
PROJECT = tomllib.loads((ROOT / "zensical.toml").read_text("utf-8"))["project"]


def pages_below(item: Any) -> list[str]:
    """The pages of a part of the navigation, in order."""
    if isinstance(item, str):
        return [item]
    parts = item.values() if isinstance(item, dict) else item
    return [page for part in parts for page in pages_below(part)]


def test_every_docs_page_appears_exactly_once_in_the_navigation() -> None:
    assert sorted(pages_below(PROJECT["nav"])) == sorted(PAGES), "see nav in zensical.toml"


def test_docs_index_lists_all_guide_and_reference_pages_and_links_to_every_section() -> None:
    parts = [part.partition("\n") for part in PAGES["index.md"].split("\n## ")[1:]]
    listed = {title: re.findall(r"\]\(([\w/-]+\.md)\)", text) for title, _, text in parts}
    sections = {title: pages_below(section) for section in PROJECT["nav"][1:] for title in section}
    assert list(listed) == list(sections)
    assert listed["Guide"] == sections["Guide"]
    assert listed["Reference"] == sections["Reference"]
    for title, pages in listed.items():
        assert pages
        assert set(pages) <= set(sections[title])


def test_user_docs_do_not_mention_scripts_in_the_tools_folder() -> None:
    """An installed tokenmill has no tools/."""
    [development] = [section for section in PROJECT["nav"] if "Development" in section]
    pages = sorted(PAGES.keys() - {"reference/performance.md", *pages_below(development)})
    pattern = re.compile(r"\btools(?:/|\.(?:bench|compare|faults)\b)[\w/.-]*")
    assert [f"{page}: {name}" for page in pages for name in pattern.findall(PAGES[page])] == []
