"""The division of a compute budget among the stages, and the share of the documents that is read."""

from pathlib import Path

import pytest

from tokenmill.recipes.budget.config import BudgetConfig
from tokenmill.recipes.budget.split import split_budget
from tokenmill.recipes.budget.text import TextAmount, amount_of, reading_of
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.listing.locations import files_of_paths


def amount(name: str, num_bytes: float) -> TextAmount:
    return amount_of([InputFile(url=name, name=name, num_bytes=int(num_bytes))], 300.0)


DATA_SET, DUMP = amount("a.parquet", 4e12), amount("CC-MAIN-0.warc.gz", 8e13)


@pytest.mark.parametrize(
    "budget",
    [BudgetConfig(minutes=5, cpus=1), BudgetConfig(hours=8, cpus=32), BudgetConfig(hours=4, gpus=8)],
    ids=["laptop", "server", "node"],
)
@pytest.mark.parametrize("text", [DATA_SET, DUMP], ids=["data set", "dump"])
def test_stage_times_add_up_to_the_budget_and_pretraining_gets_the_most(budget, text):
    split = split_budget(budget, text)
    assert sum(split.seconds.values()) == pytest.approx(budget.seconds, rel=0.03)
    assert max(split.seconds, key=split.seconds.get) == "pretraining"
    assert 0 < split.text_share < 0.1
    assert split.training.config.seq_len >= 256


def test_larger_time_budget_gives_a_larger_model_vocabulary_and_token_counts():
    small, large = (split_budget(BudgetConfig(minutes=minutes, cpus=4), DATA_SET) for minutes in (5, 600))
    for name in ("text_share", "vocab_size", "sft_tokens", "dpo_tokens", "scored_tokens"):
        assert getattr(small, name) < getattr(large, name), name
    assert small.training.config.model.num_parameters < large.training.config.model.num_parameters


def test_budget_with_few_cpu_cores_reads_a_smaller_share_of_a_crawl():
    few, many = (split_budget(BudgetConfig(hours=1, gpus=1, cpus=cpus), DUMP) for cpus in (1, 512))
    assert (few.is_short_of_cores, many.is_short_of_cores) == (True, False)
    assert few.text_share < many.text_share
    assert few.seconds["data"] < 0.3 * 3600


@pytest.mark.parametrize(
    ("names", "share", "option", "byte_share", "document_share"),
    [
        ([f"{number}.jsonl.gz" for number in range(40)], 0.1, "#share=0.1", 1, 1),
        ([f"{number}.jsonl" for number in range(4)], 0.025, "#share=0.025", 0.1, 1),
        (["one.jsonl"], 0.1, "", 0.1, 1),
        (["one.jsonl.gz"], 0.1, "", 1, 0.1),
        (["a.jsonl", "b.jsonl"], 0.9, "", 1, 1),
    ],
)
def test_input_is_subsampled_by_files_first_then_by_byte_ranges_then_by_documents(
    tmp_path: Path, names, share, option, byte_share, document_share
):
    for name in names:
        (tmp_path / name).write_bytes(b"x" * 100)
    path = str(tmp_path)
    reading = reading_of({path: files_of_paths([path], "documents")}, {path: path}, share)
    assert reading.texts == (path + option,)
    assert (reading.byte_share, reading.document_share) == (byte_share, document_share)


def test_input_path_with_a_user_given_share_gets_no_second_share_suffix(tmp_path: Path):
    for number in range(40):
        (tmp_path / f"{number}.jsonl").write_bytes(b"x" * 100)
    path = f"{tmp_path}#share=0.5"
    reading = reading_of({path: files_of_paths([path], "documents")}, {path: path}, 0.2)
    assert (reading.texts, reading.byte_share) == ((path,), 0.2)


@pytest.mark.parametrize(
    ("name", "num_bytes", "counted"),
    [
        ("manuals.html", 7.5e6, 366e3),
        ("articles.warc.gz", 3.4e6, 108e3),
        ("CC-MAIN-0.warc.gz", 8e13, 36e12 / 96),
    ],
)
def test_token_estimate_for_web_pages_is_close_to_real_counts(name, num_bytes, counted):
    assert counted / 3 < amount(name, num_bytes).num_tokens < 1.25 * counted
