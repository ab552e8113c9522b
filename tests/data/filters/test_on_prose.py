"""The filters of the recipe web with ``keep_structure``, through the pipeline job."""

import base64
import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tokenmill import recipes
from tokenmill.config.values import build
from tokenmill.config.yaml_values import load_yaml
from tokenmill.data.document import Document
from tokenmill.data.filters import language
from tokenmill.data.pipeline import PipelineConfig, run
from tokenmill.data.readers import read_documents
from tokenmill.operations.funnel import funnel_of
from tokenmill.operations.report_sections.data import data_html
from tokenmill.operations.tables import print_funnel

Filtered = Callable[..., tuple[list[Document], list[Document], dict[str, float]]]
WEB = [
    {"kind": "gopher_repetition"},
    {"kind": "gopher_quality"},
    {"kind": "c4_quality", "terminal_punctuation": False},
    {"kind": "fineweb_quality"},
    {"kind": "structure_quality"},
]
SENTENCES = [
    "The ferry leaves the north pier at dawn and returns with the evening tide, whatever the weather.",
    "Its master keeps a book of every crossing, so that the owners can see what each season has earned.",
    "For many years a clerk added up these figures by hand, which took most of a week in January.",
    "Now a small computer does that work, and nobody on board would like to go back to pencil and paper.",
    "Passengers hardly notice any difference, except that tickets have become somewhat cheaper since then.",
    "Other harbours along the coast are thinking about whether they should follow this example soon.",
]
CODE = "```\nfor (;;) {\n\tif (row[0]) {  \n\n    use('javascript',\u00a0'lorem ipsum');\n\t}\n}\n```"
TABLE = "| Year | Trips [1] |\n|---|---|\n" + "\n".join(f"| {1950 + n} | {n * 37} |" for n in range(60))
WHOLE = {
    "code": CODE,
    "lead-ins": "\n".join(f"Output:\n```\n{n}\n```" for n in range(9)),
    "table": f"Crossings\n{TABLE}",
    "two tables": "| a | b |\n| 1 | 2 |\n\n| c | d |\n| 3 | 4 |",
    "display formulas": "$$\\frac{a}{b}$$\nwhere\n\\begin{align}\na &= x[1] \\\\\n  b\n\\end{align}",
    "inline": "Here `rows[0] = {}` stands for $\\sqrt[3]{x}$, \\(y_{1}\\) or x^{n+1}.\n`done()`",
    "prose on code": f"In JavaScript, rows[0] is {{}} at first.\n{CODE}",
    "signatures and options": f"heapq.heappush(heap, item)\n-n\n--dry-run\nsys.argv\nUsage:\n{CODE}",
    "lettered lists": "a. Cut\nb. Fold it along the line.\niv. Glue",
    "lists with capitals": "A. Cut\nB. Fold it along the line.\nIV. Glue",
    "code that begins an item": f"1. ```\n   a[0]\n   ```\n- ```sh\n  ls\n  ```\nThen:\n{CODE}",
    "quoted code": f"> ```\n> a[0]\n>\n>   b\n> ```\nThen:\n{CODE}",
    "lists": "Steps:\n1. Wait\n  - until all are on board\n    - lorries\n2. Cast off and repeat step 1.",
}


def article(middle: str) -> str:
    return "\n".join([*SENTENCES[:3], middle, *SENTENCES[3:]])


@pytest.fixture
def filtered(tmp_path: Path, whole: Any, make_task: Any, port_files: Any) -> Filtered:
    def call(*texts: str, blocks: Any = WEB, keep_structure: bool = True, **more: bool) -> Any:
        path = tmp_path / f"in{len(list(tmp_path.iterdir()))}.jsonl"
        path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
        task = make_task(path.stem, source=whole(path))
        run(build(PipelineConfig, {"blocks": blocks, "keep_structure": keep_structure, **more}, "test"), task)
        ports = (list(read_documents(whole(*port_files(task, port)))) for port in ("documents", "rejected"))
        return *ports, task.counters.values

    return call


@pytest.mark.not_quick
@pytest.mark.parametrize("name", WHOLE)
def test_code_tables_and_other_structure_survive_filters_only_with_keep_structure(
    filtered: Filtered, name: str
) -> None:
    texts = [article(WHOLE[name]), article(WHOLE[name]).replace("\n", "\r\n")]
    for keep_prose in (False, True):
        assert [document.text for document in filtered(*texts, keep_prose=keep_prose)[0]] == texts
    assert texts[0] not in [document.text for document in filtered(*texts, keep_structure=False)[0]]


def test_keep_structure_still_cleans_the_prose_around_a_code_block(filtered: Filtered) -> None:
    noise = "Share\nPlease enable JavaScript to comment.\nThis site uses cookies.\n1. Home\n2. Shop"
    (kept,), _, counts = filtered(article(f"{CODE}\n{noise}\nSo `a[1]` was found.[2][3]"))
    assert kept.text == article(f"{CODE}\nSo `a[1]` was found.")
    assert counts["c4_quality/lines_dropped/too_few_words"] == 3


def test_keep_structure_does_not_change_filter_results_for_plain_prose(filtered: Filtered) -> None:
    texts = [
        article(middle) for middle in ("Share", "a { b c", SENTENCES[0], "  It is $5 or $6 [1].", "1, " * 40)
    ]
    results = [filtered(*texts, keep_structure=is_on) for is_on in (False, True)]
    off, on = ([(d.text, d.metadata.get("reason")) for d in kept + dropped] for kept, dropped, _ in results)
    assert on == off


JUNK = {
    "only code": (CODE, "no_prose"),
    "only a table": (f"Crossings\n{TABLE}", "no_prose"),
    "spam beside code": (article(CODE + "\nBuy the best pills of the year now." * 40), "duplicate_lines"),
    "spam in a fence": (article("```" + "\nBuy the best pills now." * 80 + "\n```"), "duplicate_lines"),
    "template": (article(f"{CODE}\nHello {{{{ user.name }}}} and welcome."), "curly_bracket"),
    "no fence": (article(f"{CODE}\nif (a) {{\nb();\n}}"), "curly_bracket"),
    "Base64": (
        article(f"```\n{base64.encodebytes(random.Random(0).randbytes(900)).decode()}```"),
        "generated_code",
    ),
    "minified": (article(f"```\n{'a=f(b);' * 300}\n```"), "generated_code"),
    "numbers": (article("\n".join(f"| {n} | {n**3} |" for n in range(600))), "too_few_letters"),
    "dump": (article("\n".join(f"| row {n} | some name |" for n in range(2000))), "too_little_prose"),
}


@pytest.mark.parametrize("keep_prose", [False, True])
@pytest.mark.parametrize("name", JUNK)
def test_keep_structure_drops_junk_and_stores_its_full_text_as_rejected(
    filtered: Filtered, name: str, keep_prose: bool
) -> None:
    _, (dropped,), _ = filtered(JUNK[name][0], keep_prose=keep_prose)
    assert (dropped.text, dropped.metadata["reason"]) == JUNK[name]


def test_min_sentences_counts_only_prose_with_keep_structure(filtered: Filtered) -> None:
    for limit, num_kept in ((6, 1), (7, 0)):
        assert (
            len(filtered(article(CODE), blocks=[{"kind": "c4_quality", "min_sentences": limit}])[0])
            == num_kept
        )


def test_forum_thread_is_judged_without_its_names_dates_and_quotations(filtered: Filtered) -> None:
    quotation = f"ann said:\n{SENTENCES[0]}"
    text = "\n".join(f"ann\nOct 8, 2024\n#{n}\n{post}" for n, post in enumerate([*SENTENCES, quotation]))
    (kept,), _, _ = filtered(text)
    assert kept.metadata["content_kinds"] == ["threads"]
    assert all(post in kept.text for post in [*SENTENCES, quotation])
    assert not filtered(text, keep_structure=False)[0]


def test_language_is_detected_from_the_prose_and_not_from_code_blocks(
    filtered: Filtered, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Model:
        labels = ("en", "de")

        def best(self, text: str) -> tuple[str, float]:
            return "en" if "ferry" in text else "de", 1.0

    monkeypatch.setattr(language, "load_text_model", lambda path: Model())
    blocks = [{"kind": "language", "model_path": "model.bin", "most_characters": 50}]
    texts = [f"{CODE}\n{article('')}", "| ferry | a |\n| 1 | 2 |"]
    kept, _, _ = filtered(*texts, "```\nferry\n```\n" + "Die Fähre legt ab. " * 9, blocks=blocks)
    assert [(d.text, d.metadata["language"]) for d in kept] == [(text, "en") for text in texts]


@pytest.mark.parametrize("limit", [40, 110, 305, 350, 700])
def test_split_block_never_cuts_a_code_block_formula_or_table(filtered: Filtered, limit: int) -> None:
    pieces = [f"Output:\n{CODE}", "$a + b + c + d + e + f + g + h + i + j + k$", TABLE]
    text = "\n".join([*map(article, pieces), CODE])
    parts = [part.text for part in filtered(text, blocks=[{"kind": "split", "max_characters": limit}])[0]]
    assert "".join(parts) == text
    assert len(parts) > 2
    assert all(parts)
    assert all(any(piece in part for part in parts) for piece in pieces)


def test_filter_funnel_counts_documents_by_kind_of_content(
    filtered: Filtered, capsys: pytest.CaptureFixture[str]
) -> None:
    _, _, counters = filtered(article(""), article(f"{CODE}\n{TABLE}"), CODE)
    jobs = [{"name": "filter", "counters": counters, "config": {"blocks": WEB}, "kept_bytes": 1}]
    funnel = funnel_of(jobs)
    assert [block["name"] for block in funnel[0]["blocks"]] == [block["kind"] for block in WEB]
    assert [tuple(row.values()) for row in funnel[0]["content"]] == [
        ("code", 2, 1, [["gopher_repetition: no_prose", 1]]),
        ("prose", 1, 1, []),
        ("tables", 1, 1, []),
    ]
    print_funnel(funnel)
    assert "filter 2 -> 1 50% kept code" in " ".join(capsys.readouterr().out.split())
    assert "1 of 2, 50" in data_html({"funnel": funnel, "jobs": jobs}).partition("By kind of content")[2]


def between_sentences(*lines: str) -> str:
    return "\n".join(f"{line}\n{sentence}" for line, sentence in zip(lines, SENTENCES, strict=True))


ORDINARY = {
    "punctuation": article(
        '"Wet, cold, late," he said, "but, on the whole, good (up 7%, to $4.20, in 2021)."'
    ),
    "headings": between_sentences("The route", "Records", "1952", "Today", "Fares", "Outlook"),
    "a list": article("It carries:\n- Barley\n- Walnuts\n- Share\n- 1901"),
    "more short lines than sentences": article("\n".join(f"- Pier{letter}" for letter in "abcdefghijklmno")),
    "dialogue": article("“Ready?”\n“Yes.”\nHe stood.\nPlay."),
    "figures": article("Single fare\n$4.20\nCrossings a day:\n12"),
    "paragraphs and indentation": article("\n    A line that is set apart from the rest.\n"),
    "JavaScript": article("The clerk taught herself JavaScript and wrote the program."),
    "policies": article("The company changed its privacy policy, and its app now uses cookies."),
    "a quoted notice": article("“We use cookies as bait,” one of the anglers on board told us."),
    "curly brackets": article("The master {who is seventy} has never missed a crossing."),
    "references": article("The case of Smith v Jones [2019] is discussed in [3] at length."),
    "scene breaks": between_sentences(*"******"),
    "repeated labels": between_sentences(*["Master:", "Clerk:"] * 3),
    "headings with dots": between_sentences(*(f"Off to pier {letter}..." for letter in "abcdef")),
    "closing quotation marks": "\n".join(f"“{sentence}”" for sentence in SENTENCES),
    "a thread with dates as items": between_sentences(*(f"ann\n- Oct {day}, 2024" for day in "112233")),
}


@pytest.mark.parametrize("name", ORDINARY)
def test_ordinary_prose_passes_filters_unchanged_only_with_keep_prose(filtered: Filtered, name: str) -> None:
    texts = [ORDINARY[name], ORDINARY[name].replace("\n", "\r\n")]
    assert [document.text for document in filtered(*texts, keep_prose=True)[0]] == texts
    assert texts[0] not in [document.text for document in filtered(texts[0])[0]]


@pytest.mark.parametrize("beside", ["The route", CODE])
def test_keep_prose_still_removes_buttons_counters_and_notices(filtered: Filtered, beside: str) -> None:
    noise = [
        *("Share", "ADVERTISEMENT", "Read more", "3 Likes", "#2", "1/4", "0:41", "[edit]"),
        "Please enable JavaScript to comment.",
        "JavaScript seems to be disabled in your browser.",
        "This site uses cookies.",
        "By signing up you agree to the Terms of Use.",
        "About | Privacy Policy | Contact",
    ]
    text = article("\n".join([beside, "So it was found.[2][3]", *noise]))
    blocks = [block for block in WEB if block["kind"] == "c4_quality"]
    (kept,), _, counts = filtered(text, blocks=blocks, keep_prose=True)
    assert kept.text == article(f"{beside}\nSo it was found.")
    assert sum(count for name, count in counts.items() if "lines_dropped" in name) == len(noise)


NOT_PROSE = {
    "a style sheet": (article("Buy now .a{color:red} and save."), "curly_bracket"),
    "JSON": (article('It has {"id": 3} in it.'), "curly_bracket"),
    "a template": (article("Hello {{ name }} and welcome."), "curly_bracket"),
    "a placeholder": (article("Lorem ipsum dolor sit amet."), "lorem_ipsum"),
    "numbers": (article(" ".join(map(str, range(1000, 1040)))), "too_few_alphabetic_words"),
    "headings for sentences": ("\n".join([*SENTENCES[:4], "Fares", "Times", "Piers"]), "too_few_sentences"),
    "a listing": (article("\n".join(f"Ticket{n} Zone{n}" for n in range(30))), "too_many_short_lines"),
    "teasers": ("\n".join(f"{sentence}.." for sentence in SENTENCES), "too_many_ellipsis_lines"),
    "a repeated paragraph": (article("Book your next crossing with us today.\n" * 2), "duplicate_characters"),
}


@pytest.mark.parametrize("name", NOT_PROSE)
def test_keep_prose_still_drops_documents_that_are_not_prose(filtered: Filtered, name: str) -> None:
    _, (dropped,), _ = filtered(NOT_PROSE[name][0], keep_prose=True)
    assert (dropped.text, dropped.metadata["reason"]) == NOT_PROSE[name]


def test_keep_prose_respects_the_options_of_the_c4_quality_block(filtered: Filtered) -> None:
    text = article("Share\nThis site uses cookies.\nA line without an end")
    off = {"terminal_punctuation": False, "min_words_per_line": 0, "policies": False}
    for options, expected in ((off, text), ({}, "\n".join(SENTENCES))):
        (kept,), _, _ = filtered(text, blocks=[{"kind": "c4_quality", **options}], keep_prose=True)
        assert kept.text == expected


@pytest.mark.parametrize(
    ("name", "expected"), [("web", ["filter"]), ("chat-model", ["clean"]), ("fineweb", [])]
)
def test_only_the_expected_jobs_of_shipped_recipes_set_keep_prose(name: str, expected: list[str]) -> None:
    jobs = load_yaml(recipes.find_recipe(name)).mapping["jobs"]
    assert [job for job in jobs if jobs[job].get("config", {}).get("keep_prose")] == expected
