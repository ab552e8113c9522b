import gzip
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.run_folder.jobs.job import Piece

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]
TEXT = "\ufeffFirst line.\r\nSecond.\r\n\r\n \n\nThird — é.\nFourth."


@pytest.mark.not_quick
def test_text_file_is_read_by_file_line_or_paragraph_however_it_is_split(
    tmp_path: Path, whole: Whole, cut: Cut
) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(TEXT.encode())
    packed = tmp_path / "b.txt.gz"
    packed.write_bytes(gzip.compress(TEXT.encode()))
    wanted = {
        "file": ["First line.\nSecond.\n\n \n\nThird — é.\nFourth."],
        "line": ["First line.", "Second.", "Third — é.", "Fourth."],
        "paragraph": ["First line.\nSecond.", "Third — é.\nFourth."],
    }
    for unit, texts in wanted.items():
        config = ReaderConfig(text_unit=unit)  # type: ignore[arg-type]  # a literal
        for file in (path, packed):
            [piece] = whole(file)
            documents = list(read_documents([piece], config))
            assert [document.text for document in documents] == texts
            assert len({document.key for document in documents}) == len(texts)
            for place in range(1, piece.num_bytes):
                again = read_documents(cut(piece, [place]), config)
                assert [document.id for document in again] == [document.id for document in documents]


def test_text_reader_repairs_invalid_bytes_and_skips_blank_or_oversized_files(
    tmp_path: Path, whole: Whole
) -> None:
    paths = [tmp_path / name for name in ("a.txt", "b.txt", "c.txt", "d.txt")]
    for path, data in zip(paths, (b"caf\xe9", b" \n", b"x" * 500, b"good\n" * 100), strict=True):
        path.write_bytes(data)
    account = Account()
    found = read_documents(whole(*paths), ReaderConfig(max_line_bytes=400), account)
    assert [document.text for document in found] == ["caf\ufffd"]
    assert (account.broken, account.noted) == ({"too_long": 2}, {"replaced_bytes": 1})
    assert [d.id for d in read_documents(whole(*paths))] == ["a.txt", "c.txt", "d.txt"]
