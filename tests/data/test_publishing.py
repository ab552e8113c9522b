"""The `publish` recipe writes Parquet files with one schema and a dataset card, in few Hub commits."""

import functools
import itertools
import json
import os
import subprocess
import sys
import tracemalloc
from contextlib import nullcontext
from types import SimpleNamespace

import pyarrow.parquet as pq
import pytest
from markdown_it import MarkdownIt
from remote_inputs import invoke
from tools.lib.hub_uploads import WritableHub
from tools.lib.web_mock import Reply

from tokenmill import recipes, storage
from tokenmill.data.formats.column_types import infer_type, merge_types
from tokenmill.data.publishing import destination
from tokenmill.data.publishing.destination import list_data_files
from tokenmill.errors import ConfigError, InputError, NetworkError
from tokenmill.run_folder.reading import folders_of
from tokenmill.storage import hub_upload
from tokenmill.storage.hub_upload import HubUpload

# huggingface_hub calls its HTTP client in a deprecated way.
pytestmark = pytest.mark.filterwarnings("ignore:Use .content=:DeprecationWarning")
ROWS = [
    {"score": 1, "mixed": 1, "tags": [], "empty": {}, "nested": {"a": 1}, "hash": 2**63 + 1},
    {"score": 0.5, "mixed": "1", "tags": ["a"], "nested": {"b": [True]}, "url": "other", "language": "no"},
    {"late": 2**60 + 1, "nothing": None, "licence": "a|b\n<img src=x> [c](d)", "opt_outs": ["tdm_meta"]},
]
REPOSITORY = "datasets/team/corpus"
SHARDED = "jobs.upload.sharding.target_bytes=1"
LOAD = """
import json, sys, datasets
datasets.config.USE_PARQUET_EXPORT = False
exec(sys.argv[1].replace("streaming=True", "streaming=False"))
whole = list(documents)
exec(sys.argv[1])
stream = list(documents)
assert whole == stream
print(json.dumps(whole))
"""


@pytest.fixture
def publish(tmp_path):
    """Publishes the rows, in shards of which most have none."""
    lines = [json.dumps({"id": str(n), "text": "Text " * 60, "metadata": row}) for n, row in enumerate(ROWS)]
    (tmp_path / "in.jsonl").write_text("\n".join(lines))

    def run(folder, *settings, error="", command=("run",)):
        sizes = [f"jobs.{job}.sharding.target_bytes=250" for job in ("survey", "parquet")]
        given = [
            f"inputs.documents={tmp_path}/in.jsonl",
            f"jobs.publish.config.folder='{folder}'",
            "jobs.publish.config.allow_uncleaned=true",  # one row has an opt-out
            *sizes,
            *settings,
        ]
        options = [word for text in given for word in ("--set", text)]
        result = invoke(*command, "publish", "--run-dir", tmp_path / "run", "--executor", "local", *options)
        assert bool(result.exit_code) == bool(error), result.output
        assert error in " ".join(result.output.split())

    return run


@pytest.fixture
def writable(hub, tmp_path, monkeypatch):
    with WritableHub(tmp_path / "writable") as mock:
        mock.token = "right"
        monkeypatch.setenv("HF_TOKEN", mock.token)
        for name, value in {
            "ENDPOINT": mock.url,
            "HF_HUB_DISABLE_XET": True,
            "HF_HUB_DISABLE_TELEMETRY": True,
        }.items():
            monkeypatch.setattr(f"huggingface_hub.constants.{name}", value)
        monkeypatch.setattr("tokenmill.storage.hub_upload.FILES_PER_COMMIT", 2)
        yield mock


def test_merged_column_type_does_not_depend_on_the_order_of_the_values():
    values = [
        None,
        True,
        1,
        2**60,
        0.5,
        "a",
        [],
        [1],
        ["a"],
        {},
        {"a": 1},
        dict.fromkeys(map(str, range(32))),
    ]
    for three in itertools.combinations(map(infer_type, values), 3):
        first, *others = (functools.reduce(merge_types, order) for order in itertools.permutations(three))
        assert others == [first] * 5


def test_published_parquet_files_share_one_schema_and_keep_every_value(publish, tmp_path):
    publish(tmp_path / "out")
    files = sorted(tmp_path.glob("out/data/*"))
    assert [file.name for file in files] == [f"train-0000{n}-of-00003.parquet" for n in range(3)]
    assert len({str(pq.read_schema(file)) for file in files}) == 1
    columns = pq.read_table(files).to_pydict()
    assert columns["score"] == [1.0, 0.5, None]
    assert columns["mixed"] == ["1", '"1"', None]
    assert columns["tags"] == [[], ["a"], None]
    assert columns["nested"] == [{"a": 1, "b": None}, {"a": None, "b": [True]}, None]
    assert (columns["hash"][0], columns["metadata_url"][1], columns["late"][2]) == (
        str(2**63 + 1),
        "other",
        2**60 + 1,
    )


def test_dataset_card_reports_unknown_provenance_and_escapes_markup(publish, tmp_path):
    publish(tmp_path / "out", "jobs.publish.config.title='<b>*A*</b>'", "jobs.publish.config.licence=odc-by")
    card = pytest.importorskip("huggingface_hub").DatasetCard((tmp_path / "out/README.md").read_text())
    assert (card.data.license, card.data.language, card.data.size_categories) == ("odc-by", ["no"], ["n<1K"])
    page = MarkdownIt().enable("table").render(card.text)
    assert "<h1>&lt;b&gt;*A*&lt;/b&gt;</h1>" in page
    assert ">a|b &lt;img src=x&gt; [c](d)</td>" in page
    for text in ("not honoured for 1 of", "unknown for 2 of", "robots.txt was not consulted for 3 of"):
        assert text in page


def test_documents_with_an_opt_out_are_refused_before_any_file_is_sent(publish, tmp_path):
    accepting = "jobs.publish.config.allow_uncleaned"
    publish(tmp_path / "out", f"{accepting}=false", error=f"--set {accepting}=true")
    assert not list(tmp_path.glob("out/**/*.*"))


def test_publish_replaces_existing_data_only_with_overwrite(publish, tmp_path):
    publish("", error="--set jobs.publish.config.folder=FOLDER")
    publish(tmp_path / "out")
    larger = "jobs.parquet.sharding.target_bytes=9000"
    overwrite = "jobs.publish.config.overwrite=true"
    publish(tmp_path / "out", larger, error=overwrite)
    publish(tmp_path / "out", larger, overwrite)
    publish(tmp_path / "out", larger, overwrite, "jobs.parquet.config.split=test")
    assert sorted(os.listdir(tmp_path / "out/data")) == [
        f"{split}-00000-of-00001.parquet" for split in ("test", "train")
    ]
    assert "path: data/train-*" in (tmp_path / "out/README.md").read_text()


def test_pilot_run_of_the_publish_recipe_writes_nothing_to_the_destination(publish, tmp_path):
    publish(tmp_path / "out", command=("plan", "--pilot"))
    assert not (tmp_path / "out").exists()


def test_a_pilot_publishes_nothing_if_an_earlier_job_takes_the_sample(tmp_path):
    (tmp_path / "in.jsonl").write_text('{"text": "Text"}\n' * 1000)
    text = storage.read_text(recipes.find_recipe("publish"))
    text = text.replace("{documents: documents", "{documents: read.documents")
    text += "  read: {entry: tokenmill.data.pipeline.run, inputs: {source: documents}}\n"
    (tmp_path / "own.yaml").write_text(text)
    result = invoke(
        *("plan", tmp_path / "own.yaml", "--pilot", "--run-dir", tmp_path / "run", "--executor", "local"),
        *("--set", f"inputs.documents={tmp_path}/in.jsonl"),
        *("--set", f"jobs.publish.config.folder={tmp_path}/out"),
    )
    assert result.exit_code == 0, result.output
    assert not (tmp_path / "out").exists()


def test_dataset_description_starting_with_a_year_is_not_rendered_as_a_markdown_list(publish, tmp_path):
    publish(tmp_path / "out", "jobs.publish.config.description=2024. News")
    assert "<p>2024. News</p>" in MarkdownIt().render((tmp_path / "out/README.md").read_text())


def test_hub_upload_creates_the_repository_and_resumes_after_a_403(publish, writable, monkeypatch, tmp_path):
    # With a wrong token, the error says how to log in.
    monkeypatch.setenv("HF_TOKEN", "wrong")
    publish(f"hf://{REPOSITORY}", error="hf auth login")

    # The Hub refuses the second commit, so the card is not uploaded.
    monkeypatch.setenv("HF_TOKEN", writable.token)
    writable.fault = lambda path, first: Reply(403) if "/commit/" in path and writable.commits else None
    resume = ("resume", tmp_path / "run", "--executor", "local")
    refusal = " ".join(invoke(*resume).output.split())
    assert "403" in refusal
    assert "storage quota" in refusal  # the Hub gives a full account this status too
    assert "README.md" not in writable.files(REPOSITORY)

    # A resume makes the missing commit.
    writable.fault = lambda path, first: None
    assert invoke(*resume).exit_code == 0
    assert writable.created == {REPOSITORY: True}
    assert [len(paths) for paths in writable.commits] == [2, 2]

    # Overwriting with fewer files deletes the old ones.
    publish(
        f"hf://{REPOSITORY}", "jobs.parquet.sharding.target_bytes=9000", "jobs.publish.config.overwrite=true"
    )
    assert sorted(writable.files(REPOSITORY)) == [
        ".gitattributes",
        "README.md",
        "data/train-00000-of-00001.parquet",
    ]


def test_dataset_card_rejected_by_the_hub_stops_publishing_before_any_upload(publish, writable):
    uploads = []
    writable.fault = lambda path, first: uploads.append(path) if "/lfs/" in path else None
    publish(f"hf://{REPOSITORY}", "jobs.publish.config.licence=odcby", error='"license" must be one of')
    assert (uploads, writable.commits) == ([], [])
    publish(f"hf://{REPOSITORY}", "jobs.publish.config.licence=odc-by")
    assert uploads
    assert b"license: odc-by" in writable.files(REPOSITORY)["README.md"]


@pytest.mark.parametrize("private", [True, False])
def test_hub_repository_visibility_mismatch_is_rejected_before_any_job_starts(
    publish, writable, tmp_path, private
):
    HubUpload(f"hf://{REPOSITORY}", nullcontext).create(private=not private)
    fix = f"jobs.publish.config.private={json.dumps(not private)}"
    publish(f"hf://{REPOSITORY}", f"jobs.publish.config.private={private}", error=f"--set {fix}")
    assert not (tmp_path / "run/jobs").exists()
    publish(f"hf://{REPOSITORY}", fix)
    assert "README.md" in writable.files(REPOSITORY)


def test_an_upload_stops_when_its_repository_becomes_public(publish, writable):
    writable.fault = lambda path, first: (
        writable.created.update({REPOSITORY: False}) if "/commit/" in path else None
    )
    publish(f"hf://{REPOSITORY}", error="exists, and is public")
    assert len(writable.commits) == 1


@pytest.mark.parametrize("name", [REPOSITORY, f"{REPOSITORY}@v2", "team/model", "models/team/model"])
def test_storage_writes_to_a_public_hub_repository_are_refused(writable, name):
    HubUpload(f"hf://{REPOSITORY}", nullcontext).create(private=False)
    HubUpload("hf://team/model", nullcontext, is_model=True).create(private=False)
    for write in (storage.write_atomic, storage.publish_once, lambda url, data: storage.create(url)):
        with pytest.raises(ConfigError, match="exists, and is public"):
            write(f"hf://{name}/notes.txt", b"secret")


def test_evaluation_results_are_published_to_a_private_hub_repository_by_default(writable, tmp_path):
    results = {"format": "tokenmill.results", "model": {"name": "a", "step": 0}, "tasks": {}, "groups": {}}
    (tmp_path / "a.json").write_text(json.dumps(results))
    job = {"entry": "tokenmill.evaluation.analysis.publish.run", "inputs": {"results": "results"}}
    job |= {"config": {"folder": f"hf://{REPOSITORY}"}, "sharding": {"mode": "whole"}}
    recipe = {"name": "r", "inputs": {"results": str(tmp_path / "a.json")}, "jobs": {"publish": job}}
    (tmp_path / "r.yaml").write_text(json.dumps(recipe))
    run = functools.partial(invoke, "run", tmp_path / "r.yaml", "--executor", "local", "--run-dir")
    assert run(tmp_path / "run").exit_code == 0
    assert (writable.created, writable.commits) == ({REPOSITORY: True}, [["a.json", "README.md"]])
    writable.created[REPOSITORY] = False
    assert "exists, and is public" in run(tmp_path / "again").output


def test_hub_upload_respects_the_limits_on_folder_entries_and_file_size(writable, tmp_path, monkeypatch):
    monkeypatch.setattr(hub_upload, "MAX_FOLDER_ENTRIES", 3)
    (tmp_path / "file").write_text("12345")

    def upload(names, stale=""):
        target = HubUpload(f"hf://{REPOSITORY}", nullcontext)
        target.create(private=True)
        files = {f"data/{name}": str(tmp_path / "file") for name in names}
        target.upload(files, b"card", [f"data/{name}" for name in stale], lambda done: None)

    upload("abc")
    writable.commits.clear()
    with pytest.raises(InputError, match="too many entries"):
        upload(["d/e"])
    upload("d", stale="abc")
    assert writable.commits == [["data/a", "data/b"], ["data/c", "data/d"]]
    monkeypatch.setattr(hub_upload, "MAX_FILE_BYTES", 4)
    with pytest.raises(InputError, match="too large"):
        upload("e")


@pytest.mark.not_quick
@pytest.mark.parametrize("is_hub", [False, True])
def test_split_exceeding_the_folder_entry_limit_is_published_in_subfolders(
    publish, writable, tmp_path, monkeypatch, is_hub
):
    monkeypatch.setattr(hub_upload, "MAX_FOLDER_ENTRIES", 4)
    folder = f"hf://{REPOSITORY}/data" if is_hub else str(tmp_path / "data")
    overwrite = "jobs.publish.config.overwrite=true"
    test = "jobs.parquet.config.split=test"
    publish(folder)
    publish(folder, test, overwrite)
    publish(folder, test)  # it recognizes its own files
    assert "data/test-00000/test-00002-of-00003.parquet" in list_data_files(folder)
    publish(folder, overwrite)
    card = storage.read_text(f"{folder}/README.md")
    assert "path: data/train-*\n" in card
    assert "path: data/test-*/*\n" in card
    publish(folder, test, overwrite, "jobs.parquet.sharding.target_bytes=9000")
    assert [path for path in list_data_files(folder) if "test" in path] == [
        "data/test-00000-of-00001.parquet"
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suffix", "is_nested"),
    [*itertools.product([None, "", "@v2", "/en/web", "@v2/en"], [False]), ("", True), ("/en/web", True)],
)
def test_hugging_face_datasets_loads_and_streams_the_published_dataset(
    suffix, is_nested, monkeypatch, publish, writable, tmp_path
):
    """Runs the card's own code, for a folder and for places in a repository."""
    if is_nested:  # only for the layout, since the top of a repository has more than two entries
        monkeypatch.setattr(
            "tokenmill.data.publishing.layout.hub_upload", SimpleNamespace(MAX_FOLDER_ENTRIES=2)
        )
    publish(tmp_path / "out")
    card = (tmp_path / "out/README.md").read_text()
    if suffix is not None:
        for branch in ("main", "v2"):
            writable.commit(REPOSITORY, {"train.jsonl": b'{"other": 1}'}, branch=branch)
        writable.created[REPOSITORY] = True
        publish(f"hf://{REPOSITORY}{suffix}")
        files = writable.files(REPOSITORY, "v2" if "@" in suffix else "main")
        [card] = [data.decode() for path, data in files.items() if path.endswith("README.md")]
    settings = {
        "HF_ENDPOINT": writable.url,
        "HF_HOME": str(tmp_path / "home"),
        "HF_UPDATE_DOWNLOAD_COUNTS": "0",
    }
    settings |= {
        "HF_HUB_DISABLE_XET": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "HF_HUB_OFFLINE": "0",
        "HF_DATASETS_OFFLINE": "0",
    }
    command = [sys.executable, "-c", LOAD, card.partition("```python")[2].partition("```")[0]]
    output = subprocess.check_output(command, env=os.environ | settings, cwd=tmp_path)
    assert json.loads(output) == pq.read_table(tmp_path / "out/data").to_pylist()


def read_tree(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


SINGLE_TASK_RECIPE = """
name: publish
inputs: {documents: null}
jobs:
  survey: {extends: publish.survey}
  schema: {extends: publish.schema}
  parquet: {extends: publish.parquet}
  publish:
    entry: tokenmill.data.publishing.jobs.run_publish
    inputs: {dataset: parquet.dataset, schema: schema.schema}
    config: {folder: "", licence: ""}
    sharding: {mode: whole}
"""


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "options",
    [
        "--executor local",
        "--executor local --set jobs.upload.sharding.split_files=true",
        pytest.param(
            "--executor processes --set jobs.upload.resources.tasks=16 "
            "--set jobs.upload.entry=publishing_entries.run_killed",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_sharded_upload_publishes_the_same_files_as_a_single_task(tmp_path, options):
    (tmp_path / "in.jsonl").write_text("".join(f'{{"text": "Text {n:03}"}}\n' for n in range(160)))
    (tmp_path / "single.yaml").write_text(SINGLE_TASK_RECIPE)
    commands = {
        "one": f"{tmp_path}/single.yaml --executor local",
        "many": f"publish --set jobs.upload.sharding.target_bytes=600 {options}",
    }
    for name, command in commands.items():
        result = invoke(
            *("run", *command.split(), "--run-dir", tmp_path / name / "run"),
            *("--set", f"documents={tmp_path}/in.jsonl", "--set", f"folder={tmp_path}/{name}/out"),
            *("--set", "jobs.parquet.sharding.target_bytes=210"),
        )
        assert result.exit_code == 0, result.output
    assert folders_of(str(tmp_path / "many/run"))["upload"].num_shards() >= 16
    assert read_tree(tmp_path / "many/out") == read_tree(tmp_path / "one/out")


@pytest.fixture
def interrupt(publish, monkeypatch):
    """Publishes all files but the last; returns the numbers of the files that are read from then on."""
    copy = destination.copy_checked
    copied = []

    def fail(piece, url):
        if piece.file_index == 2:
            raise InputError("interrupted")
        return copy(piece, url)

    def count(piece, url):
        copied.append(piece.file_index)
        return copy(piece, url)

    def run(folder):
        monkeypatch.setattr(destination, "copy_checked", fail)
        publish(folder, SHARDED, error="interrupted")
        assert not storage.exists(f"{folder}/README.md")
        monkeypatch.setattr(destination, "copy_checked", count)
        return copied

    return run


@pytest.mark.not_quick
@pytest.mark.parametrize("is_s3", [False, True])
def test_resumed_publish_copies_only_missing_or_changed_files(interrupt, tmp_path, request, is_s3):
    folder = request.getfixturevalue("s3_base") + "/out" if is_s3 else str(tmp_path / "out [1]")
    copied = interrupt(folder)
    url = f"{folder}/data/train-00000-of-00003.parquet"
    data = storage.read_bytes(url)
    storage.write_atomic(url, bytes(len(data)))
    if not is_s3:
        os.utime(url, (1, 1))  # the file system's clock may be coarse
    assert invoke("resume", tmp_path / "run").exit_code == 0
    assert (copied, storage.read_bytes(url)) == ([2, 0], data)


@pytest.mark.not_quick
@pytest.mark.parametrize("path", ["README.md", "data/train-00002-of-00003.parquet"])
def test_resumed_publish_does_not_overwrite_foreign_files_added_to_the_destination(interrupt, tmp_path, path):
    copied = interrupt(tmp_path / "out")
    (tmp_path / "out" / path).write_text("another data set")
    assert "jobs.publish.config.overwrite=true" in invoke("resume", tmp_path / "run").output
    assert copied == []


@pytest.mark.not_quick
def test_a_run_that_is_moved_during_its_upload_publishes_all_files(interrupt, tmp_path):
    interrupt(tmp_path / "out")
    (tmp_path / "out/data/train-00000-of-00003.parquet").rename(tmp_path / "out/data/.train-0.partial")
    moved = tmp_path.rename(tmp_path.with_suffix(".moved"))
    assert invoke("resume", moved / "run").exit_code == 0
    assert sorted(os.listdir(moved / "out/data")) == [f"train-0000{n}-of-00003.parquet" for n in range(3)]
    assert not tmp_path.exists()


@pytest.mark.not_quick
def test_repeat_command_publishes_only_with_write_outside(interrupt, tmp_path):
    copied = interrupt(tmp_path / "out")
    repeat = ("repeat", tmp_path / "run", "--executor", "local", "--run-dir")
    result = invoke(*repeat, tmp_path / "second")
    assert (result.exit_code, copied) == (0, []), result.output
    invoke("resume", tmp_path / "run")
    (tmp_path / "out").rename(tmp_path / "first")
    result = invoke(*repeat, tmp_path / "third", "--write-outside", "publish")
    assert read_tree(tmp_path / "out") == read_tree(tmp_path / "first"), result.output


def test_cluster_section_set_on_publish_applies_to_all_jobs_that_access_the_destination():
    recipe = recipes.load_recipe("publish", ["jobs.publish.resources.section=online"], need_inputs=False)
    assert [job.name for job in recipe.jobs if job.resources.section] == ["destination", "upload", "publish"]


@pytest.mark.not_quick
@pytest.mark.parametrize("is_lost", [False, True])
def test_sharded_hub_upload_needs_no_extra_commits_and_resends_only_lost_files(
    publish, writable, tmp_path, is_lost
):
    writable.fault = lambda path, first: Reply(403) if "/commit/" in path else None
    publish(f"hf://{REPOSITORY}", SHARDED, error="403")
    assert (len(writable.objects), writable.commits) == (3, [])
    if is_lost:
        writable.objects.clear()
    requests = []
    writable.fault = lambda path, first: requests.append(path)
    assert invoke("resume", tmp_path / "run").exit_code == 0
    assert any("/lfs/" in path for path in requests) == is_lost
    assert [len(paths) for paths in writable.commits] == [2, 2]
    publish(tmp_path / "out")
    data = {path[5:]: data for path, data in writable.files(REPOSITORY).items() if path.startswith("data/")}
    assert data == read_tree(tmp_path / "out/data")


@pytest.mark.not_quick
def test_sharded_hub_upload_stops_as_soon_as_the_repository_becomes_public(publish, writable):
    writable.fault = lambda path, first: (
        writable.created.update({REPOSITORY: False}) if "/lfs/" in path else None
    )
    publish(f"hf://{REPOSITORY}", SHARDED, error="jobs.publish.config.private=false")
    assert (len(writable.objects), writable.commits) == (1, [])


@pytest.mark.not_quick
def test_hub_commits_respect_the_hourly_limit_and_retry_after_a_429(writable, tmp_path, monkeypatch):
    pauses = []
    monkeypatch.setattr(hub_upload, "time", SimpleNamespace(sleep=pauses.append, monotonic=lambda: 0))
    monkeypatch.setattr(hub_upload, "MAX_COMMITS_PER_HOUR", 2)
    (tmp_path / "file").write_text("12345")
    target = HubUpload(f"hf://{REPOSITORY}", nullcontext)
    target.create(private=True)
    busy = Reply(429, {"Retry-After": "200"})
    writable.fault = lambda path, first: busy if "/commit/" in path and not pauses else None
    target.upload(dict.fromkeys("abcde", str(tmp_path / "file")), b"card", [], lambda done: None)
    assert 200 <= pauses[0] <= 215
    assert (pauses[1:], len(writable.commits)) == ([1800, 1800], 3)
    writable.fault = lambda path, first: busy if "/commit/" in path else None
    with pytest.raises(NetworkError, match="429"):
        target.upload({}, b"another card", [], lambda done: None)


def test_resources_set_on_the_publish_job_also_apply_to_the_upload_jobs():
    given = {"memory_bytes": 30_000_000_000, "time_seconds": 9000, "max_attempts": 7}
    settings = [f"jobs.publish.resources.{key}={value}" for key, value in given.items()]
    settings += ["jobs.upload.resources.tasks=16", "jobs.publish.after=[survey]"]
    jobs = recipes.load_recipe("publish", settings, need_inputs=False).jobs[-3:]
    assert [job.resources.tasks for job in jobs] == [0, 16, 0]
    for job in jobs:
        assert job.after == ("survey",)
        assert {key: getattr(job.resources, key) for key in given if key not in job.sized} == given


def test_copy_checked_streams_the_file_instead_of_loading_it_into_memory(tmp_path):
    (tmp_path / "a").write_bytes(bytes(20_000_000))
    tracemalloc.start()
    try:
        digest = destination.copy_checked(SimpleNamespace(url=f"{tmp_path}/a"), f"{tmp_path}/b")
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()
    assert digest == storage.sha256_of(f"{tmp_path}/a") == storage.sha256_of(f"{tmp_path}/b")


@pytest.mark.not_quick
@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("had_files", [False, True])
def test_resumed_upload_accepts_its_own_existing_file_and_refuses_one_of_another_size(
    publish, interrupt, tmp_path, monkeypatch, had_files, is_own
):
    publish(tmp_path / "first")
    first, _, last = sorted((tmp_path / "first/data").iterdir())
    if had_files:
        storage.copy_atomic(str(first), f"{tmp_path}/out/data/{first.name}")
    interrupt(tmp_path / "out")
    data = last.read_bytes() if is_own else b"another data set"
    (tmp_path / "out/data" / last.name).write_bytes(data)
    if is_own:
        monkeypatch.delattr("tokenmill.data.publishing.jobs._lay_out")
    result = invoke("resume", tmp_path / "run")
    assert (result.exit_code == 0, "overwrite=true" in result.output) == (is_own, not is_own)
    assert (tmp_path / "out/data" / last.name).read_bytes() == data
