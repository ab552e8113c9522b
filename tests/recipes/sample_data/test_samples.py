"""``sample://NAME``: its content, its cache, and the runs that read it."""

import gzip
import hashlib
import json
import shutil
import zipfile
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

import tokenmill
from tokenmill import storage
from tokenmill.backends.slurm.scripts.mounts import _of_source
from tokenmill.errors import ConfigError, InputError, StorageError
from tokenmill.recipes import find_recipe, load_recipe
from tokenmill.recipes.sample_data.archives import load_sources, small
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.listing.locations import files_of_paths, list_input

RECIPE = """\
name: read
inputs: {rows: "sample://maths"}
jobs:
  read: {entry: tokenmill.data.pipeline.run, inputs: {source: rows}, config: {reader: {text_key: question}}}
"""


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("tokenmill.run_folder.listing.samples.user_cache", lambda: tmp_path / "cache")
    return tmp_path / "cache/samples"


@pytest.fixture
def index(tmp_path, monkeypatch):
    """A package index in a folder, with one archive that holds a page and an item."""
    wheel = tmp_path / "index/thing-1.0-py3-none-any.whl"
    wheel.parent.mkdir()
    request = {"doc_id": 0, "native_id": 0, "doc": {"goal": "Go", "sol1": "x", "sol2": "y", "label": 1}}
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("docs/a.html", "<p>A page.</p>")
        archive.writestr("docs/reference/b.html", "<p>A stub.</p>")
        archive.writestr("piqa.gz", gzip.compress(json.dumps(request).encode()))
        archive.writestr("thing-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: thing\nVersion: 1.0\n")
        archive.writestr("thing-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\n")
    own = {
        "package": "thing",
        "version": "1.0",
        "file": wheel.name,
        "sha256": storage.sha256_of(str(wheel)),
        "licence": "MIT",
    }
    real = small(load_sources())
    sources = replace(
        real,
        sample=(replace(real.sample[0], folder="docs", stubs=("reference/*",), **own),),
        items=replace(real.items, member="{task}.gz", tasks={"piqa": 1}, **own),
    )
    variables = {"PIP_CONFIG_FILE": "/dev/null", "PIP_NO_INDEX": "1"}
    variables["PIP_FIND_LINKS"] = wheel.parent.as_uri()
    monkeypatch.setattr("tokenmill.data.classifiers.package_index.variables", lambda: variables)
    for module in ("pages", "items"):
        monkeypatch.setattr(f"tokenmill.recipes.sample_data.{module}.load_sources", lambda: sources)
    return wheel


@pytest.mark.parametrize(
    ("name", "digest"),
    [("chat", "7e00ba1562b90711"), ("preferences", "3a69ac918373b3e8"), ("maths", "1f453325f4945b8e")],
)
def test_generated_sample_dataset_has_fixed_checksum_and_readme_says_it_is_generated(name, digest, cache):
    [file] = list_input(f"sample://{name}")
    assert storage.sha256_of(file.url).startswith(digest)
    assert "generated" in (cache / name / "README.md").read_text()


def test_sources_sample_dataset_has_fixed_checksum():
    content = b"".join(storage.read_bytes(file.url) for file in list_input("sample://sources"))
    assert hashlib.sha256(content).hexdigest().startswith("2d762d9d61bd7638")


@pytest.mark.parametrize(("name", "file"), [("pages-v3", "pages-00000.warc.gz"), ("items", "items.jsonl")])
def test_downloaded_sample_dataset_is_cached_and_readme_credits_its_source(name, file, index, cache):
    files = list_input(f"sample://{name}")
    assert [each.url for each in files] == [str(cache / name / file)]
    assert f"{index.name}: MIT" in (cache / name / "README.md").read_text()
    index.unlink()
    shutil.rmtree(cache / "downloads")
    assert list_input(f"sample://{name}#first=1") == files


def test_pages_sample_leaves_out_stub_pages(index):
    content = b"".join(gzip.decompress(storage.read_bytes(file.url)) for file in list_input("sample://pages"))
    assert b"A page." in content
    assert b"A stub." not in content


def test_second_version_of_the_pages_is_read_only_from_the_cache(cache):
    with pytest.raises(InputError, match="--data sample://pages"):
        list_input("sample://pages-v2")
    (cache / "pages-v2").mkdir(parents=True)
    (cache / "pages-v2/pages-00000.warc.gz").write_bytes(b"pages")
    assert len(list_input("sample://pages-v2")) == 1


def test_sample_download_with_wrong_checksum_fails_and_caches_nothing(index, cache):
    index.write_bytes(b"other")
    with pytest.raises(InputError, match="wrong checksum"):
        list_input("sample://pages")
    assert [path.name for path in cache.rglob("*")] == ["downloads"]


@pytest.mark.parametrize("recipe", ["own-model documents", "web crawl", "quickstart crawl"])
def test_loading_recipe_without_input_checks_downloads_no_sample(recipe, index, cache):
    name, key = recipe.split()
    loaded = load_recipe(name, [f"inputs.{key}=sample://pages"], need_inputs=False)
    assert loaded.inputs[key] == ("sample://pages-v3",)
    assert not cache.exists()


def test_run_keeps_its_sample_files_and_jobs_when_cache_location_differs(tmp_path, monkeypatch, cache):
    Path("read.yaml").write_text(RECIPE)
    tokenmill.run("read.yaml", "run", executor="local", quiet=True)
    assert len(list(tokenmill.read_documents("run"))) == 400
    monkeypatch.setattr("tokenmill.run_folder.listing.samples.user_cache", lambda: tmp_path / "of the node")
    run = str(tmp_path / "run")
    files = [str(cache / "maths/maths.jsonl")]
    assert [file.url for file in files_of_paths(["sample://maths"], "rows", run)] == files
    assert list(_of_source(Source(paths=("sample://maths",)), run)) == files
    assert lay_out(load_recipe("read.yaml"), run)["read"].folder.manifest()


def test_unknown_misused_or_uncacheable_sample_raises_helpful_error(cache):
    with pytest.raises(
        ConfigError, match=r"(?s)chat, items, maths, pages, pages-v3, preferences.*mean 'maths'"
    ):
        list_input("sample://math")
    with pytest.raises(InputError, match="provides data, not a model"):
        load_recipe("sft", ["inputs.model=sample://chat"])
    cache.parent.touch()
    with pytest.raises(StorageError, match="XDG_CACHE_HOME"):
        list_input("sample://chat")
    cache.parent.unlink()
    (cache / "chat").mkdir(parents=True)
    with pytest.raises(StorageError, match="gone from the cache"):
        list_input("sample://chat")


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("name", "given", "ending"),
    [
        ("sft", "", "--model NAME .*"),
        ("sft", "model tokenizer", "--data PATH .* --data sample://chat"),
        ("dpo", "model tokenizer", "--data sample://preferences"),
        ("verifiable-rewards", "model tokenizer", "--data sample://maths"),
        ("own-model", "", "--data sample://pages"),
        ("chat-model", "", "--data sample://pages"),
        ("quickstart", "crawl", "--items sample://items"),
        ("tokens", "", r"--data PATH \(.*\)"),
    ],
)
def test_missing_input_error_suggests_its_flag_and_a_sample_dataset(name, given, ending):
    Path("file").write_text("x")
    with pytest.raises(ConfigError, match=f"{ending}$"):
        load_recipe(name, [f"inputs.{key}=file" for key in given.split()])


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("name", "sample", "num_rows"),
    [
        ("sft", "chat", 68),
        ("distill", "chat", 68),
        ("dpo", "preferences", 68),
        ("verifiable-rewards", "maths", 400),
    ],
)
def test_recipe_reads_every_row_of_its_sample_dataset_and_holds_out_enough(name, sample, num_rows):
    job = yaml.safe_load(Path(find_recipe(name)).read_text())["jobs"]["examples"]
    job["inputs"] = {"rows": "rows", "tokenizer": "tokenizer.tokenizer"}
    job["config"]["chat_template"] = "plain"
    tokenizer = {"entry": "tokenmill.data.tokenize.run_train", "inputs": {"documents": "text"}}
    tokenizer |= {"config": {"vocab_size": 260}, "sharding": {"mode": "whole"}}
    Path("text.txt").write_text("Two teas and three coffees, please. " * 20)
    inputs = {"rows": f"sample://{sample}", "text": "text.txt"}
    recipe = {"name": "rows", "inputs": inputs, "jobs": {"tokenizer": tokenizer, "examples": job}}
    Path("rows.yaml").write_text(json.dumps(recipe))
    tokenmill.run("rows.yaml", "run", executor="local", quiet=True)
    files = sorted(Path("run/latest/examples/examples").iterdir())
    num_heldout, num_trained = (len(file.read_bytes().splitlines()) - 1 for file in files)  # one is a header
    assert num_heldout >= 12
    assert num_heldout + num_trained == num_rows
