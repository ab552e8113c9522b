"""``tokenmill remove`` on small runs; ``tools.faults.removal`` kills it on real pages."""

import json
import os
import random
import shutil
import struct
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from tools.faults.removal.search import find_traces, list_files, read_items, read_shard
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.base.system import start_time
from tokenmill.cli import app
from tokenmill.data.removal import journal
from tokenmill.data.text_index import TextShard
from tokenmill.executors.control.driver_lock import lock_run
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.starts import read_starts
from tokenmill.tokens.provenance import OriginFinder
from tokenmill.tokens.shards import TokenShard, list_origin_tables
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.samples.job_files import read_inputs

SECRET = "Quillon Vantry lives at the old mill"
WORDS = [f"{first}{second}" for first in ("ba", "do", "ki", "lu", "me", "no") for second in "rstnlmkp"]
PIPELINE = "tokenmill.data.pipeline.run"
WHOLE = {"mode": "whole"}


def make_text(seed: int) -> str:
    return " ".join(random.Random(seed).choices(WORDS, k=60))


def make_pages() -> list[dict]:
    pages = [
        {"id": f"page-{n}", "url": f"https://site{n % 10}.test/{n}", "text": make_text(n)} for n in range(30)
    ]
    pages[0]["text"] += f" {SECRET}"  # in the last of its parts
    pages[20]["text"] = pages[11]["text"]  # a dropped duplicate on another site
    pages[25]["text"] = pages[24]["text"]
    return pages


def job(entry: str, inputs: dict, config: dict | None = None, **more) -> dict:
    return {"entry": entry, "inputs": inputs, "config": config or {}, **more}


def make_jobs() -> dict:
    tokenized = {"documents": "parts.documents", "tokenizer": "tokenizer.tokenizer"}
    blocks = [
        {"kind": "split", "max_characters": 150},
        {"kind": "upsample", "steps": [{"at_least": 1, "copies": 2}]},
    ]
    merge = {"chunk_tokens": 200, "target_tokens": 2000}
    halves = {"over": "documents", "target_bytes": 5000}
    return {
        "clean": job(
            PIPELINE,
            {"documents": "pages"},
            {"blocks": [{"kind": "regex", "pattern": "^zz"}]},
            sharding=halves,
        ),
        "kept": job(
            PIPELINE, {"documents": "clean.documents"}, {"blocks": [{"kind": "regex", "pattern": "^yy"}]}
        ),
        "hashes": job("tokenmill.data.dedup.exact.run_hashes", {"documents": "kept.documents"}),
        "pairs": job(
            "tokenmill.data.dedup.buckets.run_buckets", {"signatures": "hashes.signatures"}, sharding=WHOLE
        ),
        "clusters": job(
            "tokenmill.data.dedup.minhash.run_clusters",
            {"pairs": "pairs.pairs", "signatures": "hashes.signatures"},
            sharding=WHOLE,
        ),
        "dedup": job(
            "tokenmill.data.dedup.minhash.run_filter",
            {"documents": "kept.documents", "clusters": "clusters.clusters"},
            sharding={"over": "documents"},
        ),
        "parts": job(PIPELINE, {"documents": "dedup.documents"}, {"blocks": blocks}),
        "tokenizer": job(
            "tokenmill.data.tokenize.run_train", {"documents": "pages"}, {"vocab_size": 300}, sharding=WHOLE
        ),
        "tokens": job("tokenmill.data.tokenize.run", tokenized, {"heldout_share": 0.2}),
        "plain": job(
            "tokenmill.data.tokenize.run", tokenized, {"provenance": False, "loss_spans_key": "spans"}
        ),
        "index": job("tokenmill.data.text_index.run_index", tokenized, {"heldout_share": 0}),
        "chunks": job("tokenmill.tokens.merge.run_chunks", {"tokens": "tokens.train"}, merge),
        "order": job("tokenmill.tokens.merge.run_order", {"chunks": "chunks.chunks"}, merge, sharding=WHOLE),
        "merge": job(
            "tokenmill.tokens.merge.run",
            {"tokens": "tokens.train", "order": "order.order"},
            merge | {"order": "order"},
            sharding=WHOLE,
        ),
        "megatron": job("tokenmill.tokens.megatron.run_export", {"tokens": "merge.tokens"}),
        "table": job("tokenmill.data.dataset_folder.run", {"documents": "dedup.documents"}),
        "lines": job(PIPELINE, {"documents": "dedup.documents"}, {"writer": {"format": "jsonl.gz"}}),
    }


def invoke(*words, code: int = 0):
    result = CliRunner().invoke(app, list(map(str, words)))
    assert result.exit_code == code, result.output
    return result


def start(folder: Path, jobs: dict, pages: list[dict], *options, run: str = "", code: int = 0) -> Path:
    (folder / "pages.jsonl").write_text("".join(json.dumps(page) + "\n" for page in pages))
    recipe = {"name": "small", "inputs": {"pages": str(folder / "pages.jsonl")}, "jobs": jobs}
    (folder / "small.yaml").write_text(yaml.safe_dump(recipe, sort_keys=False))
    run_dir = run or folder / "runs/a"
    invoke(
        "run",
        folder / "small.yaml",
        "--run-dir",
        run_dir,
        "--executor",
        "local",
        "--quiet",
        *options,
        code=code,
    )
    return folder / "runs/a"


def only(*names: str) -> dict:
    return {name: make_jobs()[name] for name in names}


def remove(run, *options, code: int = 0) -> dict:
    return json.loads(invoke("remove", run, *options, "--json", code=code).stdout)


def outputs(run: Path, name: str, port: str) -> list[Path]:
    folder = folders_of(str(run))[name]
    return [
        Path(folder.at(o["path"])) for o in folder.manifest()["outputs"] if o["name"].startswith(f"{port}/")
    ]


def read_ids(run: Path, name: str) -> list[str]:
    return [row["id"] for path in outputs(run, name, "documents") for row in read_items(path)]


def read_files(run: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in list_files(run / "jobs") if path.parent.name != "readers"}


def read_named(paths: list[Path]) -> list[tuple[str, list[int]]]:
    shards = [TokenShard(str(path)) for path in paths]
    finder = OriginFinder(list_origin_tables(shards))
    return [
        (finder.find(s.origin_tables, n).id, s.document(n).tolist()) for s in shards for n in range(len(s))
    ]


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    folder = tmp_path_factory.mktemp("remove")
    shutil.copytree(start(folder, make_jobs(), make_pages()), folder / "original", symlinks=True)
    return folder / "original"


@pytest.fixture
def run(original):
    shutil.rmtree(original.parent / "runs")
    return shutil.copytree(original, original.parent / "runs/a", symlinks=True)


def test_remove_deletes_every_copy_of_matching_documents_and_keeps_all_others(run):
    # Add copies in a log and in a file that an interrupted attempt has left.
    log = next(run.glob("jobs/clean-*/logs/*"))
    log.write_text("first\nskipped https://site1.test/11: too slow\nlast\n")
    leftover = outputs(run, "clean", "documents")[0].with_name("00000.0123abcd-abcdef.jsonl.zst")
    leftover.write_bytes(outputs(run, "clean", "documents")[0].read_bytes()[:-5])
    merged, files = read_named(outputs(run, "merge", "tokens")), read_files(run)

    # Without --yes, the command lists the documents and changes nothing.
    options = ["--text", SECRET.upper(), "--domain", "site1.test", "--url", "site9.test/none"]
    listed = remove(run, *options)
    assert read_files(run) == files
    assert [entry["documents"] for entry in listed["entries"]] == [3, 0, 1]
    causes = {each["id"]: each["matched_by"] for each in listed["documents"]}
    assert causes == {"page-0": ["text"], "page-20": ["duplicate"]} | {
        f"page-{n}": ["domain"] for n in (1, 11, 21)
    }
    needles = [SECRET, "site1.test/11", "site0.test/20", *(make_text(n)[:50] for n in (0, 1, 11, 21))]
    assert len(find_traces(run, needles)) > 20

    # With --yes, no trace of them remains and the run still verifies.
    assert remove(run, *options, "--yes", "--reason", "request 7")["documents"] == listed["documents"]
    assert find_traces(run, needles) == []
    assert log.read_text() == "first\n[removed]\nlast\n"
    assert not leftover.exists()
    invoke("verify", run)

    # The token files, counters, index and table hold exactly the other documents.
    kept = [row for row in merged if row[0].partition("/")[0] not in causes]
    assert read_named(outputs(run, "merge", "tokens")) == kept
    assert outputs(run, "megatron", "megatron")[0].read_bytes() == b"".join(
        struct.pack(f"<{len(ids)}H", *ids) for _, ids in kept
    )
    folders = folders_of(str(run))
    assert folders["merge"].manifest()["counters"]["merge/tokens"] == sum(len(ids) for _, ids in kept)
    assert folders["tokens"].manifest()["counters"]["train_documents"] == len(kept)
    tokenizer = Tokenizer.load(str(outputs(run, "tokenizer", "tokenizer")[0]))
    texts = [row["text"] for row in read_items(outputs(run, "parts", "documents")[0])]
    pieces = {piece.name: piece for piece in read_inputs(folders["index"])["documents"]}
    index = TextShard(str(outputs(run, "index", "train")[0]), pieces, tokenizer)
    assert tokenizer.decode(index.read(0, index.num_tokens).tolist(), skip_special=True) == "".join(texts)
    assert [row["id"] for row in read_items(outputs(run, "table", "dataset")[0])] == read_ids(run, "dedup")

    # The removal is recorded, and repeating it does nothing.
    [record] = remove(run)["removals"]
    assert (record["num_documents"], record["reason"]) == (5, "request 7")
    assert remove(run, *options, "--yes")["number"] is None


def test_jobs_recomputed_after_a_removal_write_the_same_bytes(run):
    remove(run, "--text", SECRET, "--url", "site3.test/3", "--yes")
    names = [("clean", "documents"), ("kept", "documents"), ("dedup", "documents"), ("tokens", "train")]
    before = [[path.read_bytes() for path in outputs(run, *name)] for name in names]
    untouched = outputs(run, "plain", "train")
    for name in names:
        outputs(run, *name)[0].unlink()
    invoke("verify", run, "--repair")
    invoke("resume", run, "--executor", "local", "--quiet")
    assert [[path.read_bytes() for path in outputs(run, *name)] for name in names] == before
    assert outputs(run, "plain", "train") == untouched
    assert find_traces(run, [SECRET, make_text(3)[:50]]) == []
    invoke("verify", run)


def test_released_outputs_recomputed_after_a_removal_omit_the_removed_documents(tmp_path):
    jobs = only("clean", "kept", "hashes", "pairs", "clusters", "dedup")
    jobs["clusters"]["keep"] = ["clusters"]
    run = start(tmp_path, jobs, make_pages(), "--release")
    expected = [name for name in read_ids(run, "dedup") if name != "page-0"]
    remove(run, "--text", SECRET, "--yes")
    invoke("resume", run, "--set", "jobs.dedup.config.writer.level=4", "--quiet")
    assert read_ids(run, "dedup") == expected
    assert find_traces(run, [SECRET]) == []
    invoke("verify", run)


@pytest.mark.slow_except("", "ngrams", "ngrams bits")
@pytest.mark.not_quick
@pytest.mark.parametrize(
    "released",
    ["", "clean", "count", "ngrams", "bits", "clean ngrams", "ngrams bits", "clean count ngrams bits"],
)
def test_a_sparse_bloom_filter_works_after_a_removal(tmp_path, monkeypatch, released):
    entry = "tokenmill.data.dedup.bloom"
    monkeypatch.setattr(f"{entry}_size._MIN_ITEMS", 1)  # so that the removal changes the size of the filter
    config = {"bloom": {"expected_items": 0}}
    documents, counts = {"documents": "clean.documents"}, {"counts": "count.counts"}
    tables = {"filters": "ngrams.filters", **counts}
    jobs = only("clean") | {
        "count": job(f"{entry}_size.run_count", documents),
        "ngrams": job(f"{entry}.run_fill", documents | counts, config | {"sparse": True}),
        "bits": job(f"{entry}.merge.run_merge", tables, config, sharding={"mode": "count"}),
        "dedup": job(
            f"{entry}.run_filter",
            documents | tables | {"answers": "bits.answers"},
            config | {"filters": "filters", "answers": "answers"},
            sharding={"over": "documents", "target_bytes": 1000},
        ),
    }
    ports = {"clean": "documents", "count": "counts", "ngrams": "filters", "bits": "answers"}
    for name in released.split():
        jobs[name]["release"] = [ports[name]]
    run = start(tmp_path, jobs, make_pages())
    expected = [name for name in read_ids(run, "dedup") if not name.endswith("3")]
    remove(run, "--domain", "site3.test", "--yes")
    invoke("resume", run, "--set", "jobs.dedup.config.writer.level=4", "--quiet")
    assert read_ids(run, "dedup") == expected
    invoke("verify", run)


def test_remove_decodes_token_files_to_match_text_and_ignores_ambiguous_document_ids(tmp_path):
    pages = [{"id": str(n % 3), "text": make_text(n)} for n in range(6)]
    pages[1]["text"] += f" {SECRET}"
    jobs = only("clean", "tokenizer", "tokens")
    jobs["tokens"] |= {"inputs": {"documents": "pages", "tokenizer": "tokenizer.tokenizer"}, "config": {}}
    run = start(tmp_path, jobs, pages)
    before = read_shard(outputs(run, "tokens", "train")[0])
    remove(run, "--pattern", r"Vantry\s+lives", "--yes")
    assert read_ids(run, "clean") == ["0", "2", "0", "1", "2"]
    assert read_shard(outputs(run, "tokens", "train")[0]) == before[:1] + before[2:]
    invoke("resume", run, "--set", "jobs.tokens.config.heldout_share=0", "--quiet")
    assert read_shard(outputs(run, "tokens", "train")[0]) == before[:1] + before[2:]


def test_remove_rewrites_version_1_token_shards_when_given_the_tokenizer(run):
    shard = TokenShard(str(outputs(run, "plain", "train")[0]))
    sha256 = bytes.fromhex(shard.tokenizer_sha256)
    head = struct.pack(
        "<8sIIQQQ32s56x", b"TMTOKENS", 1, 2, len(shard), shard.num_tokens, shard.vocab_size, sha256
    )
    ids = shard.ids.tobytes()
    (run / "old.tokens").write_bytes(head + ids + bytes(-len(ids) % 8) + shard.ends.tobytes())
    assert "--tokenizer FILE" in invoke("remove", run, "--domain", "site2.test", code=1).stderr
    remove(run, "--domain", "site2.test", "--yes", "--tokenizer", outputs(run, "tokenizer", "tokenizer")[0])
    assert len(read_shard(run / "old.tokens")) < len(shard)
    assert read_shard(run / "old.tokens") == read_shard(outputs(run, "plain", "train")[0])


def test_remove_keeps_the_duplicate_at_another_url_and_lists_files_it_cannot_edit(run):
    [kept] = {24, 25} & {int(name[5:]) for name in read_ids(run, "dedup")}
    (run / "chats.jsonl").write_text(json.dumps({"messages": [{"content": SECRET}]}))
    (run / "notes.txt").write_text(f"They say: {SECRET}\n")
    result = remove(run, "--url", make_pages()[49 - kept]["url"], "--text", SECRET, "--yes", code=1)
    assert f"page-{kept}" in read_ids(run, "dedup")
    assert make_pages()[kept]["url"] in result["notes"][0]
    assert [each["path"] for each in result["left"]] == ["notes.txt", "chats.jsonl"]


def test_remove_and_gc_delete_the_stored_sheet_of_a_workbook(run):
    sheet = run / "sheets" / f"{'0' * 64}.zst"
    sheet.parent.mkdir()
    sheet.write_text(SECRET)
    remove(run, "--text", SECRET, "--yes")
    assert not sheet.exists()
    sheet.write_text(SECRET)
    invoke("gc", run)
    assert not sheet.exists()


def test_remove_lists_user_added_files_in_formats_that_it_does_not_search(run):
    added = [f"jobs/{folders_of(str(run))['clean'].folder_name}/notes.rst", "mine/notes"]
    added += ["pickles/a-1.items", "rows.xlsx"]
    for path in [
        *added,
        "pickles/a.function",
        "output_files/0.path",
        "api_key",
        ".DS_Store",
        "mine/Thumbs.db",
    ]:
        (run / path).parent.mkdir(exist_ok=True)
        (run / path).write_text(SECRET)
    assert [file["path"] for file in remove(run, "--text", SECRET)["left"]] == added


def test_commands_refuse_a_run_until_its_interrupted_removal_is_finished(run, monkeypatch):
    move, moved = journal._move, []

    def die_midway(*arguments):
        moved.append(move(*arguments))
        if len(moved) == 5:
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(journal, "_move", die_midway)
        invoke("remove", run, "--text", SECRET, "--yes", code=130)
    for command in ("resume", "verify", "gc"):
        assert "removal of documents from this run is unfinished" in invoke(command, run, code=1).stderr
    other = ["--run-dir", run.parent / "b", "--set", f"inputs.documents={run}:dedup.documents"]
    assert "is unfinished" in invoke("run", "tokens", *other, code=1).stderr
    assert remove(run, "--yes")["number"] == 1
    assert find_traces(run, [SECRET]) == []
    invoke("verify", run)


def test_remove_refuses_while_the_run_is_in_use_or_a_file_is_damaged(run):
    files = read_files(run)
    other = run.parent / "b"
    jobs = {"copy": job(PIPELINE, {"documents": "pages"})}
    start(run.parent, jobs, [], "--set", f"inputs.pages={run}:dedup.documents", run=str(other))
    next(other.glob("jobs/*/manifest.json")).unlink()
    with lock_run(str(other)):
        assert "another run is reading" in invoke("remove", run, "--text", SECRET, "--yes", code=1).stderr
    with lock_run(str(run)):
        driver = json.loads((run / "driver.json").read_text())
    (run / "driver.json").write_text(
        json.dumps(driver | {"pid": os.getppid(), "started": start_time(os.getppid())})
    )
    assert "another driver" in invoke("remove", run, "--text", SECRET, "--yes", code=1).stderr
    (run / "driver.json").unlink()
    assert read_files(run) == files
    with outputs(run, "lines", "documents")[0].open("ab") as file:
        file.write(bytes(8))
    assert "verify RUN --repair" in invoke("remove", run, "--text", SECRET, "--yes", code=1).stderr
    assert not (run / "removals").exists()


def test_remove_leaves_input_files_and_nested_runs_in_the_run_folder_unchanged(tmp_path):
    run = tmp_path / "run"
    start(tmp_path, only("clean"), make_pages()[1:], run=str(run))
    start(run, only("clean"), make_pages(), run=str(run))
    start(tmp_path, only("clean"), make_pages(), run=str(run / "trial"))
    (tmp_path / "link").symlink_to(run)
    pages, inner = (run / "pages.jsonl").read_bytes(), read_files(run / "trial")
    result = remove(tmp_path / "link", "--text", SECRET, "--yes", code=1)
    assert [each["path"] for each in result["left"]] == ["trial"]
    assert "page-0" not in read_ids(run, "clean")
    assert (run / "pages.jsonl").read_bytes() == pages
    assert read_files(run / "trial") == inner


def test_a_removal_that_cannot_be_finished_is_withdrawn_before_it_changes_a_file(run):
    folder = Path(folders_of(str(run))["megatron"].url)
    moved = folder.rename(run.parent / "elsewhere")
    folder.symlink_to(moved)
    files = read_files(run)
    assert "was withdrawn" in invoke("remove", run, "--text", SECRET, "--yes", code=1).stderr
    assert read_files(run) == files
    assert remove(run)["removals"] == []
    invoke("verify", run)


def test_remove_refuses_a_run_with_a_partly_finished_token_merge(tmp_path):
    jobs = only("clean", "tokenizer", "tokens", "merge")
    jobs["tokens"]["inputs"]["documents"] = "clean.documents"
    jobs["merge"] = job(
        "tokenmill.tokens.merge.run", {"tokens": "tokens.train"}, sharding={"mode": "count", "count": 2}
    )
    run = start(tmp_path, jobs, make_pages())
    folder = folders_of(str(run))["merge"]
    folder.withdraw("manifest.json")
    folder.withdraw_commit(1)
    assert "partly finished job" in invoke("remove", run, "--domain", "site1.test", "--yes", code=1).stderr
    invoke("resume", run, "--quiet")
    remove(run, "--domain", "site1.test", "--yes")
    invoke("verify", run)


def test_importing_the_run_driver_api_does_not_import_numpy():
    code = "import sys, tokenmill.api.driving; sys.exit('numpy' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_repeat_applies_the_removals_of_the_original_run(tmp_path):
    run = start(tmp_path, only("clean"), make_pages())
    remove(run, "--text", SECRET, "--yes")
    invoke("repeat", run, "--run-dir", tmp_path / "again", "--executor", "local", "--quiet")
    assert read_ids(tmp_path / "again", "clean") == [f"page-{n}" for n in range(1, 30)]
    assert find_traces(tmp_path / "again", [SECRET]) == []


def start_code(tmp_path: Path, has_url: bool) -> Path:
    rows = [
        {"repo_name": f"r{n % 2}", "path": f"{n}.py", "content": f"# {make_text(n)}\n"}
        | ({"repo_url": f"https://forge.test/r{n % 2}"} if has_url else {})
        for n in range(6)
    ]
    rows[2]["content"] += "# by quillon@vantry.org\n"  # which the part no longer has
    read = {"reader": {"format": "code"}, "blocks": [{"kind": "code_source"}]}
    jobs = {
        "read": job(PIPELINE, {"documents": "pages"}, read),
        "clean": job(PIPELINE, {"documents": "read.documents"}, {"blocks": [{"kind": "pii"}]}),
        "sort": job("tokenmill.data.code.grouping.run_sort", {"documents": "clean.documents"}),
        "join": job("tokenmill.data.code.grouping.run_join", {"sorted": "sort.documents"}, sharding=WHOLE),
        **only("tokenizer", "tokens"),
    }
    jobs["tokenizer"]["inputs"]["documents"] = "clean.documents"
    jobs["tokenizer"]["config"]["special_tokens"] = ["<|endoftext|>", "<repo_name>", "<file_sep>"]
    jobs["tokens"]["inputs"]["documents"] = "join.documents"
    jobs["tokens"]["config"] = {"heldout_share": 0, "repositories": {"fim_rate": 0}}
    return start(tmp_path, jobs, rows)


@pytest.mark.slow
def test_remove_by_id_matches_a_source_file_or_a_whole_repository_without_urls(tmp_path):
    run = start_code(tmp_path, has_url=False)
    listed = remove(run, "--id", "r0/2.py", "--id", "r")
    assert {each["name"] for each in listed["documents"]} == {"r0/2.py", "r0#part=0"}
    assert remove(run, "--id", "r1/", "--yes")["entries"] == [{"kind": "id", "entry": "r1", "documents": 4}]
    assert [name for name, _ in read_named(outputs(run, "tokens", "train"))] == ["r0#part=0"]
    invoke("repeat", run, "--run-dir", tmp_path / "again", "--executor", "local", "--quiet")
    for each in (run, tmp_path / "again"):
        assert read_ids(each, "read") == ["r0/0.py", "r0/2.py", "r0/4.py"]
        assert find_traces(each, [make_text(n)[:50] for n in (1, 3, 5)]) == []


@pytest.mark.parametrize("has_url", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_removing_a_source_file_drops_its_joined_document_and_a_rerun_restores_the_rest(tmp_path, has_url):
    run = start_code(tmp_path, has_url)
    result = remove(run, "--text", "quillon@vantry.org", "--yes")
    assert {each["name"]: each["files"] for each in result["documents"]} == {
        "r0/2.py": [],
        "r0#part=0": ["r0/0.py", "r0/2.py", "r0/4.py"],
    }
    assert "also lose 2 files" in result["notes"][0]
    assert find_traces(run, [make_text(2)[:50]]) == []
    assert [name for name, _ in read_named(outputs(run, "tokens", "train"))] == ["r1#part=0"]
    invoke("verify", run)
    invoke(*result["notes"][0].partition(": tokenmill ")[2].split(), "--quiet")
    parts = [row for path in outputs(run, "join", "documents") for row in read_items(path)]
    joined = {each["path"] for row in parts for each in row["metadata"]["files"]}
    assert joined == {f"{n}.py" for n in (0, 1, 3, 4, 5)}
    assert len(read_named(outputs(run, "tokens", "train"))) == 2
    assert find_traces(run, [make_text(2)[:50]]) == []


@pytest.mark.slow
def test_remove_with_several_processes_also_updates_search_indexes(tmp_path, monkeypatch):
    pytest.importorskip("tantivy")
    jobs = only("clean") | {
        "search": job("tokenmill.data.inspect.search.run", {"documents": "clean.documents"})
    }
    run = start(tmp_path, jobs, make_pages())
    monkeypatch.setattr("tokenmill.api.passes.runner._MAX_OWN_SECONDS", 0)
    remove(run, "--domain", "site0.test", "--yes", "--processes", 2)
    found = json.loads(invoke("inspect", run, "--search", "*", "--limit", 100, "--json").stdout)
    assert {hit["id"] for hit in found["hits"]} == {f"page-{n}" for n in range(30) if n % 10}
    invoke("verify", run)


@pytest.mark.slow
def test_remove_works_on_a_run_in_s3(tmp_path, s3_base):
    url = f"{s3_base}/a"
    jobs = only("clean", "tokenizer", "tokens")
    jobs["tokens"]["inputs"]["documents"] = "clean.documents"
    start(tmp_path, jobs, make_pages(), run=url)
    remove(url, "--text", SECRET, "--yes")
    invoke("verify", url)
    for info in storage.list_files(url):
        storage.write_atomic(
            str(tmp_path / "copy" / info.url.removeprefix(f"{url}/")), storage.read_bytes(info.url)
        )
    assert find_traces(tmp_path / "copy", [SECRET]) == []
    assert find_traces(tmp_path / "copy", [make_text(1)[:50]])


@pytest.mark.slow
@pytest.mark.parametrize("packing", ["cut", "best_fit", pytest.param("chunks", marks=pytest.mark.slow)])
def test_remove_lists_affected_training_steps_and_resuming_needs_continue_training(tmp_path, packing):
    jobs = only("clean", "tokenizer", "tokens")
    jobs["tokens"] |= {"config": {"heldout_share": 0}}
    jobs["tokens"]["inputs"]["documents"] = "clean.documents"
    config = {"preset": "test", "seq_len": 32, "batch_size": 4, "microbatch_size": 4, "device": "cpu"}
    config |= {"num_steps": 30, "checkpoint_every_steps": 10, "packing": packing, "skip_steps": "3"}
    jobs["train"] = job("tokenmill.training.trainer.run", {"tokens": "tokens.train"}, config, layout="gang")
    run = start(tmp_path, jobs, make_pages())

    def read_steps(last: int) -> list[set[str]]:
        steps = json.loads(invoke("samples", run, f"1-{last}", "--json").stdout)["steps"]
        return [
            {d["url"] for s in step["samples"] for d in s["documents"] if d["num_tokens"] > 1}
            for step in steps
        ]

    def check(page: int, steps: list[set[str]]) -> None:
        url = make_pages()[page]["url"]
        [training] = remove(run, "--url", url, "--yes")["trainings"]
        ranges = [list(map(int, word.split("-"))) for word in training["steps"].split(",")]
        named = {step for each in ranges for step in range(each[0], each[-1] + 1)}
        assert {number for number, urls in enumerate(steps, 1) if url in urls} - {3} <= named
        assert len(named) <= sum(url in urls for urls in steps) + 2  # a window may begin at its end token

    # Each removal names the steps that have read the page.
    read = read_steps(30)
    check(7, read)
    check(9, read)

    # Extending the training run needs consent. Its first 30 steps then list only the remaining pages.
    longer = ["resume", run, "--set", "jobs.train.config.num_steps=40", "--quiet"]
    assert "--continue-training" in invoke(*longer, code=1).stderr
    assert remove(run, "--continue-training")["continued"] == [{"job": "train", "step": 30}]
    invoke("resume", run, "--quiet")
    gone = {make_pages()[page]["url"] for page in (7, 9)}
    assert [urls - {""} for urls in read_steps(40)[:30]] == [urls - gone for urls in read]

    # After another removal, an unfinished training job needs consent again.
    remove(run, "--domain", "site2.test", "--yes")
    folder = folders_of(str(run))["train"]
    folder.withdraw("manifest.json")
    folder.withdraw_commit(0)
    assert "--continue-training" in invoke("resume", run, code=1).stderr


def start_beside(run: Path, name: str, jobs: dict, inputs: dict) -> Path:
    recipe = run.parent / f"{name}.yaml"
    recipe.write_text(yaml.safe_dump({"name": name, "inputs": inputs, "jobs": jobs}))
    invoke("run", recipe, "--run-dir", run.parent / name, "--executor", "local", "--quiet")
    return run.parent / name


def test_remove_names_only_other_runs_that_read_its_documents_and_they_still_verify(run):
    jobs = {"tokens": job("tokenmill.data.tokenize.run", {"documents": "pages", "tokenizer": "words"})}
    inputs = {"pages": f"{run}:dedup.documents", "words": f"{run}:tokenizer.tokenizer"}
    copier = start_beside(run, "copier", jobs, inputs)
    start_beside(run, "borrower", jobs, inputs | {"pages": str(run.parent.parent / "pages.jsonl")})
    notes = remove(run, "--text", SECRET, "--yes")["notes"]
    assert f"may hold copies. Repeat this removal on each: {copier}" in notes[0]
    assert "borrower" not in str(notes)
    assert remove(copier, "--domain", "none.test")["notes"][0].endswith(f"on each: {run}")
    invoke("verify", copier)
    outputs(run, "dedup", "documents")[0].unlink()
    invoke("verify", run, "--repair")
    invoke("resume", run, "--quiet")
    assert "different outputs" in invoke("verify", copier, code=1).output


@pytest.mark.slow
def test_training_in_another_run_needs_continue_training_after_its_data_had_a_removal(run):
    config = {"preset": "test", "seq_len": 32, "batch_size": 4, "microbatch_size": 4, "device": "cpu"}
    config |= {"num_steps": 2, "schedule": {"warmup_steps": 1}}
    jobs = {"train": job("tokenmill.training.trainer.run", {"tokens": "tokens"}, config, layout="gang")}
    model = start_beside(run, "model", jobs, {"tokens": [f"{run}:tokens.train", f"{run}:plain.train"]})
    assert remove(model, "--domain", "site2.test")["notes"][0].endswith(f"on each: {run}")
    assert remove(run, "--domain", "site2.test", "--yes")["notes"][0].endswith(f"{model} --continue-training")
    invoke("verify", model)
    longer = ["resume", model, "--set", "jobs.train.config.num_steps=4", "--quiet"]
    assert "--continue-training" in invoke(*longer, code=1).stderr
    remove(model, "--continue-training")
    invoke("resume", model, "--quiet")
    folder = folders_of(str(model))["train"]
    assert [each.step for each in read_starts(folder.url)] == [2]
    remove(run, "--domain", "site3.test", "--yes")
    folder.withdraw("manifest.json")
    folder.withdraw_commit(0)
    assert "--continue-training" in invoke("resume", model, code=1).stderr
    remove(model, "--continue-training")
    invoke("resume", model, "--quiet")
    assert 0 not in [each.step for each in read_starts(folder.url)]


@pytest.mark.slow
def test_training_branched_from_a_checkpoint_also_needs_consent_after_a_removal(tmp_path):
    jobs = only("clean", "tokenizer", "tokens")
    jobs["tokens"] |= {"config": {"heldout_share": 0}}
    jobs["tokens"]["inputs"]["documents"] = "clean.documents"
    config = {"preset": "test", "seq_len": 32, "batch_size": 4, "microbatch_size": 4, "device": "cpu"}
    config["schedule"] = {"warmup_steps": 1}
    entry, inputs = "tokenmill.training.trainer.run", {"tokens": "tokens.train"}
    jobs["train"] = job(entry, inputs, config | {"num_steps": 2}, layout="gang")
    run = start(tmp_path, jobs, make_pages())
    remove(run, "--domain", "site2.test", "--yes")
    inputs = inputs | {"checkpoint": "train.checkpoint"}
    jobs["branch"] = job(entry, inputs, config | {"num_steps": 4, "start": "state"}, layout="gang")
    recipe = yaml.safe_load((tmp_path / "small.yaml").read_text()) | {"jobs": jobs}
    (tmp_path / "small.yaml").write_text(yaml.safe_dump(recipe, sort_keys=False))
    command = ["run", tmp_path / "small.yaml", "--run-dir", run, "--executor", "local", "--quiet"]
    assert "--continue-training" in invoke(*command, code=1).stderr
    remove(run, "--continue-training")
    invoke("resume", run, "--quiet")
    assert folders_of(str(run))["branch"].manifest()


@pytest.mark.not_quick
def test_repeated_run_lists_only_the_removals_it_applied_and_finds_its_renamed_original(tmp_path):
    run = start(tmp_path, only("clean"), make_pages())
    # The second removal comes after the repetition has begun, which is then refused.
    for site, code in (("site1.test", 0), ("site2.test", 1)):
        remove(run, "--domain", site, "--yes")
        invoke("repeat", run, "--run-dir", tmp_path / "b", "--executor", "local", code=code)
    moved = run.rename(run.with_name("moved"))
    [record] = remove(tmp_path / "b")["removals"]
    assert (record["domains"], record["num_documents"], record["origin"]) == (["site1.test"], 0, str(moved))


@pytest.mark.not_quick
def test_remove_in_a_copied_run_leaves_the_original_and_reports_unsearchable_files(run):
    files = read_files(run)
    copy = shutil.copytree(run, run.with_name("copy"), symlinks=True)
    outputs(copy, "lines", "documents")[0].with_name("own.pickle").write_bytes(b"?")
    [left] = remove(copy, "--text", SECRET, "--yes", code=1)["left"]
    assert "lines.documents, 1 of the files could not be searched" in left["reason"]
    assert read_files(run) == files
    assert find_traces(copy, [SECRET]) == []
    invoke("verify", copy)


@pytest.mark.not_quick
def test_remove_matches_urls_in_metadata_and_reports_documents_without_a_url(tmp_path):
    pages = [{"metadata": {"url": page.pop("url")}, **page} for page in make_pages()[:3]]
    jobs = only("clean", "tokenizer", "tokens")
    jobs["tokens"]["inputs"]["documents"] = "clean.documents"
    jobs["tokens"]["config"] = {"heldout_share": 0}
    run = start(tmp_path, jobs, [*pages, {"id": "bare", "text": make_text(50)}])
    assert any(row["url"] for row in read_items(outputs(run, "clean", "documents")[0]))
    left, *made = remove(run, "--domain", "site1.test", "--yes", code=1)["left"]
    assert any("port tokens.train" in each["reason"] for each in made)
    assert "1 of the documents have no URL" in left["reason"]
    assert [name for name, _ in read_named(outputs(run, "tokens", "train"))] == ["page-0", "page-2", "bare"]


@pytest.mark.not_quick
@pytest.mark.parametrize("kind", ["conversations", "preferences", "prompts"])
def test_removed_fine_tuning_examples_stay_removed_when_the_job_is_recomputed(tmp_path, kind):
    answers = {"chosen": "yes", "rejected": "no"} if kind == "preferences" else {"completion": "yes"}
    rows = [{"prompt": page["text"], **answers} for page in make_pages()[:4]]
    jobs = only("tokenizer")
    jobs["tokenizer"]["config"]["reader"] = {"text_key": "prompt"}
    config = {"kind": kind, "chat_template": "plain", "heldout_share": 0}
    inputs = {"rows": "pages", "tokenizer": "tokenizer.tokenizer"}
    run = start(tmp_path, jobs | {"examples": job("tokenmill.alignment.prepare.run", inputs, config)}, rows)
    before = outputs(run, "examples", "examples")[-1].read_bytes().splitlines()
    remove(run, "--text", SECRET, "--yes")
    for command in (["verify"], ["resume", "--set", "jobs.examples.config.max_tokens=999"]):
        invoke(*command, run)
        assert outputs(run, "examples", "examples")[-1].read_bytes().splitlines()[1:] == before[2:]
        assert folders_of(str(run))["examples"].manifest()["counters"]["train_examples"] == 3
        assert find_traces(run, [SECRET]) == []


@pytest.mark.not_quick
def test_rerunning_publish_after_each_removal_updates_the_published_dataset(tmp_path):
    corpus = start(tmp_path, only("clean"), make_pages())
    run = tmp_path / "elsewhere/publish"
    command = [
        "run",
        "publish",
        "--run-dir",
        run,
        "--executor",
        "local",
        "--set",
        f"inputs.documents={corpus}",
    ]
    command += ["--set", f"jobs.publish.config.folder={tmp_path}/public"]
    invoke(*command)
    for number, target in enumerate([corpus, run, corpus], 1):
        notes = remove(target, "--domain", f"site{number}.test", "--yes")["notes"]
        assert f"tokenmill resume {run}" in str(notes)
        invoke(*command)
        rows = [row for path in tmp_path.glob("public/data/*") for row in read_items(path)]
        card = (tmp_path / "public/README.md").read_text()
        assert len(rows) == 30 - 3 * number
        assert f"{len(rows)} documents" in card
        assert "removed on request" in card
        assert find_traces(run, [make_text(number)[:50]]) == []
        invoke("verify", run)
    cards = outputs(run, "publish", "card")
    invoke(*command)
    assert outputs(run, "publish", "card") == cards


@pytest.mark.slow
def test_removed_preference_pair_leaves_reference_scores_and_dpo_needs_consent_to_resume(tmp_path):
    # Run DPO on pairs, one of which holds the text to remove.
    rows = [{"prompt": make_text(n)[:30], "chosen": "yes", "rejected": "no"} for n in range(16)]
    rows[4]["rejected"] = SECRET
    jobs = only("tokenizer")
    words = {"tokenizer": "tokenizer.tokenizer"}
    jobs["tokens"] = job("tokenmill.data.tokenize.run", {"documents": "pages", **words}, {"heldout_share": 0})
    for each in jobs.values():
        each["config"]["reader"] = {"text_key": "prompt"}
    config = {"preset": "test", "seq_len": 96, "batch_size": 1, "microbatch_size": 1, "device": "cpu"}
    config |= {"num_steps": 2, "schedule": {"warmup_steps": 1}}
    jobs["train"] = job("tokenmill.training.trainer.run", {"tokens": "tokens.train"}, config, layout="gang")
    config = {"kind": "preferences", "as_chat": False, "heldout_share": 0, "max_tokens": 96}
    jobs["examples"] = job("tokenmill.alignment.prepare.run", {"rows": "pages", **words}, config)
    inputs = {"checkpoint": "train.checkpoint", "examples": "examples.examples", **words}
    jobs["reference"] = job("tokenmill.alignment.preferences.reference.run", inputs, layout="gang")
    inputs = inputs | {"examples": "reference.examples"}
    config = {"num_steps": 2, "batch_size": 2, "checkpoint_every_steps": 1}
    jobs["dpo"] = job("tokenmill.alignment.preferences.dpo.run", inputs, config, layout="gang")
    run = start(tmp_path, jobs, rows)
    tokens = json.loads(invoke("training-summary", run, "--job", "dpo", "--json").stdout)["tokens"]
    before = outputs(run, "reference", "examples")[-1].read_bytes().splitlines()

    # The pair leaves the reference job's output. The record names the DPO job even after a rename.
    remove(run, "--text", SECRET, "--yes")
    run = run.rename(run.with_name("moved"))
    assert outputs(run, "reference", "examples")[-1].read_bytes().splitlines() == before[:5] + before[6:]
    assert not list(run.glob("jobs/*/progress/parts/*"))
    folder = folders_of(str(run))["dpo"]
    assert folder.url in [each["folder"] for each in remove(run)["removals"][0]["trainings"]]
    invoke("verify", run)
    assert json.loads(invoke("training-summary", run, "--job", "dpo", "--json").stdout)["tokens"] == tokens

    # An unfinished DPO job resumes only with consent, and its summary then mentions the removal.
    folder.withdraw("manifest.json")
    folder.withdraw_commit(0)
    assert "--continue-training" in invoke("resume", run, code=1).stderr
    remove(run, "--continue-training")
    invoke("resume", run, "--quiet")
    assert "examples were removed" in invoke("training-summary", run, "--job", "dpo", "--json").stdout


@pytest.mark.slow
def test_remove_run_as_jobs_gives_the_same_result_as_in_one_process(tmp_path):
    run = start(tmp_path, make_jobs(), make_pages())
    shutil.copytree(run, tmp_path / "kept/away/a", symlinks=True)
    results = []
    for options in ((), ("--executor", "local")):
        shutil.rmtree(run)
        shutil.copytree(tmp_path / "kept/away/a", run, symlinks=True)
        found = remove(run, "--text", SECRET, "--domain", "site1.test", "--yes", *options)
        results.append((found, {path: path.read_bytes() for path in list_files(run / "jobs")}))
    assert results[0] == results[1]
    assert not (run / "passes").exists()


@pytest.mark.not_quick
def test_remove_matches_text_in_any_column_and_names_the_exported_output_file(tmp_path):
    rows = [{"id": f"t{n}", "from": f"c{n % 3}@a.test", "text": make_text(n // 2)} for n in range(6)]
    others = [row["id"] for row in rows if "c1@a.test" not in json.dumps(row)]
    output = tmp_path / "out.jsonl"
    run = start(tmp_path, only("clean"), rows, "--output", output)
    assert "from: *c1*" in invoke("inspect", run, "clean", "--search", "c1@a.test").stdout
    found = remove(run, "--text", "c1@a.test", "--yes", code=1)
    assert [each["columns"] for each in found["documents"]] == [["from"]] * 2
    assert [left["path"] for left in found["left"]] == [str(output)]
    assert remove(run, "--text", "c1@a.test", "--yes", code=1)["left"] == found["left"]
    assert find_traces(run, ["c1@a.test"]) == []
    output.unlink()
    invoke("resume", run, "--output", output)
    assert [json.loads(line)["id"] for line in output.read_text().splitlines()] == others
    assert remove(run, "--text", "c1@a.test", "--yes")["left"] == []
    # A later job keeps the rows of other customers that have the same text.
    output.unlink()
    start(tmp_path, only("clean", "kept"), rows, "--output", output)
    assert [json.loads(line)["id"] for line in output.read_text().splitlines()] == others
