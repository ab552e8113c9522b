"""Documents with planted duplicates, and the jobs of deduplication run by hand."""

import json
import random
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tokenmill.data.dedup.buckets import BucketsConfig
from tokenmill.data.dedup.clusters import ClustersConfig
from tokenmill.data.dedup.drop import DuplicateFilterConfig
from tokenmill.data.dedup.minhash import (
    SignaturesConfig,
    run_buckets,
    run_clusters,
    run_filter,
    run_signatures,
    run_together,
)
from tokenmill.data.document import Document
from tokenmill.data.readers import read_documents
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.task.world import FileWorld

Shards = Sequence[Sequence[Piece]]
CONFIG = SignaturesConfig()


class Chain:
    """The jobs, run by hand; every call has folders of its own."""

    def __init__(
        self,
        make_task: Callable[..., Task],
        port_files: Callable[[Task, str], list[Path]],
        whole: Callable[..., tuple[Piece, ...]],
    ) -> None:
        self._make_task, self.port_files, self.whole = make_task, port_files, whole
        self._calls = 0

    def task(self, job: str, **more: Any) -> Task:
        """A task in a folder of its own."""
        self._calls += 1
        return self._make_task(f"{job}-{self._calls}", **more)

    def run(
        self,
        entry: Callable[[Any, Task], None],
        config: Any,
        shards: Shards,
        port: str,
        name: str = "documents",
    ) -> list[Path]:
        """An entry over shards of one input."""
        found: list[Path] = []
        for index, pieces in enumerate(shards):
            task = self.task(port, shard=index, num_shards=len(shards), **{name: pieces})
            entry(config, task)
            found += self.port_files(task, port)
        return found

    def signatures(self, shards: Shards, config: SignaturesConfig = CONFIG) -> list[Path]:
        return self.run(run_signatures, config, shards, "signatures")

    def pairs(
        self, signatures: Sequence[Path], parts: int, config: BucketsConfig | None = None, **more: Any
    ) -> tuple[list[Path], list[Task]]:
        """Files of pairs, and the tasks."""
        found: list[Path] = []
        tasks = []
        for index in range(parts):
            task = self.task(
                "pairs", shard=index, num_shards=parts, signatures=self.whole(*signatures), **more
            )
            run_buckets(config or BucketsConfig(), task)
            found += self.port_files(task, "pairs")
            tasks.append(task)
        return found, tasks

    def clusters(self, signatures: Sequence[Path], parts: int = 1, ranks: int = 1, **more: Any) -> list[Task]:
        """Tasks of the clustering, one per rank."""
        config = BucketsConfig(index="index") if "index" in more else None
        pairs, _ = self.pairs(signatures, parts, config, **more)
        inputs = {"pairs": self.whole(*pairs), "signatures": self.whole(*signatures)}
        return self.gang(run_clusters, ClustersConfig(), ranks, **inputs)

    def together(
        self, pieces: Sequence[Piece], ranks: int, config: SignaturesConfig = CONFIG, **more: Any
    ) -> list[Task]:
        """Tasks of the gang that keeps everything in memory."""
        return self.gang(run_together, config, ranks, documents=pieces, **more)

    def gang(self, entry: Callable[[Any, Task], None], config: Any, ranks: int, **inputs: Any) -> list[Task]:
        """An entry as ranks that meet at files, each in a thread."""
        self._calls += 1
        tasks = [self._make_task(f"gang-{self._calls}", **inputs) for _ in range(ranks)]
        for rank, task in enumerate(tasks):
            task.rank, task.world_size = rank, ranks
            url = f"{task.job_url}/exchange"
            task.world = FileWorld(rank=rank, world_size=ranks, url=url, timeout_seconds=60)
        with ThreadPoolExecutor(ranks) as pool:
            list(pool.map(lambda task: entry(config, task), tasks))
        return tasks

    def filter(self, shards: Shards, clusters: Sequence[Task]) -> tuple[list[Document], list[Document], Task]:
        """Kept documents, dropped documents, and the last task."""
        paths = [path for task in clusters for path in self.port_files(task, "clusters")]
        kept: list[Path] = []
        rejected: list[Path] = []
        for index, pieces in enumerate(shards):
            task = self.task(
                "dedup", shard=index, num_shards=len(shards), documents=pieces, clusters=self.whole(*paths)
            )
            run_filter(DuplicateFilterConfig(), task)
            kept += self.port_files(task, "documents")
            rejected += self.port_files(task, "rejected")
        documents = [list(read_documents(self.whole(*paths))) for paths in (kept, rejected)]
        return documents[0], documents[1], task

    def dedup(self, pieces: Sequence[Piece], config: SignaturesConfig = CONFIG, **more: Any) -> Any:
        """All jobs over some files, in one piece each."""
        clusters = self.clusters(self.signatures([pieces], config), **more)
        return self.filter([pieces], clusters)


@pytest.fixture
def chain(
    make_task: Callable[..., Task],
    port_files: Callable[[Task, str], list[Path]],
    whole: Callable[..., tuple[Piece, ...]],
) -> Chain:
    return Chain(make_task, port_files, whole)


def make_texts(seed: int = 0) -> list[str]:
    """Sixty documents; every fifth has two near copies."""
    chance = random.Random(seed)
    found = []
    for number in range(60):
        words = ["".join(chance.choices("abcdefghij", k=4)) for _ in range(chance.randint(60, 200))]
        found.append(" ".join(words))
        if number % 5 == 0:
            found.append(" ".join(words).upper() + "!")
            words[len(words) // 2] = "changed"
            found.append("  ".join(words))
    chance.shuffle(found)
    return [*found, "too short", "short"]


@pytest.fixture
def write_documents(tmp_path: Path) -> Callable[..., Path]:
    """Writes documents, given as values, to a file of JSON lines."""

    def write(name: str, values: Sequence[dict[str, Any]]) -> Path:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(json.dumps(value) + "\n" for value in values))
        return path

    return write


@pytest.fixture
def files(write_documents: Callable[..., Path]) -> list[Path]:
    """Three files of ``make_texts``."""
    return [
        write_documents(
            f"in{index}.jsonl",
            [
                {"id": f"{index}-{number}", "text": text, "url": f"https://{'abc'[number % 3]}.org/{number}"}
                for number, text in enumerate(make_texts()[index::3])
            ],
        )
        for index in range(3)
    ]
