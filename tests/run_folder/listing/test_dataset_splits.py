"""The splits of a data set in a folder, compared with those that ``datasets`` finds."""

import json
import random

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import tokenmill
from tokenmill import storage
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.run_folder.listing.locations import list_input

CARD = """---
configs:
- config_name: en
  default: true
  data_files:
  - {split: train, path: [en/a-*.csv, en/more/**]}
  - {split: test, path: en/kept-apart.csv}
- config_name: de
  data_files: "de/*.csv"
---
# Parcels
"""
LAYOUTS = {
    "file names": "train.csv test.csv",
    "other words": "my_training_1.jsonl my_training_2.jsonl dev.jsonl eval-0.jsonl",
    "folder names": "train/a.parquet train/b/c.parquet validation/a.parquet test/a.parquet",
    "folders before files": "training/1.csv training/latest.csv testing/train.csv",
    "shards": "data/train-00000-of-00002.parquet data/train-00001-of-00002.parquet "
    "data/test-00000-of-00001.parquet",
    "shards with other names": "data/news-00000-of-00001.parquet data/test_hard-00000-of-00001.parquet",
    "no splits": "a.jsonl contest.jsonl more/b.jsonl",
    "text files": "wiki.train.txt wiki.valid.txt wiki.test.txt",
    "languages": "de/train.csv de/test.csv en/train.csv en/test.csv",
    "card": "README.md en/a-1.csv en/more/test.csv en/kept-apart.csv",
    "saved": "",
}


def write_files(folder, names):
    """Write files that have one row each, whose text is the file's name."""
    for name in names.split():
        path = folder / name.replace("~", " ")
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".parquet":
            pq.write_table(pa.table({"text": [name]}), path)
        else:
            contents = {".csv": f"text\n{name}\n", ".jsonl": json.dumps({"text": name}), ".md": CARD}
            path.write_text(contents.get(path.suffix, name))
    return folder


def read_texts(text):
    return sorted(document.text.strip() for document in tokenmill.read_documents(text))


def list_paths(folder, options):
    return [file.url.removeprefix(f"{folder}/") for file in list_input(f"{folder}{options}")]


def load_with_datasets(tmp_path, layout):
    """Write a layout into the folder ``parcels``, and return the texts of each split."""
    datasets = pytest.importorskip("datasets")
    folder = tmp_path / "parcels"
    if layout == "saved":
        splits = {name: datasets.Dataset.from_dict({"text": [name]}) for name in ("books", "dev_clean")}
        datasets.DatasetDict(splits).save_to_disk(folder)
        loaded = datasets.load_from_disk(folder)
    else:
        write_files(folder, LAYOUTS[layout])
        if layout == "card":
            write_files(folder, "de/1.csv")
        loaded = datasets.load_dataset(str(folder), cache_dir=str(tmp_path / "cache"))
    return {str(name): sorted(split["text"]) for name, split in loaded.items()}


def check_splits(url, expected):
    for name, texts in expected.items():
        assert read_texts(f"{url}#split={name}") == texts
    with pytest.raises(ConfigError) as refusal:
        list_input(f"{url}#split=none")
    assert set(refusal.value.expected.split(", ")) == set(expected)
    for name, texts in expected.items():
        is_trained = name in ("train", "news", "books")
        assert set(texts) & set(read_texts(f"{url}#heldout=skip")) == (set(texts) if is_trained else set())


@pytest.mark.not_quick
@pytest.mark.parametrize("layout", LAYOUTS)
def test_local_data_set_splits_and_rows_match_hugging_face_datasets(tmp_path, layout):
    check_splits(tmp_path / "parcels", load_with_datasets(tmp_path, layout))


@pytest.mark.not_quick
def test_s3_data_set_splits_match_hugging_face_datasets(tmp_path, s3_base):
    expected = load_with_datasets(tmp_path, "card")
    for file in storage.list_files(str(tmp_path / "parcels")):
        storage.write_atomic(s3_base + file.url.removeprefix(str(tmp_path)), storage.read_bytes(file.url))
    check_splits(f"{s3_base}/parcels", expected)


def test_config_and_split_path_options_select_the_data_set_files(tmp_path):
    write_files(tmp_path, f"{LAYOUTS['card']} de/1.csv")
    assert list_paths(tmp_path, "#config=de") == ["de/1.csv"]
    assert list_paths(tmp_path, "#config=en") == ["en/a-1.csv", "en/more/test.csv"]
    assert list_paths(tmp_path, "/#split=train+test#first=2") == ["en/a-1.csv", "en/kept-apart.csv"]
    assert len(list_paths(tmp_path, "#config=en#split=all")) == 3
    assert list_paths(tmp_path, "#split=all") == list_paths(tmp_path, "")


@pytest.mark.parametrize(
    ("names", "path", "error", "words"),
    [
        ("train.csv test.csv", "#split=tset", ConfigError, "did you mean 'test'"),
        ("train.csv test.csv", "#config=en", ConfigError, "unknown configuration"),
        ("train.csv test.csv", "/train.csv#split=train", ConfigError, "not a folder"),
        ("train.csv test.csv", "/*.csv#split=train", ConfigError, "not a folder"),
        ("train/a.csv train/b.csv train/c.jsonl", "#split=train", InputError, "several formats"),
        ("train.pdf", "#split=train", InputError, "no data files"),
        ("README.md en/a-1.csv", "#split=test", FormatError, "no file matches en/kept-apart.csv"),
        ("dataset_dict.json train/a.csv", "#split=train", FormatError, "save the data set again"),
    ],
)
def test_invalid_data_set_config_or_split_is_rejected_with_a_fix(tmp_path, names, path, error, words):
    with pytest.raises(error, match=words):
        list_input(f"{write_files(tmp_path, names)}{path}")


@pytest.mark.parametrize("rows", ['[{"text": "more"}]', '{"text":{"0":"more"}}'])
def test_small_json_file_in_a_split_of_another_format_is_refused_if_it_has_rows(tmp_path, rows):
    write_files(tmp_path, "train/a.csv train/b.csv")
    (tmp_path / "train/c.json").write_text('{"labels": {"0": 1, "1": 1}}')
    assert list_paths(tmp_path, "#split=train") == ["train/a.csv", "train/b.csv"]
    (tmp_path / "train/c.json").write_text(rows)
    with pytest.raises(InputError, match="several formats"):
        list_input(f"{tmp_path}#split=train")


@pytest.mark.parametrize(
    ("names", "heldout"),
    [
        ("train.csv test.csv extra.csv paper.pdf", "test.csv"),
        ("Train.xlsx Test.xlsx", "Test.xlsx"),
        ("training_data/train.csv training_data/val.csv", "training_data/val.csv"),
        ("split=train/a.parquet split=test/a.parquet", "split=test/a.parquet"),
        ("news/train.csv news/test.csv forum/dev-list.jsonl wiki.jsonl", "news/test.csv"),
        ("README.md en/a-1.csv en/kept-apart.csv de/1.csv unlisted.csv", "en/kept-apart.csv"),
        ("train/wiki.jsonl train/test-preparation.jsonl", ""),
        ("test.csv dev.csv", ""),
        ("corpus.jsonl test.jsonl", ""),
        ("training~plan.docx test~plan.docx minutes.pdf training.csv test~results.csv", ""),
        ("training~plan.txt test~plan.txt menu.txt", ""),
        ("training.xlsx test~results.xlsx budget.xlsx", ""),
        ("train/options.json test/case.json train/loop.py test/test_loop.py tests/test_a.py setup.py", ""),
        ("train.warc.gz test.warc.gz", ""),
    ],
)
def test_heldout_skip_option_omits_only_the_held_out_files_of_a_data_set(tmp_path, names, heldout):
    write_files(tmp_path, names)
    skipped = set(list_paths(tmp_path, "")) - set(list_paths(tmp_path, "#heldout=skip"))
    assert skipped == set(heldout.split())


def test_readme_with_invalid_front_matter_is_not_used_as_a_data_set_card(tmp_path):
    write_files(tmp_path, "train.csv test.csv")
    (tmp_path / "README.md").write_text("---\ntitle: [Parcels\n---\n")
    assert list_paths(tmp_path, "#heldout=skip") == ["README.md", "train.csv"]


@pytest.mark.not_quick
@pytest.mark.parametrize("num_folders", [20, pytest.param(100, marks=pytest.mark.slow)])
def test_splits_of_generated_folders_have_the_files_that_datasets_finds(tmp_path, monkeypatch, num_folders):
    monkeypatch.setattr(
        "tokenmill.run_folder.listing.dataset_splits._MAX_OTHER_SHARE", 1e9
    )  # datasets refuses nothing
    load = pytest.importorskip("datasets.load")
    rng = random.Random(0)
    places = ["", "", "", "train/", "test/", "more/"]
    stems = ["train", "train_2", "test", "dev", "stats", "sources", "metadata"]
    endings = [".jsonl", ".jsonl", ".json", ".csv", ".parquet", ".txt"]
    num_compared = 0
    for number in range(num_folders):
        names = ["".join(map(rng.choice, (places, stems, endings))) for _ in range(rng.randint(2, 5))]
        folder = write_files(tmp_path / str(number), " ".join(names))
        try:
            module = load.LocalDatasetModuleFactory(str(folder)).get_module()
        except ValueError:  # its splits have different formats, which only tokenmill accepts
            continue
        num_compared += 1
        for split, files in module.builder_configs_parameters.builder_configs[0].data_files.items():
            assert [file.url for file in list_input(f"{folder}#split={split}")] == sorted(set(files)), names
    assert num_compared > num_folders // 2


def test_card_that_divides_text_files_needs_the_same_input_option(tmp_path):
    (tmp_path / "README.md").write_text(
        "---\nconfigs:\n- {config_name: default, sample_by: paragraph}\n---\n"
    )
    (tmp_path / "train.txt").write_text("a\n\nb\n")
    with pytest.raises(ConfigError, match="add #sample_by=paragraph"):
        read_texts(f"{tmp_path}#split=train")
    assert read_texts(f"{tmp_path}#split=train#sample_by=paragraph") == ["a", "b"]
