"""Entries of blocklists as users write them, and the warning of a filter that had nothing to judge."""

import pytest

from tokenmill.data.document import Document
from tokenmill.data.filters.c4_bad_words import C4BadWords, C4BadWordsConfig
from tokenmill.data.filters.toxic_words import ToxicWords, ToxicWordsConfig
from tokenmill.data.filters.url import Url, UrlConfig
from tokenmill.data.list_entries import normalize_entry
from tokenmill.errors import ConfigError

SITES = [
    *("Site.TEST", "*.site.test", ".site.test.", "https://site.test:443/", "site.test/*", '"site.test"'),
    *("0.0.0.0\tsite.test", "||site.test^", "site.test # asked in May", "\u200bsite.test\u00a0"),
]


@pytest.mark.parametrize(
    ("kind", "entry", "dropped", "kept"),
    [
        *(("domains", entry, "blog.site.test/a", "mysite.test/site.test") for entry in SITES),
        ("domains", "bu\u0308cher.test", "xn--bcher-kva.test", "bucher.test"),
        ("domains", "xn--bcher-kva.test", "BÜCHER.test", "bucher.test"),
        ("domains", "2001:db8::1", "[2001:db8::1]:80/a", "[2001:db8::2]"),
        ("urls", "http://www.a.test/CV/#top", "a.test/cv/2020", "a.test/cvs"),
        ("urls", "a.test/cv", "www.a.test/cv/?print=1", "a.test/"),
        ("urls", "a.test/p?id=5", "a.test/p?from=x&id=5", "a.test/p?id=55"),
        ("urls", "a.test/Émile", "a.test/%C3%89mile", "a.test/emile"),
        ("urls", "a.test/#/me", "a.test/#/me/cv", "a.test/other"),
        ("hard_words", "Glück", "a.test/gl%C3%BCck", "a.test/gl"),
        ("substrings", "Pill-Shop", "a.test/pill_shop", "a.test/pill"),
    ],
)
def test_an_entry_drops_its_page_and_no_other(kind, entry, dropped, kept):
    block = Url(UrlConfig(**{kind: (entry,)}))
    assert block.judge(Document(id="a", text="", url=f"https://{dropped}"))
    assert block.judge(Document(id="b", text="", url=f"https://{kept}")) is None
    assert list(block.tally.events.values()) == [1]


@pytest.mark.parametrize("domain", ["Straße.test", "пример.рф", "例え。テスト", "उदाहरण.test"])
def test_international_domains_equal_those_of_the_package_idna(domain):
    idna = pytest.importorskip("idna")
    assert normalize_entry("domains", domain, "") == idna.encode(domain, uts46=True).decode()


@pytest.mark.parametrize(
    ("kind", "entry"),
    [
        *(
            ("domains", text)
            for text in ("", "a.test/cv", "a*.test", "a.test b.test", "me@a.test", "«a.test»")
        ),
        *(("urls", text) for text in ("/cv", "a.test/*/cv", "a.test/cv,", "https:/a.test", "a.test/\ufffd")),
        ("hard_words", "two words"),
        ("substrings", "--"),
    ],
)
def test_an_entry_that_cannot_match_is_refused(kind, entry):
    with pytest.raises(ConfigError, match="can never match"):
        Url(UrlConfig(**{kind: (entry,)}))


def test_word_lists_are_normalized_or_refused(tmp_path):
    path = tmp_path / "words"
    path.write_text("\u200bBo\u0308se\u00a0Worte\nworse,3.5\n")
    assert C4BadWords(C4BadWordsConfig(lists={"en": str(path)})).judge(Document(id="a", text="böse Worte"))
    with pytest.raises(ConfigError, match="words, line 2"):
        ToxicWords(ToxicWordsConfig(list_path=str(path)))
