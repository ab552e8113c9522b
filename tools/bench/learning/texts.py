"""Texts of bench/learning, as token shards of any vocabulary size."""

import gzip
import json
import lzma
import math
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.lib.program import shared_data
from tools.lib.tasks import new_task, port

from tokenmill.data import tokenize
from tokenmill.data.vocabulary.tokenizer_training import TrainTokenizerConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.shards import TokenShard

__all__ = ["NAMES", "Shards", "shards_of"]

NAMES = ("novels", "code", "little")
_PIECE_CHARACTERS, _HELDOUT_EVERY, _LITTLE_BYTES = 20_000, 20, 2_000_000


@dataclass(frozen=True, kw_only=True)
class Shards:
    """A text in one vocabulary."""

    train: Path
    heldout: Path
    heldout_bytes: int

    def task(self, folder: Path, **more: Sequence[Path]) -> Task:
        """A task with both as inputs."""
        return new_task(folder, tokens=[self.train], heldout=[self.heldout], **more)

    def bits_per_byte(self, nats_per_token: float) -> float:
        """A held-out loss in a unit that is the same for all vocabularies."""
        return nats_per_token * TokenShard(str(self.heldout)).num_tokens / self.heldout_bytes / math.log(2)


def shards_of(name: str, vocab_size: int, work: Path) -> Shards:
    """A text of ``NAMES``, or a plain text file; little text gets a smaller vocabulary, as in own-model."""
    folder, splits = (
        work / f"{Path(name).name}-{vocab_size}",
        dict(zip(("train", "heldout"), _texts(name), strict=True)),
    )
    if not (folder / "heldout.tokens").exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        for split, texts in splits.items():
            (folder / f"{split}.jsonl").write_text(
                "".join(json.dumps({"text": text}) + "\n" for text in texts)
            )
        task = new_task(folder, documents=[folder / "train.jsonl"])
        config = TrainTokenizerConfig(vocab_size=vocab_size, min_bytes_per_id=256, report_text_bytes=0)
        tokenize.run_train(config, task)
        for split in splits:
            own = new_task(
                folder, split, documents=[folder / f"{split}.jsonl"], tokenizer=port(task, "tokenizer")
            )
            tokenize.run(tokenize.TokenizeConfig(heldout_share=0), own)
            port(own, "train")[0].rename(folder / f"{split}.tokens")
    num_bytes = sum(len(text.encode()) for text in splits["heldout"])
    return Shards(train=folder / "train.tokens", heldout=folder / "heldout.tokens", heldout_bytes=num_bytes)


def _texts(name: str) -> tuple[list[str], list[str]]:
    if name in ("novels", "little"):
        train, heldout = (
            _read(shared_data() / f"text/novels/{split}.jsonl.xz") for split in ("train", "heldout")
        )
        return train[:: 1 if name == "novels" else sum(map(len, train)) // _LITTLE_BYTES], heldout
    if name == "code":
        texts = _read(shared_data() / "code/code.jsonl.gz")
    else:
        whole = Path(name).read_text()
        texts = [
            whole[start : start + _PIECE_CHARACTERS] for start in range(0, len(whole), _PIECE_CHARACTERS)
        ]
    return [text for index, text in enumerate(texts) if index % _HELDOUT_EVERY], texts[::_HELDOUT_EVERY]


def _read(path: Path) -> list[str]:
    data = (lzma if path.suffix == ".xz" else gzip).decompress(path.read_bytes())
    return [json.loads(line)["text"] for line in data.splitlines()]
