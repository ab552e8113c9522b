"""A run of real pages with every kind of file that the passes read, for faults/passes and bench/passes."""

import gzip
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tools.lib.program import shared_data
from tools.lib.runs import driver_environment, job_spec, run_cli, write_yaml


def read_pages() -> list[dict[str, Any]]:
    """Return the real pages, as documents."""
    with gzip.open(shared_data() / "extraction_gold.jsonl.gz") as file:
        rows = list(map(json.loads, file))
    return [
        {
            "id": row["record_id"],
            "url": row["url"],
            "text": row["gold_text"],
            "metadata": {"language": row["lang"], "date": row["date"]},
        }
        for row in rows
        if row["gold_text"]
    ]


def make_run(run: Path, num_copies: int, num_files: int, more_jobs: Mapping[str, Any]) -> None:
    """Filter, tokenize and merge some copies of the pages, each on domains of its own, and train on them."""
    pages = read_pages()
    run.parent.mkdir(parents=True, exist_ok=True)
    source = run.parent / "pages.jsonl"
    with source.open("w") as file:
        for copy in range(num_copies):
            for page in pages:
                url = page["url"].replace(".", f"{copy or ''}.", 2)
                print(json.dumps(page | {"id": f"{copy}{page['id']}", "url": url}), file=file)
    size = source.stat().st_size // num_files + 1
    blocks = [{"kind": "regex", "pattern": "(?i)cookie"}]
    inputs = {"documents": "clean.documents", "tokenizer": "tokenizer.tokenizer"}
    merge = {"target_tokens": size // 4, "chunk_tokens": size // 40}
    trainer = {"preset": "test", "seq_len": 256, "batch_size": 8, "microbatch_size": 8, "device": "cpu"}
    jobs = {
        "clean": job_spec(
            "tokenmill.data.pipeline.run", {"input": "pages"}, {"blocks": blocks}, target_bytes=size
        ),
        "tokenizer": job_spec(
            "tokenmill.data.tokenize.run_train", {"documents": "sample"}, {"vocab_size": 8192}
        ),
        "tokens": job_spec("tokenmill.data.tokenize.run", inputs, over="documents", target_bytes=size // 3),
        "merge": job_spec(
            "tokenmill.tokens.merge.run", {"tokens": "tokens.train"}, merge, mode="count", count=2
        ),
        "train": job_spec(
            "tokenmill.training.trainer.run", {"tokens": "merge.tokens"}, trainer | {"num_steps": 10}
        ),
    }
    jobs["train"] |= {"layout": "gang", "resources": {"tasks": 1}}
    sample = run.parent / "sample.jsonl"
    sample.write_text("".join(f"{json.dumps(page)}\n" for page in pages[::3]))
    recipe = {
        "name": "pages",
        "inputs": {"pages": str(source), "sample": str(sample)},
        "jobs": {**jobs, **more_jobs},
    }
    recipe_file = write_yaml(run.parent / "pages.yaml", recipe)
    run_cli("run", recipe_file, "--run-dir", run, "--executor", "local", env=driver_environment())
