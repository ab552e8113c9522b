"""The peer's side of tools/bench/data/io.py; runs with the peer's Python."""

import shutil
from pathlib import Path
from tempfile import mkdtemp

from datatrove.executor import LocalPipelineExecutor
from datatrove.pipeline.readers import JsonlReader
from datatrove.pipeline.writers import JsonlWriter
from tools.bench.data.frame import Stopwatch


def read(path: str, num_bytes: int) -> dict[str, float]:
    """Read JSON lines in an executor, as the published baseline does."""
    source, logs = Path(path), mkdtemp()
    reader = JsonlReader(str(source.parent), glob_pattern=source.name)
    executor = LocalPipelineExecutor(pipeline=[reader], tasks=1, logging_dir=logs)
    with Stopwatch() as watch:
        executor.run()
    shutil.rmtree(logs)
    return watch.figures(num_bytes=num_bytes)


def read_alone(path: str, num_bytes: int) -> dict[str, float]:
    """Read JSON lines with the reader alone."""
    source = Path(path)
    reader = JsonlReader(str(source.parent), glob_pattern=source.name)
    with Stopwatch() as watch:
        count = sum(1 for _ in reader.run())
    return watch.figures(num_bytes=num_bytes, documents=count)


def write(path: str, num_bytes: int, packing: str) -> dict[str, float]:
    """Write documents that are in memory."""
    source, out = Path(path), mkdtemp()
    documents = list(JsonlReader(str(source.parent), glob_pattern=source.name).run())
    writer = JsonlWriter(out, compression=packing)
    with Stopwatch() as watch, writer:
        for document in documents:
            writer.write(document)
    size = sum(file.stat().st_size for file in Path(out).iterdir())
    shutil.rmtree(out)
    return watch.figures(num_bytes=num_bytes, stored_bytes=size)
