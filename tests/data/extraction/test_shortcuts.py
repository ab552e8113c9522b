"""The shortcuts give exactly the results of trafilatura's own code, and stand back where they are unsure."""

import itertools
import random
from unittest.mock import Mock

import pytest
import trafilatura
from lxml import etree, html
from tools.compare import same_text
from trafilatura import core, external, main_extractor, xpaths

from tokenmill.base import internals
from tokenmill.data.extraction import extractors
from tokenmill.data.extraction.shortcuts import replacements
from tokenmill.data.extraction.shortcuts.marks import Marks, UnknownExpressionError

VALUES = (
    *("", "cookie-bar", "share", "nav main", "Nav", "comments-title", "hidden", "display: none", "true"),
    *("text", "comment-list", "link", "reply-1", "post", "FullText", "Main-Content", "Teaser", "caption"),
    *(
        "infinite-scroll",
        "mvp-post-add-box",
        "elementor-share-buttons",
        "articleBody",
        "a\nbottom",
        "x" * 300,
    ),
)
ATTRIBUTES = ("id", "class", "style", "role", "aria-hidden", "itemprop", "data-lp-replacement-content")
TAGS = ("div", "div", "div", "p", "p", "span", "a", "ul", "li", "section", "main", "article", "h1", "h2")
ODD_TAGS = ("table", "td", "pre", "form", "details", "script", "xmp", "noembed", "title", "iframe", "svg")
SENTENCE = "The river rose through the night, and the old bridge was closed on Monday. "
ARTICLE = f"<article><p>First. {SENTENCE * 3}</p><p>Second. {SENTENCE * 3}</p></article>"
OPTIONS = frozenset({"precision", "tables"})


@pytest.fixture(autouse=True)
def _forget_verdicts(monkeypatch):
    monkeypatch.setattr(internals, "_verdicts", {})


def extract_unmodified(page, options=OPTIONS):
    arguments = {"favor_precision": "precision" in options, "include_tables": "tables" in options}
    return trafilatura.extract(page, include_comments=False, **arguments) or ""


def write_elements(rng, depth, tags=TAGS):
    parts = []
    for _ in range(rng.randint(1, 4)):
        tag = rng.choice(tags)
        names = rng.sample(ATTRIBUTES, rng.choice([0, 0, 1, 2, 3]))
        attributes = "".join(f' {name}="{rng.choice(VALUES)}"' for name in names)
        text = f"{rng.random()} &lt; {SENTENCE * rng.randrange(4)}"
        content = write_elements(rng, depth - 1, tags) if depth and rng.random() < 0.7 else text
        parts.append(f"<{tag}{attributes}>{content}</{tag}>{rng.choice(['', '', 'tail'])}")
    return "".join(parts)


def test_marked_expressions_find_the_same_elements_as_the_originals():
    marks = Marks()
    originals = [item for name in replacements._XPATH_LISTS for item in getattr(xpaths, name)]
    pairs = [(item, marks.translate(item.path)) for item in originals if "@" in item.path]
    rng = random.Random(0)
    matched = set()
    for _ in range(40):
        page = html.fromstring(f"<html><body>{write_elements(rng, 4)}</body></html>")
        marks.add_to(page)
        for (original, marked), tree in itertools.product(pairs, [page, *page.find("body")]):
            expected = original(tree)
            assert marked(tree) == expected, original.path
            if expected:
                matched.add(original.path)
    assert len(matched) == len(pairs)


@pytest.mark.parametrize("options", [OPTIONS, frozenset()], ids=["precision", "balanced"])
def test_text_of_random_pages_is_that_of_unmodified_trafilatura(options):
    extract = extractors.trafilatura(options)
    rng = random.Random(1)
    pages = [f"<html><body>{write_elements(rng, 3, TAGS * 2 + ODD_TAGS)}</body></html>" for _ in range(50)]
    pages += [
        f"<html><body>{ARTICLE.replace('First', odd)}</body></html>" for odd in ("\x01", "\uffff", "&#1;")
    ]
    texts = [extract(page) for page in pages]
    assert texts == [extract_unmodified(page, options) for page in pages]
    assert sum(map(bool, texts)) > 25


@pytest.mark.parametrize("name", ["MARK{}", "mark{}"])
def test_page_cannot_forge_a_mark(name):
    forged = " ".join(f'{name.format(number)}=""' for number in range(30))
    # The page has true marks too, since an expression is skipped if no element has its mark.
    article = ARTICLE.replace("<p>", f"<p {forged}>")
    page = f"<html><body>{article}<p class='share hidden'>Share</p></body></html>"
    text = extractors.trafilatura(OPTIONS)(page)
    assert text == extract_unmodified(page)
    assert "First" in text


def test_readability_runs_only_if_it_can_win_and_never_sees_a_mark(monkeypatch):
    seen = []
    run = external.try_readability
    monkeypatch.setattr(
        external, "try_readability", lambda tree: seen.append(html.tostring(tree)) or run(tree)
    )
    extract = extractors.trafilatura(OPTIONS)
    assert "First" in extract(f"<html><body>{ARTICLE}<script>{SENTENCE * 50}</script></body></html>")
    assert not seen
    page = f"<html><body>{ARTICLE}<div class='text'><p>Third. {SENTENCE * 30}</p></div></body></html>"
    text = extract(page)
    [tree] = seen
    assert b"mark" not in tree.lower()
    assert "Third" in text
    assert text == extract_unmodified(page)


@pytest.mark.parametrize(
    "path",
    [
        ".//*[string-length(@id) > 3]",
        ".//*[@id='a' and @class='b']",
        ".//*[not(@id)]",
        ".//*[re:test(@id, 'a*')]",  # it matches elements without an id too
        ".//*[contains(translate(@id, 'AB', 'a'), 'a')]",
        ".//div[@id='a']/p",
    ],
)
def test_expression_of_an_unknown_form_is_refused(path):
    with pytest.raises(UnknownExpressionError):
        Marks().translate(path)


def test_unknown_expression_runs_unchanged_with_a_warning(monkeypatch, caplog):
    page = f"<html><body>{ARTICLE}</body></html>".replace("</article>", "<p lang='abcd'>Extra.</p></article>")
    assert "Extra" in extractors.trafilatura(OPTIONS)(page)
    assert not caplog.text
    expressions = [*xpaths.TEASER_DISCARD_XPATH, etree.XPath(".//*[string-length(@lang) > 3]")]
    for module in (xpaths, main_extractor):
        monkeypatch.setattr(module, "TEASER_DISCARD_XPATH", expressions)
    text = extractors.trafilatura(OPTIONS)(page)
    assert text == extract_unmodified(page)
    assert "First" in text
    assert "Extra" not in text
    assert "trafilatura.xpaths.TEASER_DISCARD_XPATH is missing or has changed" in caplog.text


def test_unknown_release_runs_its_own_code_and_warns_once(monkeypatch, caplog):
    monkeypatch.setattr(trafilatura, "__version__", "9.0.0")
    monkeypatch.setattr(Marks, "add_to", Mock(side_effect=AssertionError))
    page = f"<html><body>{ARTICLE}</body></html>"
    for _ in range(2):
        assert extractors.trafilatura(OPTIONS)(page) == extract_unmodified(page) != ""
    assert caplog.text.count("trafilatura 9.0.0 is untested") == 1
    assert f"trafilatura=={replacements.TESTED_RELEASES[-1]}" in caplog.text


def test_comparison_on_real_pages_refuses_a_release_without_shortcuts(monkeypatch, capsys):
    monkeypatch.setattr(trafilatura, "__version__", "9.0.0")
    monkeypatch.setattr("sys.argv", ["same_text", "crawl.warc.gz"])
    with pytest.raises(SystemExit):
        same_text.main()
    assert "compared with itself" in capsys.readouterr().err


def test_trafilatura_gets_its_own_parts_back_after_an_error(monkeypatch):
    before = dict(vars(core))
    monkeypatch.setattr(Marks, "add_to", Mock(side_effect=RecursionError))
    with pytest.raises(RecursionError):
        extractors.trafilatura(OPTIONS)(f"<html><body>{ARTICLE}</body></html>")
    assert vars(core) == before
