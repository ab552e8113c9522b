"""Compare the block encoder with transformers' text-classification pipeline: scores, and speed on one core.

    python -m tools.compare.encoders DOCUMENTS.jsonl.gz

Sentences, paragraphs and whole documents of the file are scored in float32, up to 512 tokens. The pipeline
runs with its default, one text at a time, and in batches of 32. Loading a model is not timed. The three
take turns, and the median of the rounds counts.

Results:

`python -m tools.compare.encoders DOCUMENTS` scores WikiText-2 in float32 on one EPYC core with AVX2. The peer
is the `pipeline` of transformers 5.23, at the faster of batch sizes 1 and 32. Figures are medians of three
rounds, which vary by a fifth.

    texts                          DistilBERT SST-2, per CPU      ratio  ms-marco-MiniLM-L6-v2, per CPU  ratio
                                     second                                second
    64 sentences                   26.6                           1.95   87.2                            1.91
    16 paragraphs                  11.2                           1.55   38.6                            1.59
    4 documents, cut at 512        1.83                           1.19   5.95                            1.16
      tokens

Scores differ by less than 0.00001. BERT, DistilBERT, RoBERTa, XLM-RoBERTa, CamemBERT and ELECTRA compute
their last layer for the first token only, and on a CPU without padding. Other families use transformers'
layers, as does a model that differs from transformers when it is loaded. Long texts gain little, because both
programs reach 66 to 74 of the core's 90 GFLOP/s.
"""

import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import huggingface_hub
import numpy as np
import torch
import transformers
from tools.lib.program import Row, new_parser, new_row, report, timed_row
from tools.lib.tasks import piece_of

from tokenmill.data.document import Document
from tokenmill.data.filters.classifier import cut
from tokenmill.data.filters.encoder import EncoderClassifier, EncoderConfig
from tokenmill.data.readers import read_documents
from tokenmill.data.text.plain import plain

MODELS = ("distilbert/distilbert-base-uncased-finetuned-sst-2-english", "cross-encoder/ms-marco-MiniLM-L6-v2")
FILES = ["config.json", "model.safetensors", "tok*.json", "vocab.txt", "special_tokens_map.json"]
COUNTS = {"sentence": 64, "paragraph": 16, "document": 4}


def sample(path: Path, unit: str, count: int) -> list[str]:
    """Random units of the documents of a file."""
    texts = [document.text for document in read_documents([piece_of(path)])]
    units = [plain(part).strip() for text in texts[:200] for part in cut(text, unit) if part.strip()]
    return [units[index] for index in np.random.default_rng(0).permutation(len(units))[:count]]


def timed(score: Callable[[list[str]], list[float]], texts: list[str]) -> tuple[list[float], float]:
    """Scores, and texts per CPU second after a warm-up."""
    score(texts[:1])
    started = time.process_time()
    return score(texts), len(texts) / (time.process_time() - started)


def compared(name: str, samples: dict[str, list[str]], num_rounds: int) -> Iterator[Row]:
    """Rows of one model."""
    folder = name if Path(name).is_dir() else huggingface_hub.snapshot_download(name, allow_patterns=FILES)
    peer: Any = transformers.pipeline("text-classification", folder, device="cpu", dtype=torch.float32)
    label, is_single = peer.model.config.id2label[0], peer.model.config.num_labels == 1
    block = EncoderClassifier(EncoderConfig(model_path=folder, label=label))
    options: dict[str, Any] = {"truncation": True, "max_length": 512, "top_k": None}
    options |= {"function_to_apply": "none"} if is_single else {}

    def ours(texts: list[str]) -> list[float]:
        return [item.metadata["score"] for item in block.run(Document(id="", text=text) for text in texts)]

    def theirs(texts: list[str], batch_size: int = 1) -> list[float]:
        rows = peer(texts, batch_size=batch_size, **options)
        return [item["score"] for row in rows for item in row if item["label"] == label]

    for unit, texts in samples.items():
        ways: list[Callable[[list[str]], list[float]]] = [ours, theirs, lambda part: theirs(part, 32)]
        rounds = [[timed(way, texts) for way in ways] for _ in range(num_rounds)]
        speed, *others = np.median([[rate for _, rate in each] for each in rounds], axis=0).tolist()
        found, wanted, best = rounds[0][0][0], rounds[0][1][0], max(others)
        work, error = f"{name}, {len(texts)} {unit}s", float(np.abs(np.subtract(found, wanted)).max())
        yield new_row(work, error, "largest difference", 7, at_most=1e-4)
        ratio = round(speed / best, 2)
        yield timed_row(work, speed, "per CPU second", 2, peer=round(best, 2), ratio=ratio, at_least=1)


def main() -> int:
    """Compare, print a line for each row and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("documents", type=Path, help="a file of English documents")
    parser.add_argument("--models", nargs="+", default=MODELS, help="folders, or names on the Hub")
    parser.add_argument("--scale", type=int, default=1, help="multiplies the number of texts")
    parser.add_argument("--rounds", type=int, default=3, help="timings of each row")
    options = parser.parse_args()
    torch.set_num_threads(1)
    samples = {unit: sample(options.documents, unit, count * options.scale) for unit, count in COUNTS.items()}
    rows = [row for name in options.models for row in compared(name, samples, options.rounds)]
    return report("compare_encoders", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
