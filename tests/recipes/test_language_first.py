"""``fineweb --language-first`` keeps the documents of the default order, and reports what it may lose."""

import gzip
import json
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
import zstandard

import tokenmill
from tokenmill.base.jit import ahead
from tokenmill.data.document import Document
from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.filters.language import Language, LanguageConfig
from tokenmill.data.filters.page_language import CheckedPageLanguage, PageLanguageConfig, derive_page_config
from tokenmill.data.pipeline import PipelineConfig
from tokenmill.data.rows import find_whole_piece
from tokenmill.errors import ConfigError
from tokenmill.operations.language_loss import language_loss_figures

ENGLISH = "The old bridge over the river was closed on Monday, after engineers found cracks in two piers. "
GERMAN = "Die alte Brücke über den Fluss wurde am Montag gesperrt, weil zwei ihrer Pfeiler Risse haben. "


def write_paragraphs(sentence, repeats):
    return "".join(f"<p>{number}. {sentence * repeats}</p>" for number in range(6))


PAGES = {
    "english": f"<article>{write_paragraphs(ENGLISH, 2)}</article>",
    "german": f"<article>{write_paragraphs(GERMAN, 2)}</article>",
    # The longest paragraphs are German comments, which the extractor leaves out.
    "hidden": f"<article>{write_paragraphs(ENGLISH, 2)}</article>"
    f"<div id=comments>{write_paragraphs(GERMAN, 4)}</div>",
}
COUNTS = {"english": 3, "german": 8, "hidden": 4}


def write_crawl(folder, num_files):
    folder.mkdir()
    names = [f"{kind}/{number}" for kind, count in COUNTS.items() for number in range(count)]
    for index, name in enumerate(names):
        page = f"<html><body>{PAGES[name.partition('/')[0]]}</body></html>"
        body = f"HTTP/1.1 200 OK\r\nContent-Type: text/html; charset=utf-8\r\n\r\n{page}".encode()
        head = (
            f"WARC/1.0\r\nWARC-Type: response\r\nWARC-Record-ID: <urn:{name}>\r\n"
            f"WARC-Date: 2024-01-01T00:00:00Z\r\nWARC-Target-URI: https://example.org/{name}\r\n"
            f"Content-Type: application/http; msgtype=response\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        with (folder / f"{index % num_files}.warc.gz").open("ab") as file:
            file.write(gzip.compress(head.encode() + body + b"\r\n\r\n"))
    return folder


@pytest.fixture
def run_extraction(tmp_path, shared_data):
    """Returns a function that runs the job `extract` of `fineweb`, and returns the run and its report."""
    recipe = yaml.safe_load((Path(__file__).parents[2] / "configs/recipes/fineweb.yaml").read_text())
    extract = recipe["jobs"]["extract"]
    del extract["inputs"]["lists"], extract["config"]["blocks"][0]
    extract["sharding"] |= {"target_bytes": 1, "split_files": False}  # a shard for each file
    options = [option for option in recipe["options"] if isinstance(option, dict)]
    inputs = {"crawl": None, "language_model": str(shared_data / "lid/lid.176.ftz")}
    path = tmp_path / "extraction.yaml"
    path.write_text(
        yaml.safe_dump({"name": "x", "inputs": inputs, "options": options, "jobs": {"extract": extract}})
    )

    def run(name, overrides, num_files=1, **flags):
        crawl = write_crawl(tmp_path / f"{name}-crawl", num_files)
        finished = tokenmill.run(path, tmp_path / name, overrides, data=crawl, executor="local", **flags)
        [job] = json.loads((tmp_path / name / "report.json").read_text())["jobs"]
        return finished, job

    return run


def read_texts(run, port):
    lines = []
    for path in run.outputs("extract", port):
        with zstandard.open(path, "rt") as file:
            lines += file
    return {row["url"]: row["text"] for row in map(json.loads, lines) if "url" in row}


def test_full_check_reports_exactly_the_pages_that_the_default_order_keeps(run_extraction, capsys):
    default, default_job = run_extraction("default", {})
    assert not language_loss_figures(default_job)
    first, job = run_extraction(
        "first", {"extract.language_check_share": 1}, num_files=2, language_first=True
    )
    expected = read_texts(default, "documents")
    assert len(expected) == COUNTS["english"] + COUNTS["hidden"]
    assert read_texts(first, "documents") == {url: text for url, text in expected.items() if "english" in url}
    # The checked pages are not counted as input of the later blocks.
    assert job["counters"]["extract/documents_in"] == job["counters"]["language/recognized/en"] == 3
    sentence = "Every dropped page was checked, and 4 would have passed"
    assert sentence in " ".join(capsys.readouterr().out.split())
    assert sentence in Path(first, "report.html").read_text()


@pytest.mark.slow
def test_sample_depends_on_no_shards_and_changes_no_output(run_extraction):
    runs = [
        run_extraction(
            f"run-{index}", {"extract.language_check_share": share}, num_files, language_first=True
        )
        for index, (share, num_files) in enumerate([(0, 1), (0.5, 1), (0.5, 3)])
    ]
    for port in ("documents", "rejected"):
        assert read_texts(runs[0][0], port) == read_texts(runs[1][0], port) == read_texts(runs[2][0], port)
    assert language_loss_figures(runs[1][1]) == language_loss_figures(runs[2][1])
    assert 0 < runs[1][1]["counters"]["page_language/checked"] < 12
    assert "the loss is unknown" in str(language_loss_figures(runs[0][1]))


@pytest.mark.slow
@pytest.mark.parametrize(("languages", "num_kept"), [(["de"], 8), (["de", "en"], 15), ([], 15)])
def test_pages_are_tested_for_the_languages_of_the_block_language(run_extraction, languages, num_kept):
    run, _ = run_extraction("run", {"language.languages": languages}, language_first=True)
    assert len(read_texts(run, "documents")) == num_kept


def test_sampled_row_of_a_table_is_judged_as_a_row_in_any_file(tmp_path, shared_data):
    """This row is not extracted, so its German comments make the default order drop it too."""
    (tmp_path / "rows.jsonl").touch()
    piece = replace(find_whole_piece(str(tmp_path / "rows.jsonl")), file_index=1)
    language = LanguageConfig(model_path=str(shared_data / "lid/lid.176.ftz"))
    later_blocks = [Extract(ExtractConfig(table_cells=False), [piece]), Language(language)]
    block = CheckedPageLanguage(derive_page_config(language), later_blocks, share=1)
    assert block.judge(Document("row", f"<html><body>{PAGES['hidden']}</body></html>", file_index=1))
    assert block.tally.events == {"checked": 1, "wrongly_dropped": 0}


def test_lower_thresholds_lower_those_for_pages_and_higher_ones_do_not():
    config = derive_page_config(LanguageConfig(languages=("en", "sw"), threshold=0.9, thresholds={"sw": 0.3}))
    assert config == PageLanguageConfig(languages=("en", "sw"), threshold=0.2, thresholds={"sw": 0.09})


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"blocks": (LanguageConfig(), ExtractConfig())}, "extracts pages and then"),
        ({"blocks": (PageLanguageConfig(), ExtractConfig(), LanguageConfig())}, "already tests"),
        ({"language_check_share": 2}, "language_check_share"),
        ({"language_check_share": 0.5, "language_first": False}, "no effect"),
    ],
)
def test_options_that_cannot_take_effect_are_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        PipelineConfig(**{"language_first": True} | options)


def test_kernels_of_page_language_are_compiled_ahead():
    job = ("tokenmill.data.pipeline.run", {"blocks": [], "language_first": True})
    assert "page_language" in ahead.name_sections(job)


@pytest.mark.parametrize(
    ("dropped", "checked", "wrong", "expected"),
    [
        (0, 0, 0, "none was lost"),
        (5, 5, 1, "exactly 1 page,"),
        (5, 5, 1, "Every dropped page was checked, and 1 would have passed"),
        (5, 4, 1, "In a sample of 4 of them, 1 would have passed"),
        # By SciPy's `binomtest`, Wilson's interval of 81 in 263 is 0.2553 to 0.3662.
        (1263, 263, 81, "389 pages (95% interval: 336 to 448)"),
    ],
)
def test_loss_is_estimated_from_the_sample(dropped, checked, wrong, expected):
    counts = {"dropped/other_language": dropped, "checked": checked, "wrongly_dropped": wrong}
    counters = {f"page_language/{name}": count for name, count in counts.items()}
    [figure] = language_loss_figures({"name": "extract", "counters": counters})
    assert expected in figure["rows"][0][0]
