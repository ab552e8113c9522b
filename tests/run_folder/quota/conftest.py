"""A data recipe of a few documents."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from tokenmill import cli

RECIPE = """
name: chain
inputs: {source: null, evaluation_sets: []}
jobs:
  first:
    entry: tokenmill.data.pipeline.run
    inputs: {source: source}
    config: {blocks: [{kind: regex, pattern: first}]}
    sharding: {target_bytes: 3000}
  second:
    entry: tokenmill.data.pipeline.run
    inputs: {source: first.documents}
    config: {blocks: [{kind: regex, pattern: second}]}
    sharding: {target_bytes: 1000}
  items:
    entry: tokenmill.data.decontaminate_jobs.run_index
    inputs: {items: evaluation_sets}
    sharding: {mode: whole}
  last:
    entry: tokenmill.data.decontaminate_jobs.run_filter
    inputs: {documents: second.documents, index: items.index}
    sharding: {over: documents, target_bytes: 400}
  count:
    entry: entries.count_files
    inputs: {files: last.documents}
    sharding: {mode: whole}
"""


def _invoke(*words: str) -> Result:
    return CliRunner().invoke(cli.app, list(words))


@pytest.fixture
def mill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """Runs a command beside the recipe and 60 documents; returns its output. ``run`` gets its arguments."""
    monkeypatch.chdir(tmp_path)
    words = ["first"] * 10 + ["second"] * 10 + ["kept"] * 40
    lines = [json.dumps({"id": f"{n:02d}", "text": f"{word} {n**40:080d}"}) for n, word in enumerate(words)]
    (tmp_path / "in.jsonl").write_text("\n".join(lines) + "\n")
    (tmp_path / "chain.yaml").write_text(RECIPE)

    def call(*words: str, code: int = 0, run: str = "run") -> str:
        if words[0] in ("run", "plan"):
            given = ("--run-dir", run, "--set", "inputs.source=in.jsonl", "--executor", "local")
            words = (words[0], "chain.yaml", *given, *words[1:])
        result = _invoke(*words)
        assert result.exit_code == code, result.output
        return result.stdout if "--json" in words else result.output

    return call
