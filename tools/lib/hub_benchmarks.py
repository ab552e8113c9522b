"""Benchmarks in a mock of the Hub, under the names, commits and paths of the real ones.

The rows come from a folder of samples, so one sample may stand in for several splits.
"""

import gzip
import io
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
import yaml
from tools.lib.web_mock import HubMock

from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.questions import Publication
from tokenmill.storage.hub import HubPath

__all__ = ["fill", "publish", "publish_benchmark"]

Rows = Sequence[Mapping[str, Any]]
_OF_HARNESS = {
    "google/IFEval": ("ifeval.jsonl.gz", ["train"]),
    "HuggingFaceH4/MATH-500": ("math500.jsonl.gz", ["test"]),
    "baber/piqa": ("suite/piqa.validation.jsonl.gz", ["train", "validation"]),
    "lighteval/siqa": ("suite/siqa.validation.jsonl.gz", ["train", "validation"]),
}
"""Data sets that only lm-evaluation-harness reads: the file of the sample, and the splits."""
_SPLIT_FILE = re.compile(r"([^/]+)/(\w+)[-/][^/]*\.parquet")


def publish(
    hub: HubMock, repository: str, files: Mapping[str, Rows], *, commit: str = "", branch: str = "main"
) -> str:
    """Commit rows to the data set ``OWNER/NAME`` as Parquet or JSON lines; returns the commit.

    Files named ``CONFIG/SPLIT-….parquet`` enter the data set's card; the folder ``data`` is the default.
    """
    name = f"datasets/{repository}"
    encoded = {path: _encode(path, rows) for path, rows in files.items()}
    commit = hub.commit(name, encoded, commit=commit, branch=branch)
    top = hub.root / name / commit
    card = _card(str(path.relative_to(top)) for path in sorted(top.rglob("*.parquet")))
    return hub.commit(name, {"README.md": card.encode()}, commit=commit, branch=branch)


def _encode(path: str, rows: Rows) -> bytes:
    if not path.endswith(".parquet"):
        return "".join(json.dumps(row) + "\n" for row in rows).encode()
    file = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.Table.from_struct_array(pyarrow.array(rows)), file)
    return file.getvalue()


def _card(paths: Iterable[str]) -> str:
    configs: dict[str, list[dict[str, str]]] = {}
    for match in filter(None, map(_SPLIT_FILE.fullmatch, paths)):
        name = "default" if match[1] == "data" else match[1]
        configs.setdefault(name, []).append({"split": match[2], "path": match[0]})
    header = {"configs": [{"config_name": name, "data_files": files} for name, files in configs.items()]}
    return f"---\n{yaml.safe_dump(header)}---\n" if configs else "A mock.\n"


def publish_benchmark(hub: HubMock, name: str, rows: Rows, shots: Rows = ()) -> None:
    """Publish the items of a built-in benchmark where it is fetched, and its few-shot rows if given."""
    benchmark = BENCHMARKS[name]
    for publication, chosen in ((benchmark.rows, rows), (benchmark.shots, shots)):
        if publication and chosen and publication.url.startswith("hf://"):
            _publish_split(hub, publication, chosen, benchmark.subtask_key)


def _publish_split(hub: HubMock, publication: Publication, rows: Rows, subtask_key: str) -> None:
    place, files = HubPath.of(publication.url), dict[str, list[Mapping[str, Any]]]()
    path = place.path.replace("-*.", "-00000-of-00001.").replace("/*.", "/0000.")
    for row in rows:  # a wildcard that is left is the folder of a subtask
        files.setdefault(path.replace("*", str(row.get(subtask_key))), []).append(row)
    repository = place.repository.removeprefix("datasets/")
    publish(hub, repository, files, commit=place.revision, branch=publication.branch or "main")


def fill(hub: HubMock, folder: Path | str, max_rows: int = 0) -> None:
    """Publish the samples of a folder, at most ``max_rows`` of each; 0: all.

    It may hold ``suite/BENCHMARK.validation.jsonl.gz``, ``suite/mmlu.dev.jsonl.gz``, ``BENCHMARK*.jsonl.gz``,
    and the files of ``_OF_HARNESS``.
    """

    def sample(*patterns: str, num: int = max_rows) -> Rows:
        paths = [path for pattern in patterns for path in sorted(Path(folder).glob(pattern))]
        lines = gzip.decompress(paths[0].read_bytes()).splitlines() if paths else []
        return [json.loads(line) for line in lines[: num or None]]

    for name in BENCHMARKS:
        rows = sample(f"suite/{name}.validation.jsonl.gz", f"{name}*.jsonl.gz")
        publish_benchmark(hub, name, rows, sample(f"suite/{name}.dev.jsonl.gz", num=0) or rows[::-1])
    for repository, (file, splits) in _OF_HARNESS.items():
        if rows := sample(file):
            publish(hub, repository, {f"data/{split}-00000-of-00001.parquet": rows for split in splits})
