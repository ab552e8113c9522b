import random
from itertools import pairwise

import pytest
from markdown_it import MarkdownIt

from tokenmill.data.document import Document
from tokenmill.data.text.prose import prose_of
from tokenmill.data.text.structure import find_code, find_spans


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("kind", "piece"),
    [
        ("code", "```python\nif a:\n\n    b = '$x$'\n```"),
        ("code", "````\n```\ninner\n```\n````"),
        ("code", "`a`"),
        ("code", "``a ` b``"),
        ("code", "`print('a', b)`"),
        ("tables", "| a | `b` |\n|---|---|\n| $1 | 2$ |"),
        ("formulas", "$a + b$"),
        ("formulas", r"$ \frac{1}{2} $"),
        ("formulas", "$$\na = b\n$$"),
        ("formulas", r"\(a[1]\)"),
        ("formulas", "\\[\na \\\\[2pt] b\n\\]"),
        ("formulas", "\\begin{align*}\n\\begin{cases}a\\end{cases}\n\\end{align*}"),
        ("formulas", "^{n^{2}+1}"),
    ],
)
def test_find_spans_returns_each_markup_span_including_its_delimiters(
    kind: str, piece: str, line_end: str
) -> None:
    piece = piece.replace("\n", line_end)
    for text in (piece, f"\ufeff{piece}", f"It costs $5.{line_end}{piece}{line_end}Or $6."):
        assert [(span.kind, text[span.start : span.end]) for span in find_spans(text)] == [(kind, piece)]


@pytest.mark.parametrize(
    "text",
    [
        "From $5-$10, or US$ 7 and 8$ or 9$.",
        "Go to $HOME/$USER and set $a or $b.",
        "Prices: $$ for the lunch and $$ for the dinner, $$$ for wine.",
        "He said `no' and then `yes'.",
        "I don`t know, and he doesn`t care.",
        "Home | About | Contact\n| one row |",
        "```\nnever closed",
    ],
)
def test_find_spans_finds_no_code_formulas_or_tables_in_plain_prose(text: str) -> None:
    assert find_spans(text) == []


def test_code_fence_detection_matches_a_commonmark_parser() -> None:
    rng = random.Random(0)
    parser = MarkdownIt("zero").enable("fence")
    for _ in range(300):
        lines = rng.choices(["```", "````", "```c", "text", "", "a ``` b", "$$", "\\[", "\\]"], k=12)
        text = "\n".join([*lines, "end"])
        fences = [
            lines[slice(*token.map)]
            for token in parser.parse(text)
            if token.type == "fence" and token.map[1] <= len(lines)
        ]
        for spans in (find_code(text), find_spans(text)):
            assert [
                text[span.start : span.end].split("\n") for span in spans if span.kind == "code"
            ] == fences


@pytest.mark.not_quick
def test_markup_spans_never_overlap_and_parsed_lines_rejoin_to_the_source_text() -> None:
    rng = random.Random(0)
    marks = [*"`$|{}^_\\()[] a1\n\r\ud800", "\n```\n", "|\n|", "$$", "\\begin{a}", "\\end{a}"]
    for _ in range(2000):
        prose = prose_of(Document(id="a", text="".join(rng.choices(marks, k=40))))
        assert all(first.end <= second.start for first, second in pairwise(prose.spans))
        assert "\n".join("".join(line.pieces) for line in prose.lines) == prose.source


@pytest.mark.parametrize("stray", ["> ```\n> a", "- ```\n  a"])
def test_unclosed_code_fence_ends_with_its_list_item_or_block_quote(stray):
    text = f"{stray}\nProse.\n```\nb\n```"
    assert [text[span.start : span.end] for span in find_spans(text)] == ["```\nb\n```"]


@pytest.mark.parametrize(
    "code", ["~~~c\nif (a) {\n}\n~~~", "~~~\nls\n~~~", "    if (a) {\n\n    }", "\tx = f(y)"]
)
def test_find_spans_returns_indented_code_and_code_between_tildes(code: str) -> None:
    text = f"Run this.\n\n{code}\n\nIt works."
    assert [text[span.start : span.end] for span in find_spans(text)] == [code.strip()]


@pytest.mark.parametrize(
    "text",
    [
        "Title\n~~~~~\nSome text.\n\nOther\n~~~~~\nMore text.",
        "She left.\n\n~~~\n\nHe came.\n\n~~~\n\nThey met.",
        "He wrote:\n\n    The sea is calm tonight;\n    The tide is full (at last).\n\nSo it was.",
    ],
)
def test_underlines_dividers_and_indented_prose_are_no_code(text: str) -> None:
    assert not find_spans(text)
