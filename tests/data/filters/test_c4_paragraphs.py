import pytest

from tokenmill.data.document import Document
from tokenmill.data.filters.c4_quality import C4Paragraphs, C4ParagraphsConfig

LONG, SHORT = "x" * 200, "x" * 199


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ([LONG, LONG, LONG], None),
        ([SHORT, LONG, "", LONG, LONG + "y"], None),
        ([LONG, SHORT, LONG], "too_few_paragraphs"),
        ([LONG, LONG], "too_few_paragraphs"),
        ([], "too_few_paragraphs"),
    ],
)
def test_c4_paragraphs_drops_documents_with_too_few_long_lines(lines: list[str], reason: str | None) -> None:
    block = C4Paragraphs(C4ParagraphsConfig())
    assert block.judge(Document(id="a", text="\n".join(lines))) == reason


def test_c4_paragraphs_respects_min_paragraphs_and_min_characters() -> None:
    config = C4ParagraphsConfig(min_paragraphs=1, min_characters=3)
    assert C4Paragraphs(config).judge(Document(id="a", text="abc")) is None
    assert C4Paragraphs(config).judge(Document(id="a", text="ab\nab")) == "too_few_paragraphs"
