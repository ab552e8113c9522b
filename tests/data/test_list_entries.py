"""Blocklist entries as users write them, and the warning about a filter that could check no document."""

import json

import pytest

import tokenmill
from tokenmill.data.document import Document
from tokenmill.data.filters.c4_bad_words import C4BadWords, C4BadWordsConfig
from tokenmill.data.filters.toxic_words import ToxicWords, ToxicWordsConfig
from tokenmill.data.filters.url import Url, UrlConfig
from tokenmill.data.list_entries import normalize_entry
from tokenmill.errors import ConfigError, InputError
from tokenmill.operations.report_sections.protection import refuse_unchecked_blocklists
from tokenmill.operations.results import print_results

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
        ("urls", "a.test/p?a=1&b=3", "a.test/p?from=x&b=3&a=1", "a.test/p?b=3&a=2"),
        ("urls", "a.test/p?id=5", "a.test/p?from=x&id=5", "a.test/p?id=55"),
        ("urls", "a.test/cv/?utm_source=mail&fbclid=1", "a.test/cv", "a.test/cvs?utm_source=mail"),
        ("urls", "a.test/p?a=1&utm_id=2&b=3", "a.test/p?a=1&gclid=4&b=3", "a.test/p?a=1"),
        ("urls", "a.test/Émile", "a.test/%C3%89mile", "a.test/emile"),
        ("urls", "a.test/#/me", "a.test/#/me/cv", "a.test/other"),
        ("urls", "a.test/AT", "a.test/AT?x&y", "a.test/AT&T"),
        ("urls", "a.test/%2A/my%20cv", "a.test/*/my cv", "a.test/x/my cv"),
        ("hard_words", "Glück", "a.test/gl%C3%BCck", "a.test/gl"),
        ("substrings", "Pill-Shop", "a.test/pill_shop", "a.test/pill"),
    ],
)
def test_url_blocklist_entry_drops_the_matching_url_and_keeps_a_similar_one(kind, entry, dropped, kept):
    block = Url(UrlConfig(**{kind: (entry,)}))
    assert block.judge(Document(id="a", text="", url=f"https://{dropped}"))
    assert block.judge(Document(id="b", text="", url=f"https://{kept}")) is None
    assert list(block.tally.events.values()) == [1]


@pytest.mark.parametrize("domain", ["Straße.test", "пример.рф", "例え。テスト", "उदाहरण.test"])
def test_international_domains_are_normalized_like_the_idna_package(domain):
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
        ("substrings", "c++"),
        ("hard_words", "18+"),
    ],
)
def test_url_blocklist_entry_that_can_never_match_is_rejected(kind, entry):
    with pytest.raises(ConfigError, match="can never match"):
        Url(UrlConfig(**{kind: (entry,)}))


def test_word_list_entries_are_unicode_normalized_and_malformed_lines_rejected(tmp_path):
    path = tmp_path / "words"
    path.write_text("\u200bBo\u0308se\u00a0Worte\nworse,3.5\n")
    assert C4BadWords(C4BadWordsConfig(lists={"en": str(path)})).judge(Document(id="a", text="böse Worte"))
    with pytest.raises(ConfigError, match="words, line 2"):
        ToxicWords(ToxicWordsConfig(list_path=str(path)))


def run_two_shards(folder, second):
    """Run the filters on a document without URL and licence, and on one with the fields ``second``."""
    for name, fields in (("a", {}), ("b", second)):
        (folder / f"{name}.jsonl").write_text(json.dumps({"text": "Some text.", **fields}) + "\n")
    (folder / "recipe.yaml").write_text(f"""
name: protected
inputs: {{source: "{folder}/*.jsonl", sets: []}}
jobs:
  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {{source: source}}
    sharding: {{target_bytes: 30}}
    config:
      blocks:
        - {{kind: code_licence, keep_unknown: true}}
        - {{kind: url, urls: [a.test/dropped/x, b.test/y], missing_url: keep}}
  items:
    entry: tokenmill.data.decontaminate_jobs.run_index
    inputs: {{items: sets}}
    sharding: {{mode: whole}}
  clean:
    entry: tokenmill.data.decontaminate_jobs.run_filter
    inputs: {{documents: filter.documents, index: items.index}}
    sharding: {{over: documents}}
""")
    tokenmill.run(folder / "recipe.yaml", folder / "run", executor="local")
    report = json.loads((folder / "run/report.json").read_text())
    assert report["jobs"][0]["num_shards"] > 1
    return report


@pytest.mark.not_quick
def test_filter_that_could_check_no_document_warns_once_per_job(tmp_path, capsys):
    report = run_two_shards(tmp_path, {"url": "https://c.test/"})
    capsys.readouterr()
    print_results(report)
    printed = " ".join(capsys.readouterr().out.split())
    for block in ("code_licence", "decontaminate"):
        warning = f"The block {block} had nothing to judge, and kept 2 documents"
        assert printed.count(warning) == 1
        assert warning in (tmp_path / "run/report.html").read_text()


def test_blocklist_that_could_check_no_document_fails_the_run_unless_it_is_the_placeholder():
    def check(*entries):
        counters = {"url/documents_in": 2, "url/unjudged/no_url": 2}
        counters |= {f"url/domains/{entry}/entry_hits": 0 for entry in entries}
        refuse_unchecked_blocklists({"jobs": [{"name": "filter", "config": {}, "counters": counters}]})

    check("example.com", "example.net", "example.org")
    with pytest.raises(InputError, match="url_key=NAME"):
        check("a.test")


@pytest.mark.not_quick
def test_filter_that_could_check_only_some_documents_says_how_many_it_kept_unchecked(tmp_path, capsys):
    report = run_two_shards(tmp_path, {"license": "MIT", "url": "https://a.test/dropped/x/1"})
    rows = {figure["title"]: figure.get("rows") for figure in report["jobs"][0]["figures"]}
    assert "kept 1 of 2 documents" in rows["Warnings of filter about unchecked documents"][0][0]
    assert rows["Blocklist hits in filter"] == [["b.test/y", "urls", 0], ["a.test/dropped/x", "urls", 1]]
    entry = "b.test/" + "long-" * 50 + "?from=mail"
    rows["Blocklist hits in filter"][0][0] = entry
    capsys.readouterr()
    print_results(report)
    printed = capsys.readouterr().out
    assert "The block code_licence kept 1 of 2 documents unchecked" in printed
    assert entry in printed
