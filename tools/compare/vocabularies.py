"""Compare the ids of tokenizers from GGUF files with those that llama.cpp's tests expect.

    python -m tools.compare.vocabularies llama.cpp/models

Each ggml-vocab-NAME.gguf with a file .inp of texts and a file .out of their ids is read as the tokenizer of a
model is. Every text must give these ids, and the ids must give the text. Encoders (BERT) are left out.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

from tools.lib.program import Row, new_parser, new_row, report

from tokenmill.models.gguf.file import GgufFile
from tokenmill.tokens.files import load_gguf_tokenizer

SEPARATOR = "\n__ggml_vocab_test__\n"


def cases(path: Path) -> Iterator[tuple[str, list[int]]]:
    """Texts of a vocabulary with their ids."""
    texts = Path(f"{path}.inp").read_bytes().decode().removesuffix(SEPARATOR).split(SEPARATOR)
    lines = Path(f"{path}.out").read_text(encoding="utf-8").splitlines()
    return ((text, list(map(int, line.split()))) for text, line in zip(texts, lines, strict=True))


def compared(path: Path) -> Iterator[Row]:
    """The row of a vocabulary, unless it is an encoder's; prints the texts that differ."""
    metadata = GgufFile(path, where=str(path)).metadata
    if "bert" in metadata["general.architecture"]:
        return
    tokenizer, name = (
        load_gguf_tokenizer(metadata, {}, where=str(path)),
        path.stem.removeprefix("ggml-vocab-"),
    )
    known = list(cases(path))
    wrong = [
        (text, ids) for text, ids in known if (tokenizer.encode(text), tokenizer.decode(ids)) != (ids, text)
    ]
    for text, ids in wrong:
        print(
            f"{name}: {text!r}\n  expected {ids}\n  got {tokenizer.encode(text)}, {tokenizer.decode(ids)!r}"
        )
    yield new_row(name, len(wrong), f"of {len(known)} texts differ", at_most=0)


def main() -> int:
    """Compare, print a line for each vocabulary and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("folder", type=Path, help="the folder models of llama.cpp's source")
    paths = [
        path.with_suffix("") for path in sorted(parser.parse_args().folder.glob("ggml-vocab-*.gguf.out"))
    ]
    if not paths:
        parser.error("the folder has no ggml-vocab-*.gguf.out")
    return report("compare_vocabularies", [row for path in paths for row in compared(path)], table=True)


if __name__ == "__main__":
    sys.exit(main())
