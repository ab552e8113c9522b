"""Faults and bad inputs of a training, and the messages that they must produce."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from tokenmill import storage
from tokenmill.tokens.shards import ShardWriter

STEPS, SAVE_STEPS = 12, 4
MODEL: Mapping[str, Any] = {
    "vocab_size": 64,
    "hidden_size": 32,
    "num_layers": 2,
    "num_heads": 4,
    "num_kv_heads": 2,
    "head_dim": 8,
    "intermediate_size": 64,
}
WATCH: Mapping[str, Any] = {"slow_step_seconds": 4.0, "slow_step_factor": 5.0}
START_SECONDS = 180.0
"""Deadline of what is refused before the first step; most of it goes into starting Python."""
END_SECONDS = 60.0
"""Deadline of the gang after the fault of a rank."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """One fault."""

    item: str
    """Category."""
    injected: str
    """Description."""
    says: tuple[str, ...]
    """Phrases that the message must contain, besides rank and fix."""
    trainer: Mapping[str, Any] = field(default_factory=dict)
    """Changes to the trainer's config."""
    model: Mapping[str, Any] = field(default_factory=dict)
    """Changes to the model's sizes."""
    inputs: Mapping[str, str] = field(default_factory=lambda: {"tokens": "good.tokens"})
    """Input -> file."""
    tasks: int = 2
    """Ranks."""
    fault: Mapping[str, Any] = field(default_factory=dict)
    """Fault of a rank, see entry.py."""
    act: str = ""
    """Change to the folder: small_disk, foreign_checkpoint, lost_shard, cut_shard."""
    has_ranks: bool = True
    """Whether ranks start before the problem is detected."""
    seconds: float = START_SECONDS
    """Deadline."""
    recovers: bool = False
    """Once the cause is gone, `tokenmill resume` ends with the weights of an undisturbed run."""
    is_quick: bool = False
    """Part of --quick."""


def parallel(**values: Any) -> dict[str, Any]:
    """Changes to the trainer's config that divide the model."""
    return {"parallel": values}


def fault(kind: str, **values: Any) -> dict[str, Any]:
    """Arguments of a case in which a rank meets a fault after the first checkpoint."""
    return {"fault": {"kind": kind, "rank": 1, "step": 10} | values, "recovers": True}


EXPERTS: Mapping[str, Any] = {"experts": {"num_experts": 3, "num_active": 1, "intermediate_size": 16}}
INTERLEAVED: Mapping[str, Any] = parallel(pp=2, chunks_per_rank=2, pipeline="interleaved")

DIVISION = (
    Case(item="world size", injected="3 ranks, tp 2", tasks=3, trainer=parallel(tp=2), is_quick=True,
         says=("multiple of pp · cp · tp = 2", "3 ranks")),
    Case(item="heads", injected="5 heads, tp 2", model={"num_heads": 5, "num_kv_heads": 5},
         trainer=parallel(tp=2), says=("num_heads", "multiple of tp=2"), is_quick=True),
    Case(item="heads", injected="4 heads, 3 groups of keys", model={"num_kv_heads": 3},
         says=("num_kv_heads", "divisor of num_heads=4"), has_ranks=False),
    Case(item="ffn", injected="65 channels, tp 2", model={"intermediate_size": 65}, trainer=parallel(tp=2),
         says=("intermediate_size", "multiple of tp=2")),
    Case(item="vocab", injected="1 id, tp 2", model={"vocab_size": 1}, trainer=parallel(tp=2),
         inputs={"tokens": "one_id.tokens"}, says=("vocab",)),
    Case(item="sequence", injected="34 positions, cp 2", trainer={"seq_len": 34, **parallel(cp=2)},
         says=("sequence", "multiple of 4")),
    Case(item="sequence", injected="33 positions, sequence parallel",
         trainer={"seq_len": 33, **parallel(tp=2, sequence_parallel=True)},
         says=("seq_len", "multiple of tp=2")),
    Case(item="experts", injected="3 experts, ep 2", model=EXPERTS, trainer=parallel(ep=2),
         says=("experts", "ep=2, 3 experts")),
    Case(item="layers", injected="2 layers, pp 2, 2 chunks per rank", trainer=INTERLEAVED,
         says=("num_layers", "pp · chunks = 4")),
    Case(item="micro-batch", injected="batch 8, microbatch 3", trainer={"microbatch_size": 3},
         says=("batch_size", "3 · 2 = 6"), is_quick=True),
    Case(item="micro-batch", injected="3 microbatches, interleaved over pp 2", model={"num_layers": 4},
         trainer={"batch_size": 6, **INTERLEAVED}, says=("microbatches", "multiple of pp = 2")),
)  # fmt: skip

DATA = (
    Case(item="missing shards", injected="no such file", inputs={"tokens": "nowhere.tokens"},
         says=("nowhere.tokens",), has_ranks=False),
    Case(item="missing shards", injected="removed while the run was interrupted", act="lost_shard",
         says=("moving.tokens",), inputs={"tokens": "moving.tokens"}, recovers=True),
    Case(item="truncated shards", injected="half a shard", inputs={"tokens": "half.tokens"},
         says=("half.tokens", "footer"), is_quick=True),
    Case(item="truncated shards", injected="cut while the run was interrupted", act="cut_shard",
         says=("moving.tokens",), inputs={"tokens": "moving.tokens"}, recovers=True, has_ranks=False),
    Case(item="wrong tokenizer", injected="held-out shard of another tokenizer",
         inputs={"tokens": "good.tokens", "heldout": "other_tokenizer.tokens"},
         says=("other_tokenizer.tokens", "tokenizer 1111"), is_quick=True),
    Case(item="wrong vocab", injected="128 ids for a model of 64", inputs={"tokens": "more_ids.tokens"},
         model={"num_layers": 2}, says=("vocab_size 64", "vocab_size 128")),
)  # fmt: skip

RANKS = (
    Case(item="NaN loss", injected="a learning rate of 1e30, all ranks", seconds=END_SECONDS,
         trainer={"optimizer": {"rules": [{"learning_rate_factor": 1e33}]},
                  "guard": {"max_skipped_steps": 2}},
         says=("not finite", "learning rate")),
    Case(item="NaN loss", injected="rank 1 from step 10 on", trainer={"guard": {"max_skipped_steps": 1}},
         says=("not finite", "step 11, rank 1"), seconds=END_SECONDS, is_quick=True, **fault("nan")),
    Case(item="a rank that dies", injected="rank 1 killed with signal 9 at step 10",
         says=("killed", "rank 1 on"), seconds=END_SECONDS, is_quick=True, **fault("kill")),
    Case(item="a rank that dies", injected="rank 1 raises at step 10", says=("rank 1 of 2", "illegal memory"),
         seconds=END_SECONDS, **fault("raise")),
    Case(item="a rank that hangs", injected="rank 1 sleeps at step 10", trainer=WATCH, seconds=END_SECONDS,
         says=("rank 1 of 2 is at fault", "in hangs", "step 10"), is_quick=True, **fault("sleep")),
    Case(item="a rank that hangs", injected="rank 0 sleeps at step 10", trainer=WATCH, seconds=END_SECONDS,
         says=("rank 0 of 2 is at fault", "in hangs", "step 10"), **fault("sleep", rank=0)),
    Case(item="a rank that hangs", injected="rank 1 stuck in C with the interpreter's lock", trainer=WATCH,
         says=("rank 1 of 2 is at fault", "does not respond"), seconds=END_SECONDS, **fault("lock")),
    Case(item="a rank that hangs", injected="rank 1 stopped with SIGSTOP", trainer=WATCH, seconds=END_SECONDS,
         says=("rank 1 of 2 is at fault", "does not respond"), **fault("stop")),
)  # fmt: skip

DISK = (
    Case(item="disk full during save", injected="a disk for 1.5 checkpoints, in the background",
         act="small_disk", says=("No space left on device",), recovers=True, is_quick=True),
    Case(item="disk full during save", injected="a disk for 1.5 checkpoints, in the foreground",
         act="small_disk", trainer={"save_in_background": False}, says=("No space left on device",),
         recovers=True),
    Case(item="disk full during save", injected="files of rank 1 may not grow", says=("File too large",),
         seconds=END_SECONDS, **fault("small_files", step=7)),
    Case(item="another model", injected="an input checkpoint of another width", model={"hidden_size": 48},
         inputs={"tokens": "good.tokens", "checkpoint": "checkpoint"}, says=("different sizes",),
         is_quick=True),
    Case(item="another model", injected="start: state from another model", model={"hidden_size": 48},
         trainer={"start": "state", "num_steps": 24},
         inputs={"tokens": "good.tokens", "checkpoint": "checkpoint"},
         says=("another model", "hidden_size")),
    Case(item="another model", injected="progress of another run in the folder", act="foreign_checkpoint",
         trainer={"seed": 7}, says=("another config", "seed")),
)  # fmt: skip

CASES = (*DIVISION, *DATA, *RANKS, *DISK)


def write_tokens(path: Path, *, vocab_size: int = 64, tokenizer: str = "0", min_id: int = 0) -> None:
    """Random tokens to train on."""
    writer = ShardWriter(vocab_size=vocab_size, tokenizer_sha256=tokenizer * 64, end_id=0)
    random = np.random.default_rng(0)
    for _ in range(80):
        writer.add([int(number) for number in random.integers(min_id, min(vocab_size, 64), 200)])
    path.unlink(missing_ok=True)
    with storage.create(str(path)) as file:
        writer.write(file)


def write_all_tokens(folder: Path) -> None:
    """Every token file that a case names."""
    write_tokens(folder / "good.tokens")
    write_tokens(folder / "one_id.tokens", vocab_size=1)
    write_tokens(folder / "other_tokenizer.tokens", tokenizer="1")
    write_tokens(folder / "more_ids.tokens", vocab_size=128)
    data = (folder / "good.tokens").read_bytes()
    (folder / "half.tokens").write_bytes(data[: len(data) // 2])
