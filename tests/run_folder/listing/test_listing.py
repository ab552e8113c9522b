"""Tests of Common Crawl dumps, paths files and file subsets as inputs."""

import gzip
import shutil

import fsspec
import pytest
from remote_inputs import DUMP, dump, ids, lines, outputs, read

from tokenmill import recipes, storage
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.run_folder.listing import locations as listing
from tokenmill.run_folder.listing.locations import files_of_paths, list_input

PATHS = f"crawl-data/{DUMP}/warc.paths.gz"


def names(text):
    return [file.url.rpartition("/")[2] for file in list_input(str(text))]


@pytest.mark.not_quick
def test_common_crawl_dump_read_by_name_gives_the_same_output_as_from_disk(web, tmp_path):
    folder = shutil.copytree(dump(web.root), tmp_path / DUMP)  # documents record this name as their source
    web.refused_share = 0.5
    for name, source in (("disk", folder), ("name", f"commoncrawl://{DUMP}")):
        result = read(source, tmp_path / name)
        assert result.exit_code == 0, result.output
    assert ids(tmp_path / "name") == list(range(120))
    assert outputs(tmp_path / "name") == outputs(tmp_path / "disk")
    assert any(request.status == 503 for request in web.requests)
    assert sum(request.path.endswith(PATHS) and request.num_bytes > 1 for request in web.requests) == 1


def test_crawl_name_paths_file_and_folder_list_the_same_files_and_sizes(web, tmp_path, monkeypatch):
    folder = dump(web.root)
    alone = tmp_path / "warc.paths.gz"
    alone.write_bytes((web.root / PATHS).read_bytes())
    own = tmp_path / "own.paths"
    own.write_text("# mine\r\n\r\n./archives/000.warc.gz\r\narchives/001.warc.gz \r\n", encoding="utf-16")
    with own.open("a", encoding="utf-16") as file:
        file.write(f"{folder}/002.warc.gz\narchives/000.warc.gz")

    def found(text):
        return [(file.name, file.num_bytes) for file in files_of_paths([str(text)], "in")]

    for text in (f"commoncrawl://{DUMP}/warc", f"{web.url}/{PATHS}", web.root / PATHS, alone, own):
        assert found(text) == found(folder)
    monkeypatch.setitem(fsspec.config.conf, "commoncrawl", {"mirror": str(web.root)})
    assert found(f"commoncrawl://{DUMP}") == found(folder)


@pytest.mark.not_quick
def test_common_crawl_dump_is_read_from_an_s3_mirror(s3_base, tmp_path, monkeypatch):
    dump(tmp_path / "mirror")
    for info in storage.list_files(str(tmp_path / "mirror")):
        storage.write_atomic(
            info.url.replace(str(tmp_path / "mirror"), s3_base), storage.read_bytes(info.url)
        )
    monkeypatch.setitem(fsspec.config.conf, "commoncrawl", {"mirror": s3_base})
    assert read(f"commoncrawl://{DUMP}", tmp_path / "run").exit_code == 0
    assert ids(tmp_path / "run") == list(range(120))
    with pytest.raises(InputError, match=f"did you mean commoncrawl://{DUMP}\\?"):
        list_input("commoncrawl://CC-MAIN-2023-50")


@pytest.mark.not_quick
def test_plan_requests_the_sizes_of_only_a_sample_of_many_crawl_archives(web, tmp_path, monkeypatch):
    monkeypatch.setattr(listing, "_MAX_EXACT_SIZES", 3)
    monkeypatch.setattr(listing, "_NUM_SAMPLED", 2)
    dump(web.root, pages=(5, 90, 1, 30, 60, 14))
    assert read(f"commoncrawl://{DUMP}", tmp_path / "run", "plan").exit_code == 0
    assert len(web.requests) == 2 + 2
    assert read(f"commoncrawl://{DUMP}", tmp_path / "run").exit_code == 0
    assert ids(tmp_path / "run") == list(range(200))


def test_loading_a_recipe_without_need_inputs_sends_no_http_requests(web, hub):
    texts = (f"commoncrawl://{DUMP}#first=2", f"{web.url}/a.paths", "hf://datasets/team/web#split=test")
    recipe = recipes.load_recipe("fineweb", [f"inputs.crawl=[{', '.join(texts)}]"], need_inputs=False)
    assert recipe.inputs["crawl"] == texts
    assert web.requests == hub.requests == []


def test_unknown_common_crawl_dump_error_suggests_the_nearest_dumps(web):
    with pytest.raises(
        InputError, match=r"mean commoncrawl://CC-MAIN-2024-10 or commoncrawl://CC-MAIN-2024-18"
    ):
        list_input("commoncrawl://CC-MAIN-2024-11")
    (web.root / "crawl-data").mkdir()
    (web.root / "crawl-data/index.html").write_text(
        '<a href="CC-MAIN-2031-05/">CC-MAIN-2030-50 CC-MAIN-2020-05'
    )
    with pytest.raises(
        InputError, match=r"mean commoncrawl://CC-MAIN-2030-50 or commoncrawl://CC-MAIN-2031-05"
    ):
        list_input("commoncrawl://2030-52")
    with pytest.raises(ConfigError, match="did you mean 'wet'"):
        list_input(f"commoncrawl://{DUMP}/wets")


@pytest.mark.parametrize(
    ("data", "error", "words"),
    [
        (b"\n", InputError, "lists no files"),
        (b"none.jsonl\n", InputError, r"1 of 1 checked: http.*/none\.jsonl"),
        (b"/data/a.jsonl\n", InputError, "names a local file"),
        (gzip.compress(b"a.jsonl\n")[:-6], FormatError, "cannot be read"),
    ],
)
def test_invalid_paths_file_is_rejected(web, data, error, words):
    (web.root / "a.paths").write_bytes(data)
    with pytest.raises(error, match=words):
        list_input(f"{web.url}/a.paths")


@pytest.mark.not_quick
def test_url_with_a_query_string_is_read_from_a_server_without_range_requests(web, tmp_path, caplog):
    (web.root / "a b.jsonl").write_bytes(lines(range(50)))
    web.has_ranges = False
    url = f"{web.url}/a%20b.jsonl?download=true"
    assert read(url, tmp_path / "run").exit_code == 0
    assert ids(tmp_path / "run") == list(range(50))
    assert caplog.text.count("tokenmill fetch") == 1
    assert [file.name for file in files_of_paths([url], "in")] == ["a b.jsonl"]


def test_first_and_share_path_options_select_reproducible_file_subsets(tmp_path):
    for place in ("here", "there"):
        (tmp_path / place).mkdir()
        for name in ("README.md", *(f"p{number:02d}.jsonl" for number in range(40))):
            (tmp_path / place / name).write_text("x")
    here = tmp_path / "here"
    assert names(f"{here}#first=2") == names(f"{here}/*.jsonl#first=2") == ["p00.jsonl", "p01.jsonl"]
    assert len(names(f"{here}#first=99")) == 40
    share = names(f"{here}#share=0.25")
    assert len(share) == 10
    assert share == names(f"{tmp_path}/there/p*#share=0.25#seed=0") != names(f"{here}#share=0.25#seed=1")
    assert set(names(f"{here}#share=0.001")) < set(share) < set(names(f"{here}#share=0.5"))
    assert names(f"{here}#first=3#share=0.25") == share[:3]
    (tmp_path / "odd#first=1").write_text("x")
    assert names(tmp_path / "odd#first=1") == ["odd#first=1"]
    assert Override.parse("inputs.a=[b#first=1, c#share=0.1#seed=2]").value == [
        "b#first=1",
        "c#share=0.1#seed=2",
    ]


@pytest.mark.not_quick
def test_first_path_option_reruns_when_changed_and_applies_to_another_runs_output(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    dump(tmp_path / "mirror")
    for count in (1, 2):
        assert read(f"mirror/{PATHS}#first={count}", tmp_path / "run").exit_code == 0
        assert ids(tmp_path / "run") == list(range(40 * count))
    result = read("run:read.documents#first=1", tmp_path / "next")
    assert result.exit_code == 0, result.output
    found = ids(tmp_path / "next")
    assert 0 < len(found) < 40
    assert found == list(range(len(found)))


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("#frist=1", "did you mean 'first'"),
        ("#first=0", "1 or more"),
        ("#first=1&share=0.1", "every option begins with #"),
        ("#share=5", "at most 1"),
        ("#share=nan", "at most 1"),
        ("#seed=1", "without #share"),
        ("#first=1#first=2", "twice"),
        ("#heldout=keep", "unknown value of heldout"),
    ],
)
def test_invalid_path_option_is_rejected(tmp_path, options, words):
    with pytest.raises(ConfigError, match=words):
        list_input(f"{tmp_path}{options}")


@pytest.mark.parametrize(
    ("command", "path", "given"),
    [
        ("plan", "caf\udce9.jsonl", ""),
        ("run", "caf\udce9.jsonl", ""),
        ("run", "caf\udce9.jsonl", "caf\udce9.jsonl"),
        ("run", "caf\udce9/rows.jsonl", "*/*.jsonl"),
    ],
    ids=["plan", "folder", "named file", "glob"],
)
def test_input_path_that_is_not_utf8_is_refused_before_the_run_starts(command, path, given, tmp_path):
    file = tmp_path / "data" / path
    file.parent.mkdir(parents=True)
    file.write_text('{"text": "a"}\n')
    result = read(tmp_path / "data" / given, tmp_path / "run", command)
    assert result.exit_code != 0
    assert "is not UTF-8" in result.output
    assert "data/caf\\xe9" in result.output
    assert "fix: rename" in result.output
    assert not (tmp_path / "run").exists()


def test_error_shows_the_first_paths_that_are_not_utf8_and_counts_the_others(tmp_path):
    for name in ["café", *(f"{number}\udcff" for number in range(5))]:
        (tmp_path / name).touch()
    with pytest.raises(InputError) as caught:
        list_input(str(tmp_path))
    assert caught.value.where == f"{tmp_path}/0\\xff, {tmp_path}/1\\xff, {tmp_path}/2\\xff, and 2 more"
