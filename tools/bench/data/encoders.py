"""CPU time of encoding with published tokenizers, and a comparison of their ids with those of ``tokenizers``.

A byte-level tokenizer is compared with GPT-2's, and any other with the package ``tokenizers`` on one thread.
Each round starts with an empty word cache. Loading the tokenizer is not measured.
"""

import json
import statistics
from pathlib import Path

from tools.bench.data.frame import Bench, Stopwatch, Work, rate_of
from tools.lib.corpus import documents
from tools.lib.program import Row, format_row, new_row, timed_row

from tokenmill.tokens.tokenizer import Tokenizer

BATCH_TEXTS = 256
SAMPLE_STEP = 16
"""``tokenizers`` is slow, so it encodes one text in this many. Each round takes other texts."""


def rows(bench: Bench) -> list[Row]:
    """Return two rows for each tokenizer: its time, and the number of texts with wrong ids."""
    if not bench.tokenizers:
        print("left out, since --tokenizers names no files")
        return []
    texts = bench.texts or documents(bench.cache, count=2000 if bench.quick else 8000).path
    samples: dict[Path, list[dict[str, float]]] = {path: [] for path in bench.tokenizers}
    for number in range(bench.rounds):
        for path, figures in samples.items():
            arguments = {"texts_path": str(texts), "tokenizer_path": str(path), "first_sampled": number}
            figures.append(bench.measure(Work("data.encoders", "encoding", arguments)))
    gpt2_rate = statistics.median(map(rate_of, samples[bench.tokenizers[0]]))
    table = [row for path, figures in samples.items() for row in compare(path, figures, gpt2_rate)]
    print("\n".join(map(format_row, table)))
    return table


def compare(path: Path, samples: list[dict[str, float]], gpt2_rate: float) -> list[Row]:
    """Return the rows of one tokenizer. ``ratio`` is its time divided by that of its peer."""
    rate = statistics.median(map(rate_of, samples))
    if samples[0]["is_byte_level"]:
        peer, peer_rate, limit, aim = "GPT-2", gpt2_rate, 3.0, 1.5
    else:
        exact_rate = statistics.median(figures["exact_rate"] for figures in samples)
        peer, peer_rate, limit, aim = "tokenizers", exact_rate, 0.5, 0.1
    ratio = peer_rate / rate
    fields = {"peer": round(peer_rate, 1), "ratio": round(ratio, 3), "at_most": limit, "aim": aim}
    num_different = sum(figures["num_different"] for figures in samples)
    return [
        timed_row(
            f"{path}, against {peer}", rate, "MB per CPU second", 1, aim_reached=ratio <= aim, **fields
        ),
        new_row(f"{path}, different ids", num_different, "texts", at_most=0),
    ]


def encoding(texts_path: str, tokenizer_path: str, first_sampled: int) -> dict[str, float]:
    """Encode all texts with our tokenizer, and then a sample of them with ``tokenizers``."""
    with open(texts_path, "rb") as file:
        texts = [json.loads(line)["text"] for line in file]
    data = Path(tokenizer_path).read_bytes()
    config = json.loads(data)
    is_byte_level = "ByteLevel" in json.dumps(config["pre_tokenizer"])
    # No end token is appended, so any special token will do.
    end_token = next(token["content"] for token in config["added_tokens"] if token["special"])
    del config
    tokenizer = Tokenizer(data, end_token=end_token)
    with Stopwatch() as watch:
        for start in range(0, len(texts), BATCH_TEXTS):
            tokenizer.encode_flat(texts[start : start + BATCH_TEXTS])
    sample = texts[first_sampled::SAMPLE_STEP]
    with Stopwatch() as exact_watch:
        expected = tokenizer._encode_exact(sample)
    pairs = zip(tokenizer.encode_batch(sample), expected, strict=True)
    return watch.figures(
        num_bytes=count_bytes(texts),
        is_byte_level=is_byte_level,
        exact_rate=rate_of(exact_watch.figures(num_bytes=count_bytes(sample))),
        num_different=sum(ours != theirs for ours, theirs in pairs),
    )


def count_bytes(texts: list[str]) -> int:
    """Return the size of the texts in UTF-8."""
    return sum(len(text.encode()) for text in texts)
