import itertools
import random
import re
from collections.abc import Iterable
from typing import Any

import ftfy
import pytest
from ftfy.badness import MOJIBAKE_CATEGORIES, is_bad
from ftfy.chardata import CHARMAP_ENCODINGS

from tokenmill.data.document import Document
from tokenmill.data.filters.mend_text import MendText, MendTextConfig


def mended(text: str, **settings: object) -> str:
    document = Document(id="a", text=text)
    MendText(MendTextConfig(**settings)).judge(document)  # type: ignore[arg-type]
    return document.text


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("âœ” No problems", "✔ No problems"),
        ("schÃ¶n &amp; gut", "schön & gut"),
        ("<b>a &amp; b</b>", "<b>a &amp; b</b>"),
        ("\x1b[36;44mblue\x1b[0m", "blue"),
        ("“curly” ﬁne　wide", "“curly” ﬁne　wide"),
        ("a\x00b", "ab"),
        ("\ud83d\ude00", "😀"),
        ("lone \ud800", "lone \ufffd"),
        ("", ""),
    ],
)
def test_mend_text_repairs_broken_text(text: str, wanted: str) -> None:
    assert mended(text) == wanted


def test_mend_text_passes_its_options_to_ftfy() -> None:
    assert mended("“curly” ﬁne", uncurl_quotes=True, fix_latin_ligatures=True) == '"curly" fine'
    assert mended("e\u0301", normalization="NFC") == "é"
    assert mended("âœ”", fix_encoding=False) == "âœ”"
    assert mended("a &amp; b", unescape_html=False) == "a &amp; b"


@pytest.mark.not_quick
def test_mend_text_fast_path_matches_ftfy_on_random_text() -> None:
    chance = random.Random(0)
    alphabet = "ab &;<>#x3\n\t\r\x00\x0b\x0c\x1b\x7f[mé€â"
    config = ftfy.TextFixerConfig(
        **{
            name: value
            for name, value in vars(MendTextConfig()).items()
            if name not in ("kind", "unescape_in_cells")
        },
        explain=False,
    )
    for _ in range(2000):
        text = "".join(chance.choice(alphabet[: chance.randint(3, len(alphabet))]) for _ in range(12))
        assert mended(text) == ftfy.fix_text(text, config), repr(text)


def list_category_samples() -> str:
    """Return two characters of each of ftfy's categories, and all that its patterns name singly."""
    characters = "".join(map(chr, range(0x80, 0x2600)))
    categories = [re.findall(f"[{members}]", characters) for members in MOJIBAKE_CATEGORIES.values()]
    return "".join(members[0] + members[-1] for members in categories) + "ŒœÂÃÎØÙŠàâāÄìó°×²√≈вЂВГΒβ€ "


def check_against_ftfy(texts: Iterable[str], **settings: Any) -> None:
    block = MendText(MendTextConfig(**settings))
    values = vars(MendTextConfig(**settings))
    config = ftfy.TextFixerConfig(
        **{name: values[name] for name in values.keys() & ftfy.TextFixerConfig._fields}
    )
    for text in texts:
        document = Document(id="a", text=text)
        block.judge(document)
        assert document.text == ftfy.fix_text(text, config._replace(explain=False)), repr(text)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"unescape_html": True},
        {"uncurl_quotes": True, "fix_line_breaks": True},
        {"fix_latin_ligatures": True},
        {"fix_character_width": True},
        {"normalization": "NFD"},
    ],
)
def test_mend_text_matches_ftfy_on_texts_with_sound_and_broken_lines(settings: dict[str, Any]) -> None:
    sound = ["“It’s”—so", "déjà vu", "Привет", "Ελλάδα", "مرحبا", "ﬁne，中文", "ʼ", "a\u2028b", "a\r"]
    broken = [text.encode().decode(name, "replace") for text in sound for name in CHARMAP_ENCODINGS]
    lines = [*sound, *broken, "Ã la", "\ufeffa", "a\x85"]
    texts = [f"fine\n{line}\n&lt;\n{line} &#233;\n<p>\n&amp; {line}" for line in lines]
    check_against_ftfy(texts, **settings)


@pytest.mark.slow
def test_mend_text_finds_every_short_sequence_that_ftfy_takes_for_mojibake() -> None:
    block = MendText(MendTextConfig())
    alphabet = list_category_samples() + "aZ."
    sequences = map("".join, itertools.product(alphabet, repeat=3))
    for text in itertools.chain(sequences, ["Ù·Ù·", "ГўВЂВxa"]):
        if is_bad(text):
            assert list(block._find_suspect_lines(f"a\n{text}")) == [(2, 2 + len(text))], repr(text)


def test_mend_text_passes_only_the_broken_lines_to_ftfy(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []
    monkeypatch.setattr(ftfy, "fix_text", lambda text, _: seen.append(text) or text)
    mended("“It’s R&D”—so.\r\n«Привет», größer, “中文”, příliš\nschÃ¶n\nThe end")
    assert seen == ["schÃ¶n\n"]


def test_mend_text_counts_the_documents_it_changed() -> None:
    block = MendText(MendTextConfig())
    for text in ("fine", "Ã¶", "ö"):
        block.judge(Document(id="a", text=text))
    assert block.tally.events == {"mended": 1}
