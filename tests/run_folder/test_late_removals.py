"""A removal that is made in an earlier run while the run that continues it is unfinished."""

import json

import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill.cli import app
from tokenmill.errors import InputChangedError
from tokenmill.run_folder import removals

RECIPE = """\
name: corpus
inputs: {crawl: null, earlier: []}
jobs:
  read: {entry: tokenmill.data.pipeline.run, inputs: {source: crawl}}
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: read.documents}
    keep: [signatures]
  buckets:
    entry: tokenmill.data.dedup.minhash.run_buckets
    inputs: {signatures: signatures.signatures}
    sharding: {mode: count, count: 1}
  clusters:
    entry: tokenmill.data.dedup.minhash.run_clusters
    inputs: {pairs: buckets.pairs, signatures: signatures.signatures}
    sharding: {mode: whole}
  dedup:
    entry: tokenmill.data.dedup.minhash.run_filter
    inputs: {documents: read.documents, clusters: clusters.clusters}
    sharding: {over: documents}
"""


@pytest.mark.not_quick
def test_run_that_finishes_a_merge_without_the_removal_fails_afterwards(tmp_path, monkeypatch, caplog):
    def run(name, *overrides):
        overrides = [f"inputs.crawl={tmp_path}/{name}.jsonl", *overrides]
        tokenmill.run(tmp_path / "corpus.yaml", tmp_path / name, overrides, executor="local")

    (tmp_path / "corpus.yaml").write_text(RECIPE)
    for name in ("old", "new"):
        row = {"id": name, "url": f"https://{name}.test/", "text": f"{name} story " * 20}
        (tmp_path / f"{name}.jsonl").write_text(json.dumps(row) + "\n")
    run("old")
    run("new", f"inputs.earlier={tmp_path}/old")
    command = ["remove", str(tmp_path / "old"), "--domain=new.test", "--yes", "--processes=1"]
    assert CliRunner().invoke(app, command).exit_code == 0

    monkeypatch.setattr(removals, "_is_half_merged", lambda folder: True)
    with pytest.raises(InputChangedError, match="after this run began"):
        run("new", f"inputs.earlier={tmp_path}/old")
    assert "It merges its tokens, and then fails" in caplog.text
