import pytest

from tokenmill.config.values import build
from tokenmill.data.document import Document
from tokenmill.data.filters.symbol_lines import SymbolLines, SymbolLinesConfig
from tokenmill.errors import ConfigError


def cleaned(text: str, config: SymbolLinesConfig) -> tuple[str, str | None]:
    document = Document(id="a", text=text)
    reason = SymbolLines(config).judge(document)
    return document.text, reason


@pytest.mark.parametrize(
    ("line", "share", "numbers", "kept"),
    [
        ("=====", 1.0, False, False),
        ("• • •", 1.0, False, False),
        ("— *** —", 1.0, False, False),
        ("• item", 1.0, False, True),
        ("12.5 | 13", 1.0, False, True),
        ("12.5 | 13", 1.0, True, False),
        ("１２ 三", 1.0, True, True),
        ("٣٤ ٥", 1.0, True, False),
        ("   ", 1.0, True, True),
        ("", 0.1, True, True),
        ("a ====", 0.8, False, False),
        ("a ====", 0.81, False, True),
        ("語…", 0.5, False, False),
        ("語…", 1.0, False, True),
    ],
)
def test_symbol_lines_block_drops_lines_above_the_symbol_share(
    line: str, share: float, numbers: bool, kept: bool
) -> None:
    config = SymbolLinesConfig(min_symbol_share=share, numbers=numbers)
    assert cleaned(f"before\n{line}\nafter", config)[0] == (
        f"before\n{line}\nafter" if kept else "before\nafter"
    )


def test_consecutive_symbol_lines_get_a_single_replacement() -> None:
    config = SymbolLinesConfig(replacement="* * *")
    assert cleaned("a\n--\n==\nb\n--", config)[0] == "a\n* * *\nb\n* * *"
    assert cleaned("a\n--\nb", config)[0] == "a\n* * *\nb"


def test_document_of_only_symbol_lines_is_dropped_as_empty() -> None:
    assert cleaned("--\n==", SymbolLinesConfig()) == ("", "empty")
    assert cleaned("", SymbolLinesConfig()) == ("", None)


@pytest.mark.parametrize("share", [0.0, 1.5])
def test_symbol_lines_block_rejects_an_out_of_range_share(share: float) -> None:
    with pytest.raises(ConfigError, match="out of range"):
        build(SymbolLinesConfig, {"min_symbol_share": share}, "recipe.yaml")
