"""Tables in memory as the inputs of recipes that need no torch."""

import datetime
import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import tokenmill
from tokenmill import storage
from tokenmill.api.objects.arguments import store_input, store_tasks
from tokenmill.api.objects.json_rows import describe_rows
from tokenmill.api.objects.store import open_store
from tokenmill.api.output_file import write_output_file
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.rows import find_whole_piece
from tokenmill.errors import ConfigError, IdentityError, InputChangedError, InputError

pd = pytest.importorskip("pandas")
pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")
datasets = pytest.importorskip("datasets")

RECIPE = """
name: small
inputs: {documents: null}
jobs:
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {source: documents}
    config: {blocks: [{kind: regex, pattern: dog}]}
"""
ROWS = [{"text": "a cat", "size": 1}, {"text": "a dog", "size": 2}, {"text": "ein Bär", "size": 3}]
KINDS = {
    "list": list,
    "frame": pd.DataFrame,
    "arrow": pa.Table.from_pylist,
    "dataset": datasets.Dataset.from_list,
}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("small.yaml").write_text(RECIPE)


def read_back(table):
    with open_store() as store:
        piece = find_whole_piece(store_input(table, "data", store))
        return [row for _, row in read_chat_rows([piece], ReaderConfig(), {}, Account())]


def clean(data, run_dir="run", **options):
    return tokenmill.run("small.yaml", run_dir, data=data, executor="local", quiet=True, **options)


def kept_texts(run):
    return [document.text for document in tokenmill.read_documents(run.outputs("clean", "documents"))]


def test_in_memory_tables_of_different_types_with_equal_rows_share_one_job():
    runs = [clean(build(ROWS)) for build in KINDS.values()]
    assert kept_texts(runs[-1]) == ["a cat", "ein Bär"]
    assert len(list(Path("run/objects").iterdir())) == len(list(Path("run/jobs").iterdir())) == 1


def test_changed_table_rows_start_new_jobs_and_earlier_results_stay_reusable(capsys):
    first = clean(ROWS).outputs("clean", "documents")
    assert kept_texts(clean(ROWS[:1])) == ["a cat"]
    assert "data has changed since the last call" in capsys.readouterr().err
    with pytest.raises(InputChangedError, match="tokenmill resume run"):
        clean(ROWS, keep_old_inputs=True)
    assert clean(ROWS).outputs("clean", "documents") == first


def test_plan_with_in_memory_table_writes_nothing_and_reports_finished_jobs():
    assert tokenmill.plan("small.yaml", "run", data=ROWS, quiet=True).jobs["clean"].state == "to do"
    tokenmill.run("small.yaml", "run", data=ROWS, executor="dry-run", quiet=True)
    assert not Path("run").exists()
    clean(ROWS)
    before = sorted(Path("run").rglob("*"))
    plan = tokenmill.plan("small.yaml", "run", data=ROWS, quiet=True)
    assert plan.jobs["clean"].state == "complete"
    assert "<td>complete</td>" in plan._repr_html_()
    assert tokenmill.plan("small.yaml", "run", data=ROWS[:1], quiet=True).jobs["clean"].state == "to do"
    assert sorted(Path("run").rglob("*")) == before


def test_input_override_accepts_a_list_mixing_tables_and_paths():
    Path("more.jsonl").write_text('{"text": "a cow"}\n')
    overrides = {"inputs.documents": [pd.DataFrame(ROWS), "more.jsonl", ROWS[:1]]}
    run = tokenmill.run("small.yaml", "run", overrides, executor="local", quiet=True)
    assert sorted(kept_texts(run)) == ["a cat", "a cat", "a cow", "ein Bär"]


def test_list_of_dicts_passed_to_an_option_is_not_treated_as_a_table():
    assert kept_texts(clean(ROWS, blocks=[{"kind": "regex", "pattern": "cat"}])) == ["a dog", "ein Bär"]


def test_moved_run_with_in_memory_table_reuses_its_jobs():
    clean(ROWS)
    shutil.move("run", "moved")
    clean(ROWS, "moved")
    assert len(list(Path("moved/jobs").iterdir())) == 1


def test_tables_are_not_stored_in_a_nonempty_folder_that_is_not_a_run():
    with pytest.raises(IdentityError, match="is not a run folder"):
        clean(ROWS, ".")
    assert not Path("objects").exists()


@pytest.mark.slow
def test_run_on_s3_stores_in_memory_table_and_reuses_its_job(s3_base):
    assert kept_texts(clean(ROWS, f"{s3_base}/run")) == ["a cat", "ein Bär"]
    clean(pd.DataFrame(ROWS), f"{s3_base}/run")
    assert len(storage.list_names(f"{s3_base}/run/jobs")) == 1


def test_dataframe_index_becomes_a_column_only_if_it_is_named():
    frame = pd.DataFrame(ROWS)
    assert read_back(frame.iloc[[2, 0]]) == [ROWS[2], ROWS[0]]
    assert read_back(frame.set_index("text")) == read_back(frame.set_index("text", drop=False)) == ROWS


def test_dataframe_cells_are_converted_to_plain_json_values():
    frame = pd.DataFrame(
        {
            "count": [3, None],
            "share": [0.5, np.nan],
            "nullable": pd.array([1, None], dtype="Int64"),
            "kind": pd.Categorical(["spam", None]),
            "day": pd.to_datetime([datetime.date(2024, 1, 2), None]),
            "ids": [np.array([1, 2]), None],
            7: ["x", pd.NA],
        }
    )
    first, second = read_back(frame)
    expected = '[3, 0.5, 1, "spam", "2024-01-02 00:00:00", [1, 2], "x"]'
    assert json.dumps(list(first.values())) == expected
    assert second == dict.fromkeys(first)


@pytest.mark.slow_except("frame")
@pytest.mark.parametrize("kind", ["frame", "arrow", "dataset"])
def test_table_gives_the_rows_and_column_types_of_its_parquet_file(kind):
    columns = {
        "text": ["a", "b", "c"],
        "score": np.array([0.6, 0.7, 0.8], "float32"),
        "count": [1, None, 3],
        "label": [0, 1, 0],
        "day": pd.to_datetime(["2024-01-02"] * 3),
    }
    table = pd.DataFrame(columns).iloc[[2, 0, 1]]
    if kind == "dataset":
        table = datasets.Dataset.from_pandas(table).cast_column(
            "label", datasets.ClassLabel(names=["x", "y"])
        )
    table.to_parquet("rows.parquet")
    if kind == "arrow":
        table = pq.read_table("rows.parquet")
    for name, data in ("file", "rows.parquet"), ("object", table):
        clean(data, name, blocks=[{"kind": "where", "condition": "score >= 0.7"}])
        write_output_file(name, f"{name}.parquet", keeps_columns=True)
    result = pq.read_table("object.parquet")
    assert result.equals(pq.read_table("file.parquet"), check_metadata=True)
    assert (result.column_names, result["text"].to_pylist()) == (list(columns), ["c", "b"])


def test_numpy_dates_and_narrow_floats_keep_their_values_in_rows_without_column_types():
    moment = np.datetime64("2024-01-01T00:00:00", "ns")
    row = {"at": moment, "all": np.array([moment, "NaT"], moment.dtype), "score": np.float32(0.7)}
    expected = {"at": "2024-01-01T00:00:00", "all": ["2024-01-01T00:00:00", None], "score": 0.7}
    assert read_back([row]) == [expected]
    mixed = pd.DataFrame({"answer": [1, "two"], "score": np.float32(0.7)})
    assert read_back(mixed) == [{"answer": 1, "score": 0.7}, {"answer": "two", "score": 0.7}]
    assert read_back(pd.DataFrame({"options": [{}]})) == [{"options": {}}]


def test_hf_dataset_is_stored_as_it_iterates_with_class_labels_as_names():
    features = datasets.Features(
        text=datasets.Value("string"), label=datasets.ClassLabel(names=["ham", "spam"])
    )
    columns = {"text": list("abcdef"), "label": [0, 1, 1, 0, -1, 1]}
    dataset = datasets.Dataset.from_dict(columns, features).shuffle(seed=1).select([4, 0, 2, 5, 1, 3])
    names = {0: "ham", 1: "spam", -1: None}
    expected = [row | {"label": names[row["label"]]} for row in dataset]
    assert read_back(dataset) == read_back(dataset.with_format("numpy")) == expected
    assert read_back(dataset.with_format(None, columns=["text"])) == [
        {"text": row["text"]} for row in dataset
    ]
    upper = dataset.with_transform(lambda batch: {"text": [text.upper() for text in batch["text"]]})
    assert read_back(upper) == list(upper)


def test_arrow_tables_do_not_add_null_keys_to_chat_messages():
    rows = [{"messages": [{"role": "user", "content": "a"}, {"role": "tool", "content": "b", "name": "f"}]}]
    assert read_back(pa.Table.from_pylist(rows)) == read_back(datasets.Dataset.from_list(rows)) == rows


def test_dict_of_tables_gives_evaluation_tasks_named_after_its_keys():
    with open_store() as store:
        paths = store_tasks({"pets": ROWS, "few": pd.DataFrame(ROWS[:1])}, store)
        assert [Path(path).name for path in paths] == ["pets.jsonl", "few.parquet"]
        assert store_tasks(["piqa", Path("mine.csv")], store) == ["piqa", "mine.csv"]
    with open_store("a,b") as store, pytest.raises(ConfigError, match="without a comma"):
        store_tasks(ROWS, store)


class Endless:
    def __iter__(self):
        raise AssertionError("the object is read")

    def __repr__(self):
        raise AssertionError("the object is copied")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"data": Endless()}, "does not accept an object of this type"),
        ({"data": pd.Series(["secret"])}, "to_frame"),
        ({"data": {"text": ["secret"]}}, r"pandas.DataFrame\(columns\)"),
        ({"data": {"../up": ROWS}}, "not a valid table name"),
        ({"data": pd.DataFrame(ROWS)[:0]}, "no rows"),
        ({"data": [*ROWS, "secret"]}, "row 3"),
        ({"data": [{"text": "secret", "image": b"\0"}]}, "row 0, column 'image'"),
        ({"data": pd.DataFrame([["secret", 2]], columns=["a", "a"])}, "same name"),
        ({"data": "small.yaml", "blocks": Endless()}, "cannot hold this value"),
        ({"data": "small.yaml", "blocks": pd.DataFrame([["secret"]])}, "pandas.DataFrame"),
    ],
)
def test_unsupported_objects_are_rejected_without_leaking_their_content(options, message):
    with pytest.raises((ConfigError, InputError), match=message) as caught:
        tokenmill.run("small.yaml", "run", **options)
    assert "secret" not in str(caught.value)
    assert not Path("run").exists()


def test_infinity_in_a_list_of_dicts_is_not_stored_as_a_missing_value(tmp_path):
    rows = [{"plain": [-np.inf, np.nan], "narrow": np.float32("inf")}]
    describe_rows(lambda: rows, "data", "rows").write(tmp_path / "rows.jsonl")
    assert json.loads((tmp_path / "rows.jsonl").read_text()) == {"plain": ["-inf", None], "narrow": "inf"}
