"""A run reads the input versions that it was planned with, and resumes after outages and changes."""

import gzip
import os

import fsspec
import pytest
from remote_inputs import DUMP, RECIPE, dump, ids, invoke, lines, read, table
from tools.lib.web_mock import Reply

from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

REPOSITORY = "datasets/team/web"


def test_hub_commit_made_after_planning_is_ignored_by_resume_and_refused_by_run(hub, tmp_path):
    hub.commit(REPOSITORY, {"0.parquet": table(range(40)), "1.parquet": table(range(40, 80))})

    def commit_and_fail(path, first):
        if path.startswith("/cdn/") and len(hub.requests) > 6:
            hub.commit(REPOSITORY, {"0.parquet": table(range(100, 140)), "1.parquet": table(range(9))})
            return Reply(502, {"Retry-After": 400}) if path.endswith("1.parquet") else None
        return None

    hub.fault = commit_and_fail
    result = read(f"hf://{REPOSITORY}", tmp_path / "run")
    assert result.exit_code == 1
    assert "502" in result.output
    assert "damaged" not in result.output
    hub.fault = lambda path, first: None
    assert "`resume` keeps to the files that were listed first" in invoke("resume", tmp_path / "run").output
    assert ids(tmp_path / "run") == list(range(80))
    assert "add --use-new-inputs" in read(f"hf://{REPOSITORY}", tmp_path / "run").output
    assert invoke("resume", tmp_path / "run", "--use-new-inputs").exit_code == 0
    assert ids(tmp_path / "run") == [*range(100, 140), *range(9)]


def test_expired_hub_token_is_reported_and_resume_works_with_new_token(hub, tmp_path, monkeypatch):
    hub.commit(REPOSITORY, {"0.jsonl": lines(range(40)), "1.jsonl": lines(range(40, 80))})
    hub.token = "hf_the_first_one"
    monkeypatch.setenv("HF_TOKEN", hub.token)

    def expire(path, first):
        if path.startswith("/cdn/") and (tmp_path / "run").exists():
            hub.token = "hf_the_second_one"

    hub.fault = expire
    result = read(f"hf://{REPOSITORY}", tmp_path / "run")
    assert result.exit_code == 1
    assert "it has expired" in result.output
    assert folders_of(str(tmp_path / "run"))["read"].done()
    monkeypatch.setenv("HF_TOKEN", hub.token)
    assert invoke("resume", tmp_path / "run").exit_code == 0
    assert ids(tmp_path / "run") == list(range(80))


@pytest.mark.parametrize(
    ("is_remote", "new"), [(True, range(200, 260)), (True, range(200, 210)), (False, range(200, 300))]
)
def test_input_file_changed_mid_run_fails_and_resume_reads_only_its_new_version(
    web, tmp_path, monkeypatch, is_remote, new
):
    # A small local input is read again as a whole after an edit (see test_edits.py), so lower that limit.
    monkeypatch.setattr("tokenmill.run_folder.listings.MAX_SMALL_BYTES", 5)
    first, second = web.root / "0.jsonl", web.root / "1.jsonl"
    first.write_bytes(lines(range(100, 140)))
    second.write_bytes(lines(range(140, 200)))
    original, committed = JobFolder.commit, []

    # Replace the second file after a few shards are committed.
    def commit_and_change(folder, record):
        committed.append(record["shard"])
        if len(committed) == 4:  # the second file is partly read
            second.write_bytes(lines(new))
            os.utime(second, (5, 5))
        return original(folder, record)

    monkeypatch.setattr(JobFolder, "commit", commit_and_change)

    # The run notices the change and stops.
    base = web.url if is_remote else web.root
    result = read(f"[{base}/0.jsonl, {base}/1.jsonl]", tmp_path / "run")
    assert result.exit_code == 1
    assert "has changed since the run was planned" in result.output

    # Resuming reads the new version of the second file, and does not repeat the first shard.
    result = invoke("resume", tmp_path / "run")
    assert result.exit_code == 0, result.output
    assert ids(tmp_path / "run") == [*range(100, 140), *new]
    assert committed.count(0) == 1
    assert invoke("verify", tmp_path / "run").exit_code == 0


def test_changed_input_fails_later_job_if_a_completed_job_read_the_old_version(web, tmp_path):
    path, run, recipe = web.root / "0.jsonl", tmp_path / "run", tmp_path / "two.yaml"
    path.write_bytes(lines(range(5)))
    recipe.write_text(
        RECIPE + "  again: {entry: tokenmill.data.pipeline.run, inputs: {a: source}, after: [read]}"
    )

    def change(target, first):
        if list(run.glob("jobs/read-*/manifest.json")):
            path.write_bytes(lines(range(6)))

    web.fault = change
    words = ("--executor", "local", "--set", f"inputs.source={web.url}/0.jsonl")
    assert invoke("run", recipe, "--run-dir", run, *words).exit_code == 1
    web.fault = lambda target, first: None
    for flags in ((), ("--keep-old-inputs",)):
        result = invoke("resume", run, *flags)
        assert (result.exit_code, "restore them" in result.output) == (1, True)
    assert invoke("resume", run, "--use-new-inputs").exit_code == 0
    assert ids(run) == list(range(6))


def test_common_crawl_shard_plan_is_rebuilt_without_contacting_the_mirror(web, tmp_path, monkeypatch):
    dump(web.root, pages=(3,))
    assert read(f"commoncrawl://{DUMP}", tmp_path / "run").exit_code == 0
    folder = folders_of(str(tmp_path / "run"))["read"]
    planned = list(folder.plan())
    folder.withdraw("plan.jsonl")
    monkeypatch.setitem(fsspec.config.conf, "commoncrawl", {"mirror": str(tmp_path / "none")})
    web.requests.clear()
    assert list(folder.ensure_plan()) == planned
    assert web.requests == []


def test_resume_keeps_common_crawl_mirror_of_the_run_until_another_is_configured(web, tmp_path, monkeypatch):
    dump(web.root, pages=(20, 20))
    run = tmp_path / "run"
    web.fault = lambda path, first: Reply(403) if "001" in path and run.exists() else None
    assert read(f"commoncrawl://{DUMP}", run).exit_code == 1
    monkeypatch.setattr("tokenmill.run_folder.listing.crawl._MIRROR", f"{web.url}/default")
    monkeypatch.delitem(fsspec.config.conf, "commoncrawl")
    web.requests.clear()
    assert invoke("resume", run).exit_code == 1
    assert {request.status for request in web.requests} == {403}
    monkeypatch.setitem(fsspec.config.conf, "commoncrawl", {"mirror": str(web.root)})
    assert invoke("resume", run).exit_code == 0
    assert ids(run) == list(range(40))


def test_a_truncated_remote_file_that_was_replaced_needs_one_resume(web, tmp_path):
    (web.root / "0.jsonl").write_bytes(lines(range(100, 140)))
    whole = gzip.compress(lines(range(140, 200)))
    (web.root / "1.jsonl.gz").write_bytes(whole[:-30])
    assert read(f"[{web.url}/0.jsonl, {web.url}/1.jsonl.gz]", tmp_path / "run").exit_code == 1
    assert folders_of(str(tmp_path / "run"))["read"].done()
    (web.root / "1.jsonl.gz").write_bytes(whole)
    assert invoke("resume", tmp_path / "run").exit_code == 0
    assert ids(tmp_path / "run") == list(range(100, 200))
