"""Plain scripts from the fastest libraries.

    peer.py tokens OUT TOKENIZER FILE...
    peer.py dedup OUT FILE...
    peer.py web OUT TOKENIZER LANGUAGE_MODEL WARC...
    peer.py examples OUT TOKENIZER_FOLDER FILE
    peer.py perplexity OUT MODEL FILE
    peer.py pdf OUT FILE...
    peer.py search OUT ITEMS FILE
    peer.py first_token OUT MODEL PROMPT

They have no restart, checksums, provenance, statistics or rejected documents, and `web` has simpler filters.
Each imports only what it needs, since start-up counts.
"""

import os
import random
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import compress, pairwise
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import orjson
import zstandard

END_ID = 50_256  # of GPT-2
WRITTEN_IDS = 1 << 16  # as in tokenmill: a larger write takes a huge page, which may be slow to obtain
STOP_WORDS = {"the", "be", "to", "of", "and", "that", "have", "with"}
EMAIL = re.compile(r"\b[\w.+-]+@[\w-]+\.[\w.]+")
find_letter = re.compile(r"[^\W\d]").search


def load_tokenizer(path: str) -> Any:
    """Return gigatoken's encoder."""
    import gigatoken

    return gigatoken.Tokenizer.from_json(Path(path).read_text())


def read_texts(path: str) -> list[str]:
    """Return the texts of JSON lines or Parquet."""
    if path.endswith(".parquet"):
        import pyarrow.parquet as pq

        return list(pq.ParquetFile(path).read(["text"], use_threads=False)["text"].to_pylist())
    with open(path, "rb", buffering=1 << 20) as file:
        return [orjson.loads(line)["text"] for line in file]


def tokens(out: str, tokenizer_path: str, *paths: str) -> None:
    """Write ids and lengths, shuffled within each file."""
    tokenizer = load_tokenizer(tokenizer_path)
    with open(f"{out}/tokens.bin", "wb") as ids, open(f"{out}/lengths.bin", "wb") as lengths:
        for texts in map(read_texts, paths):
            random.Random(0).shuffle(texts)
            for start in range(0, len(texts), 2048):
                layout = tokenizer.encode_batch(texts[start : start + 2048], parallel=False).layout
                offsets = np.asarray(layout.offsets)
                batch = np.insert(np.asarray(layout.content.data).astype(np.uint16), offsets[1:], END_ID)
                starts = range(0, len(batch), WRITTEN_IDS)
                ids.writelines(batch[first : first + WRITTEN_IDS].data for first in starts)
                lengths.write((np.diff(offsets) + 1).astype(np.int32).data)


def dedup(out: str, *paths: str) -> None:
    """Drop each row that shares one of 14 bands of 8 hashes with an earlier one, by Daft's MinHash."""
    os.environ["DO_NOT_TRACK"] = "1"
    import daft

    is_parquet = paths[0].endswith(".parquet")
    table = daft.read_parquet(list(paths)) if is_parquet else daft.read_json(list(paths))
    text = daft.functions.normalize(daft.col("text"), remove_punct=True, lowercase=True, white_space=True)
    signed = daft.functions.minhash(text, num_hashes=112, ngram_size=5, hash_function="xxhash")
    mix = np.random.default_rng(0).integers(1 << 63, size=8, dtype=np.uint64) | np.uint64(1)
    parts = (batch[0].flatten().to_numpy() for batch in table.select(signed).to_arrow_iter())
    bands = np.concatenate([part.reshape(-1, 14, 8).astype(np.uint64) @ mix for part in parts])
    firsts = np.zeros(len(bands), np.uint8)
    for band in bands.T:
        firsts[np.unique(band, return_index=True)[1]] += 1
    if is_parquet:
        import pyarrow.parquet as pq

        pq.write_table(
            pq.read_table(list(paths)).filter(firsts == 14), f"{out}/kept.parquet", compression="zstd"
        )
        return
    is_kept = iter((firsts == 14).tolist())
    compressor = zstandard.ZstdCompressor(level=1)  # the level of our recipe
    with zstandard.open(f"{out}/kept.jsonl.zst", "wb", cctx=compressor) as sink:
        for file in open_each(paths):
            while lines := file.readlines(1 << 20):
                sink.write(b"".join(compress(lines, is_kept)))


def open_each(paths: tuple[str, ...]) -> Iterator[BinaryIO]:
    """Yield the files, each of which is open until the next."""
    for path in paths:
        with open(path, "rb", buffering=1 << 20) as file:
            yield file


def extract_pages(paths: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield the URL and the main text of each page, by FastWARC and Resiliparse."""
    from fastwarc.warc import ArchiveIterator, WarcRecordType
    from resiliparse.extract.html2text import extract_plain_text
    from resiliparse.parse.encoding import bytes_to_str, detect_encoding

    for file in open_each(paths):
        for record in ArchiveIterator(file, record_types=WarcRecordType.response):
            body = record.reader.read()
            try:
                html = body.decode()
            except UnicodeDecodeError:
                html = bytes_to_str(body, record.http_charset or detect_encoding(body))
            text = extract_plain_text(html, main_content=True, alt_texts=False)
            yield record.headers["WARC-Target-URI"], text


def is_good(text: str, lines: list[str], words: list[str], grams: list[str]) -> bool:
    """Apply rules like those of Gopher and FineWeb."""
    count = len(words)
    return (
        50 <= count <= 100_000
        and 3 <= sum(map(len, words)) / count <= 10
        and len(STOP_WORDS.intersection(words)) > 1
        and text.count("#") + text.count("...") < 0.1 * count
        and len(set(lines)) > 0.7 * len(lines)
        and sum(line.endswith((".", "!", "?", '"')) for line in lines) > 0.12 * len(lines)
        and sum(len(line) < 30 for line in lines) < 0.67 * len(lines)
        and len(set(grams)) > 0.85 * len(grams)
        and sum(word.isalpha() or bool(find_letter(word)) for word in words) > 0.8 * count
        and max(Counter(pairwise(words)).values()) < 0.1 * count
    )


def web(out: str, tokenizer_path: str, model_path: str, *paths: str) -> None:
    """Write the documents and ids of good English pages, without near copies by rensa's MinHash."""
    import fasttext
    from rensa import RMinHash

    language = fasttext.load_model(model_path)
    tokenizer = load_tokenizer(tokenizer_path)
    seen: set[int] = set()
    with (
        zstandard.open(f"{out}/documents.jsonl.zst", "wb") as documents,
        open(f"{out}/tokens.bin", "wb") as ids,
    ):
        for url, page in extract_pages(paths):
            # The method of the model itself fails with NumPy 2 in fastText 0.9.3.
            likely = language.f.predict(page.replace("\n", " ") + "\n", 1, 0.65, "strict")
            if not likely or likely[0][1] != "__label__en":
                continue
            lines = [
                line for line in page.split("\n") if line.count(" ") > 1 and "javascript" not in line.lower()
            ]
            text = "\n".join(lines)
            words = text.lower().split()
            grams = list(map(" ".join, zip(*(words[start:] for start in range(5)), strict=False)))
            if not is_good(text, lines, words, grams):
                continue
            minhash = RMinHash(112, 1)
            minhash.update(grams)
            digest = minhash.digest()
            bands = [hash((start, *digest[start : start + 8])) for start in range(0, 112, 8)]
            if seen.isdisjoint(bands):
                text = EMAIL.sub("email@example.com", text) if "@" in text else text
                documents.write(orjson.dumps({"url": url, "text": text}) + b"\n")
                ids.write(np.asarray(tokenizer.encode(text + "<|endoftext|>"), np.uint16).tobytes())
            seen.update(bands)


def write_rows(out: str, rows: Iterable[dict[str, Any]]) -> None:
    """Write compressed JSON lines."""
    with zstandard.open(f"{out}/documents.jsonl.zst", "wb") as file:
        for row in rows:
            file.write(orjson.dumps(row) + b"\n")


def examples(out: str, tokenizer_folder: str, path: str) -> None:
    """Write the ids and loss masks of conversations, and print the numbers of tokens and learned tokens."""
    # Both libraries would import torch, which only adds seconds and noise.
    os.environ["USE_TORCH"] = "0"
    import datasets
    import pyarrow.compute as pc

    sys.modules["torch"] = None  # type: ignore[assignment]
    from transformers import PreTrainedTokenizerFast

    tokenizer = PreTrainedTokenizerFast.from_pretrained(tokenizer_folder)
    del sys.modules["torch"]
    options: dict[str, Any] = {"return_dict": True, "return_assistant_tokens_mask": True}
    options["chat_template"] = Path(tokenizer_folder, "marked.txt").read_text()
    rows = datasets.Dataset.from_json(path, cache_dir=out)
    rows = rows.map(lambda batch: tokenizer.apply_chat_template(batch["messages"], **options), batched=True)
    masks = pc.list_flatten(rows.data["assistant_masks"])
    # The line break after the last answer is no part of an example.
    print([len(masks) - len(rows), pc.sum(masks).as_py()])


def perplexity(out: str, model_path: str, path: str) -> None:
    """Score each line with KenLM. The only normalization is lower case."""
    import kenlm

    model = kenlm.Model(model_path)
    with open(path, "rb") as file:
        rows = map(orjson.loads, file)
        write_rows(
            out, (row | {"score": sum(map(model.score, row["text"].lower().split("\n")))} for row in rows)
        )


def pdf(out: str, *paths: str) -> None:
    """Write the raw text of PDF files, without any analysis of the layout."""
    import pypdfium2

    files = map(pypdfium2.PdfDocument, paths)
    texts = ("\n".join(page.get_textpage().get_text_range() for page in file) for file in files)
    write_rows(out, ({"text": text} for text in texts))


def search(out: str, items_path: str, path: str) -> None:
    """Print the number of questions that share a 12-gram with a document."""

    def list_grams(text: str) -> Iterator[tuple[str, ...]]:
        words = re.findall(r"\w+", text.lower())
        return zip(*(words[start:] for start in range(12)), strict=False)

    questions = [orjson.loads(line)["question"] for line in Path(items_path).read_bytes().splitlines()]
    index = {gram: question for question in questions for gram in list_grams(question)}
    print(len({index[gram] for text in read_texts(path) for gram in list_grams(text) if gram in index}))


def first_token(out: str, model: str, prompt: str) -> None:
    """Print the most likely next token, by transformers."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer: Any = AutoTokenizer.from_pretrained(model)
    network: Any = AutoModelForCausalLM.from_pretrained(model)
    ids = network.generate(**tokenizer(prompt, return_tensors="pt"), max_new_tokens=1, do_sample=False)
    print(tokenizer.decode(ids[0, -1:]), flush=True)


if __name__ == "__main__":
    os.makedirs(sys.argv[2])
    globals()[sys.argv[1]](*sys.argv[2:])
