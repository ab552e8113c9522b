"""The peer's side of data_bloom: Dolma's deduper, in one thread; runs with the Python that has dolma."""

import importlib.machinery
import importlib.util
import json
import os
import shutil
from pathlib import Path
from types import ModuleType

from tools.bench.data.frame import Stopwatch


def load_extension() -> ModuleType:
    """Return Dolma's Rust module; its package would also load all taggers, and download their data."""
    package = importlib.util.find_spec("dolma")
    if package is None:
        raise SystemExit("--dolma: this environment has no dolma")
    spec = importlib.machinery.PathFinder.find_spec("dolma", package.submodule_search_locations)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def paragraphs(path: str, num_bytes: int, folder: str, **settings: float) -> dict[str, float]:
    """Write the spans of duplicate paragraphs into ``attributes/bloom``, beside the documents' folder."""
    # It makes a client of S3 even for local files, which must not ask the network for its settings.
    os.environ.update(AWS_EC2_METADATA_DISABLED="true", AWS_REGION="us-east-1")
    for old in (folder, Path(path).parents[1] / "attributes"):
        shutil.rmtree(old, ignore_errors=True)
    Path(folder).mkdir(parents=True)
    by_ngram = {
        "ngram_length": settings["ngram_words"],
        "stride": 0,
        "overlap_threshold": settings["duplicate_threshold"],
        "skip_short_paragraphs": True,
    }
    config = {
        "documents": [path],
        "work_dir": {"input": f"{folder}/input", "output": f"{folder}/output"},
        "dedupe": {"name": "bloom", "paragraphs": {"attribute_name": "duplicates", "by_ngram": by_ngram}},
        "bloom_filter": {
            "file": f"{folder}/filter.bin",
            "read_only": False,
            "size_in_bytes": 0,
            "estimated_doc_count": settings["expected_items"],
            "desired_false_positive_rate": settings["false_positive_rate"],
        },
        "processes": 1,
    }
    dolma = load_extension()
    with Stopwatch() as watch:
        dolma.deduper_entrypoint(json.dumps(config))
    return watch.figures(num_bytes=num_bytes)
