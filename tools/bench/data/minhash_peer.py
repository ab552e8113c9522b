"""The peer's MinHash stages, for tools/bench/data/minhash; runs with the peer's Python."""

import shutil
from pathlib import Path
from typing import Any

from datatrove.pipeline.dedup import (
    MinhashDedupBuckets,
    MinhashDedupCluster,
    MinhashDedupFilter,
    MinhashDedupSignature,
)
from datatrove.pipeline.dedup.minhash import MinhashConfig
from datatrove.pipeline.readers import JsonlReader
from datatrove.pipeline.writers import JsonlWriter
from datatrove.utils.hashing import HashConfig
from tools.bench.data.frame import Stopwatch

CONFIG = MinhashConfig(hash_config=HashConfig(precision=64))


def reader(path: str) -> JsonlReader:
    """A reader of one file."""
    return JsonlReader(str(Path(path).parent), glob_pattern=Path(path).name)


def sign(path: str, folder: Path) -> None:
    """Stage 1."""
    step = MinhashDedupSignature(str(folder / "signatures"), config=CONFIG)
    step.run(reader(path).run(None, 0, 1), 0, 1)


def signatures(path: str, num_bytes: int, folder: str) -> dict[str, float]:
    """Stage 1, its tokenizer loaded before."""
    shutil.rmtree(folder, ignore_errors=True)
    step = MinhashDedupSignature(str(Path(folder) / "signatures"), config=CONFIG)
    step.get_signature(step.get_shingles("one two three four five six seven"))
    with Stopwatch() as watch:
        step.run(reader(path).run(None, 0, 1), 0, 1)
    return watch.figures(num_bytes=num_bytes)


def match(folder: Path) -> Any:
    """Stages 2 and 3; the last step."""
    for rank in range(CONFIG.num_buckets):
        MinhashDedupBuckets(str(folder / "signatures"), str(folder / "pairs"), config=CONFIG).run(
            None, rank, CONFIG.num_buckets
        )
    last = MinhashDedupCluster(str(folder / "pairs"), str(folder / "removals"), config=CONFIG)
    last.run(None, 0, 1)
    return last


def stages(folder: str, num_records: int) -> dict[str, float]:
    """Stages 2 and 3 over synthetic signatures."""
    with Stopwatch() as watch:
        last = match(Path(folder))
    return watch.figures(num_bytes=num_records, leaving=last.stats["to_remove"].total)


def stage_4(path: str, num_bytes: int, folder: str) -> dict[str, float]:
    """Stage 4, after all that comes before it."""
    directory = Path(folder)
    if not (directory / "signatures").exists():
        sign(path, directory)
    if not (directory / "removals").exists():
        match(directory)
    step = MinhashDedupFilter(str(directory / "removals"))
    writer = JsonlWriter(str(directory / "kept"))
    with Stopwatch() as watch:
        for _ in writer.run(step.run(reader(path).run(None, 0, 1), 0, 1), 0, 1):
            pass
        writer.close()
    return watch.figures(num_bytes=num_bytes)
