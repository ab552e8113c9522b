"""Data sets of the Hub as inputs: configurations, splits, requests, and refusals."""

import pytest
from remote_inputs import read

from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.run_folder.listing.locations import list_input

REPOSITORY = "datasets/team/web"
NAME = f"hf://{REPOSITORY}"
CARD = """---
configs:
- config_name: en
  default: true
  data_files:
  - {split: train, path: [en/a-*, ./en/more/**]}
  - {split: test, path: en/held.csv}
- {config_name: de, data_files: "de/**.csv"}
- {config_name: fr, data_dir: fr}
- {config_name: gone, data_files: gone/*}
---
# A card
"""
FILES = "en/a-1.csv en/more/x/b.csv en/held.csv en/other.csv de/1.csv de/x/2.csv fr/train.csv fr/dev.csv"


def commit(hub, names, card=""):
    files = dict.fromkeys([*names.split(), ".gitattributes"], b"x")
    return hub.commit(REPOSITORY, files | ({"README.md": card.encode()} if card else {}))


@pytest.mark.parametrize(
    ("names", "card", "options", "wanted"),
    [
        (FILES, CARD, "", "en/a-1.csv en/more/x/b.csv"),
        (FILES, CARD.replace("\n", "\r\n"), "#split=test", "en/held.csv"),
        (FILES, CARD, "#config=en#split=train+test#first=2", "en/a-1.csv en/held.csv"),
        (FILES, CARD.replace("./en/more/**", "en/none/*"), "", "en/a-1.csv"),
        (FILES, CARD, "#config=de", "de/1.csv de/x/2.csv"),
        (FILES, CARD, "#config=fr#split=validation", "fr/dev.csv"),
        (FILES, CARD, "#config=fr#validation=auto", "fr/dev.csv fr/train.csv"),
        (FILES, CARD, "#validation=auto", "en/a-1.csv en/more/x/b.csv"),
        (FILES, CARD.replace("split: test", "split: dev"), "#validation=auto", "en/a-1.csv en/more/x/b.csv"),
        (FILES, CARD, "/en/m*", "en/more/x/b.csv"),
        (FILES, CARD, "/fr#split=validation", "fr/dev.csv"),
        (FILES, CARD, "@main/fr#heldout=skip", "fr/train.csv"),
        (FILES, CARD, "#split=all", "en/a-1.csv en/held.csv en/more/x/b.csv"),
        (FILES, CARD, "/de", "de/1.csv de/x/2.csv"),
        (FILES, CARD, "@main/de/1.csv", "de/1.csv"),
        ("data/a-00000-of-00001.csv data/b-00000-of-00001.csv", "", "#split=b", "data/b-00000-of-00001.csv"),
        ("training/1.csv training/test.csv eval/1.csv", "# none", "", "training/1.csv training/test.csv"),
        ("my_train.jsonl.gz test-1.jsonl.gz", "---\nlicense: mit\n---", "#split=test", "test-1.jsonl.gz"),
        ("a.parquet b/c.parquet stats.json load.py", "", "", "a.parquet b/c.parquet"),
    ],
)
def test_hub_data_set_lists_the_files_of_the_chosen_config_and_split(hub, names, card, options, wanted):
    sha = commit(hub, names, card)
    assert [file.url for file in list_input(NAME + options)] == [f"{NAME}@{sha}/{n}" for n in wanted.split()]


def test_hub_data_set_listing_logs_the_splits_and_file_types_it_omits(hub, caplog):
    commit(hub, "train.csv test.csv train.txt")
    list_input(NAME)
    assert "#split=train+test" in caplog.text
    assert "To read train.txt too" in caplog.text


@pytest.mark.parametrize(
    ("names", "card", "options", "error", "words"),
    [
        (FILES, CARD, "#config=enn", ConfigError, "did you mean 'en'"),
        (FILES, CARD, "#split=tests", ConfigError, "did you mean 'test'"),
        (FILES, CARD.replace("default: true", ""), "", ConfigError, f"subsets: {NAME}#config=en"),
        (FILES, CARD, "/en/*.csv#split=test", ConfigError, "pass the data set's folder"),
        (FILES, CARD.replace("./en/more/**", "en/b.csv"), "", FormatError, "no file matches en/b.csv"),
        (FILES, CARD.replace("held.csv", "no*"), "#split=train+test", FormatError, "no file matches en/no"),
        (FILES, CARD, "#config=gone", FormatError, r"no file matches gone/\*"),
        (FILES, "---\nconfigs: [1\n---", "", FormatError, "by a folder or a glob"),
        (FILES, CARD, "@v2", InputError, "no such revision"),
        (FILES, CARD, "s", InputError, "no such data set exists, or it is private"),
        ("dev.csv test.csv", "", "", ConfigError, "none is named train"),
        ("load.py", "", "", InputError, "refs/convert/parquet"),
    ],
)
def test_invalid_hub_data_set_name_or_option_is_rejected_with_a_fix(hub, names, card, options, error, words):
    commit(hub, names, card)
    with pytest.raises(error, match=words):
        list_input(NAME + options)


@pytest.mark.parametrize(("repository", "kind"), [(REPOSITORY, "data set"), ("team/model", "model")])
def test_gated_hub_repository_is_rejected_without_a_token_and_listed_with_one(
    hub, monkeypatch, repository, kind
):
    hub.commit(repository, {"a.json": b"{}"})
    hub.gated, hub.token = {repository}, "hf_made_up"
    with pytest.raises(
        InputError, match=f"(?s)the {kind} is gated.*terms at {hub.url}/{repository}.*HF_TOKEN"
    ):
        list_input(f"hf://{repository}")
    monkeypatch.setenv("HF_TOKEN", hub.token)
    assert len(list_input(f"hf://{repository}")) == 1


def test_plan_lists_a_hub_glob_only_once_using_pagination(hub, tmp_path):
    commit(hub, " ".join(f"data/{folder}/{number}.parquet" for folder in "abc" for number in range(9)))
    hub.page_size = 10
    assert len(list_input(f"{NAME}/data/*/*.parquet")) == 27
    hub.requests.clear()
    assert read(f"{NAME}/data/*/*.parquet", tmp_path / "run", "plan").exit_code == 0
    assert sum(request.path.startswith("/api/") for request in hub.requests) == 1 + 3
    assert "does not exist" in read(f"{NAME}/none", tmp_path / "run", "plan").output
