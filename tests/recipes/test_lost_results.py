"""A run whose jobs are complete fails if its result is not what the command asked for."""

import json

import pytest

import tokenmill
from tokenmill.errors import InputError


@pytest.mark.not_quick
def test_typed_blocklist_fails_the_run_if_no_document_has_a_url(tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"text": "a", "link": "https://bad.test/a"}\n')
    job = {
        "entry": "tokenmill.data.pipeline.run",
        "inputs": {"source": "documents"},
        "config": {"blocks": [{"kind": "url"}]},
    }
    recipe = {"name": "own", "inputs": {"documents": f"{tmp_path}/rows.jsonl"}, "jobs": {"read": job}}
    (tmp_path / "own.yaml").write_text(json.dumps(recipe))

    def run(*overrides):
        blocklist = "jobs.read.config.blocks.url.domains=[other.test]"
        tokenmill.run(tmp_path / "own.yaml", tmp_path / "run", [blocklist, *overrides], executor="local")

    with pytest.raises(InputError, match=r"(?s)has checked no document.*url_key=NAME"):
        run()
    run("jobs.read.config.reader.url_key=link")
