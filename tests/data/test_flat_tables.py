"""A table keeps its columns, types and row order through a run.

The tests write and read the files with pandas and pyarrow.
"""

import csv
import datetime
import decimal
import json
import random
import shlex
import shutil
import sys
from pathlib import Path

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from served import serving
from typer.testing import CliRunner

import tokenmill
from tokenmill.api.output_file import write_output_file
from tokenmill.cli import app
from tokenmill.cli.generate import _write_answers
from tokenmill.data.flat_tables.writing import write_rows
from tokenmill.data.row_layout import RowLayout
from tokenmill.data.rows import find_whole_piece, read_rows
from tokenmill.errors import InputError
from tokenmill.run_folder.output_files import list_output_files

pd = pytest.importorskip("pandas")
pytestmark = pytest.mark.not_quick

SHEETS = ("csv", "tsv", "xlsx")
OUTPUTS = (*SHEETS, "jsonl", "jsonl.gz", "parquet")
TEXTS = ("a,b", 'a "b"', "two\nlines", "a\tb", " padded ", "n/a", "Ünï 文", "1.10", "[1, 2]", None)
CELLS = {
    "ID": (1, 2, 30),
    "url": ("https://a.test/", None),
    "postcode": ("01067", "10115", None),
    "amount": (-5, 0, 12, None),
    "share": (0.25, -1.5, 1e-05, None),
    "paid": (True, False),
    "text": TEXTS,
    "cluster_id": TEXTS,
    "reason": TEXTS,
    "tags": (["a", "b"], [], None),
    "metadata": ({"reason": "inner", "cluster_size": 7}, None),
}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def invoke(line, code=0):
    words = shlex.split(line)
    result = CliRunner().invoke(app, [*words, "--executor", "local"] if words[0] == "run" else words)
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


def save(rows, path):
    ending = path.partition(".")[2]
    frame = pd.DataFrame([{name: as_sheet_cell(row[name]) for name in row} for row in rows], dtype=object)
    if ending == "xlsx":
        frame.to_excel(path, index=False)
    elif ending in SHEETS:
        frame.to_csv(path, index=False, sep="," if ending == "csv" else "\t")
    elif ending == "parquet":
        pq.write_table(pa.Table.from_pylist(rows), path, row_group_size=7)
    elif ending == "arrow":
        table = pa.Table.from_pylist(rows)
        with pa.ipc.new_file(path, table.schema) as writer:
            writer.write_table(table)
    else:
        Path(path).write_text("".join(json.dumps(row) + "\n" for row in rows))


def as_sheet_cell(value):
    return json.dumps(value) if isinstance(value, list | dict) else value


def load(path):
    ending = path.partition(".")[2]
    if ending == "parquet":
        return pq.read_table(path).to_pylist()
    if ending.startswith("jsonl"):
        return list(map(json.loads, pa.input_stream(path).read().splitlines()))
    options = {"keep_default_na": False, "na_values": [""]}
    if ending == "xlsx":
        frame = pd.read_excel(path, dtype=object, **options)
    else:
        frame = pd.read_csv(path, sep="," if ending == "csv" else "\t", dtype={"postcode": str}, **options)
    return frame.astype(object).where(frame.notna(), None).to_dict("records")


def read_ours(path):
    return [list(row.values.items()) for row in read_rows([find_whole_piece(str(Path(path).resolve()))])]


@pytest.mark.slow_except("csv-1", "xlsx-1", "jsonl-1", "parquet-0")
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("source", [*SHEETS, "jsonl", "parquet", "arrow"])
def test_dedup_matches_pandas_drop_duplicates_for_every_input_and_output_format(source, seed):
    """Odd seeds have duplicates."""
    rng = random.Random(f"{source} {seed}")
    names = rng.sample([*CELLS, "prompt"], len(CELLS) + 1)
    prompts = ["".join(rng.choices("abcdefgh ", k=40)) for _ in range(30)]
    prompts = [None, *(rng.choices(prompts, k=30) if seed % 2 else prompts)]
    rows = [{name: rng.choice(CELLS.get(name, [prompt])) for name in names} for prompt in prompts]
    kept = pd.DataFrame(rows).drop_duplicates("prompt").index
    save(rows, f"in.{source}")
    output = invoke(f"run dedup --data in.{source} --text-column prompt -o packed.jsonl")
    assert "--keep-columns" in output
    assert "no text to compare in 1 " in output
    for target in OUTPUTS:
        assert write_output_file("runs/dedup", f"out.{target}", keeps_columns=True) == (len(kept), [])
        convert = as_sheet_cell if source in SHEETS or target in SHEETS else lambda value: value
        expected = [[(name, convert(rows[index][name])) for name in names] for index in kept]
        assert [list(row.items()) for row in load(f"out.{target}")] == expected, target
    write_output_file("runs/dedup", "packed.parquet")
    given = read_ours(f"in.{source}")
    for path in ("packed.jsonl", "packed.parquet"):
        assert load(path)[0].keys() == {"id", "text", "url", "metadata"}
        assert read_ours(path) == [given[index] for index in kept]


@pytest.mark.slow_except("runs/dedup", "first.parquet")
@pytest.mark.parametrize("result", ["runs/dedup", "first.parquet", "first.jsonl"])
def test_dedup_on_two_text_columns_can_be_followed_by_dedup_on_one(result):
    lines = ["Title,Body,n", "a,x,n/a", "a,y,1e+05", "a,x,3", "b,y,4", "c,,5", "d,,TRUE"]
    Path("in.csv").write_text("\n".join(lines))
    invoke(f"run dedup --data in.csv --text-column Title Body -o {result}")
    invoke(f"run dedup --data {result} --text-column Body --run-dir second -o out.csv")
    assert Path("out.csv").read_text().split() == [*lines[:3], *lines[5:]]


@pytest.mark.parametrize("source", ["csv", "jsonl"])
def test_misspelled_second_text_column_is_named_in_the_error(source):
    save([{"title": "a", "body": "b"}], f"in.{source}")
    assert "'bdy'" in invoke(f"run dedup --data in.{source} --text-column title bdy", 1)


def write_recipe(entry, **config):
    job = {"entry": f"tokenmill.{entry}.run", "inputs": {"documents": "documents"}, "config": config}
    Path("own.yaml").write_text(
        json.dumps({"name": "own", "inputs": {"documents": None}, "jobs": {"a": job}})
    )


@pytest.mark.parametrize("flag", ["", "--text-column messages.content"], ids=["found", "named"])
def test_dedup_preserves_conversations_and_pii_block_redacts_their_text(flag):
    system = {"role": "system", "content": " ".join(a + b for a in "abcdefghijklm" for b in "nopqrstuvwxyz")}
    rows = [{"messages": [system, {"role": "user", "content": text}]} for text in ("Why?", "Ask ann@firm.de")]
    save(rows * 3, "in.jsonl")
    assert "4 of 6" in invoke(f"run dedup --data in.jsonl {flag} --keep-columns -o out.jsonl")
    assert json.dumps(load("out.jsonl")) == json.dumps(rows)
    write_recipe("data.pipeline", blocks=[{"kind": "pii"}])
    invoke("run own.yaml --data runs/dedup -o clean.jsonl")
    assert "ann@firm.de" not in Path("clean.jsonl").read_text()


def test_dedup_preserves_parquet_column_types():
    moment = datetime.datetime(2024, 2, 1, 3, 4, 5, 6000)
    columns = {
        "text": ["a", "b"],
        "id": pa.array([1, None], pa.int32()),
        "at": pa.array([moment, None], pa.timestamp("us", "Europe/Berlin")),
        "day": [moment.date(), None],
        "time": [moment.time(), None],
        "took": [datetime.timedelta(seconds=3), None],
        "price": [decimal.Decimal("1.50"), None],
        "loss": pa.array([0.1, float("inf")], pa.float32()),
        "image": [{"path": "a", "bytes": b"\xff\x00"}, {"path": None, "bytes": b"ff00"}],
        "edits": [[moment], []],
        "metadata": ['{"a":1}', "5"],
    }
    pq.write_table(pa.table(columns), "in.parquet")
    invoke("run --keep-columns dedup --data in.parquet -o out.parquet")
    assert pq.read_table("out.parquet") == pq.read_table("in.parquet")


def test_dedup_preserves_xlsx_dates_in_xlsx_and_parquet_output():
    rows = [
        {"text": "a", "at": datetime.datetime(2024, 2, 1)},
        {"text": "b", "at": datetime.datetime(2024, 2, 1, 3)},
    ]
    save(rows, "in.xlsx")
    invoke("run dedup --data in.xlsx -o out.xlsx")
    write_output_file("runs/dedup", "out.parquet", keeps_columns=True)
    assert load("out.xlsx") == load("out.parquet") == rows


def write_cells(path, cells):
    return write_rows(path, [({"=name": cell}, RowLayout()) for cell in cells])


def test_csv_and_xlsx_output_never_turn_text_into_a_formula():
    formulas = ["=1+1", "-2+3", "@SUM(A1)", "+cmd|' /C calc'!A0", "\t=1", "\r=1"]
    harmless = ["-5", "+49", "-1,5", "-", "#N/A", "a\r=1"]
    assert "as formulas: 7;" in write_cells("a.csv", formulas + harmless)[1][0]
    with open("a.csv", newline="") as file:
        assert [cell for (cell,) in csv.reader(file)] == [
            f"'{each}" for each in ["=name", *formulas]
        ] + harmless
    write_cells("a.xlsx", [*formulas, *harmless, 2**60, "a\x0b"])
    cells = [(cell.value, cell.data_type) for cell in openpyxl.load_workbook("a.xlsx").active["A"]]
    assert cells == [(text, "s") for text in ["=name", *formulas, *harmless, str(2**60), "a_x000B_"]]


@pytest.mark.parametrize(("cells", "message"), [(["a" * 32_768], "row 1, column"), ([1, 2, 3], "many rows")])
def test_exceeding_an_excel_limit_raises_an_error_and_leaves_no_file(cells, message, monkeypatch, tmp_path):
    monkeypatch.setattr("tokenmill.data.flat_tables.workbook._MAX_ROWS", 2)
    with pytest.raises(InputError, match=message):
        write_cells("a.xlsx", cells)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("source", ["csv", "jsonl"])
def test_batch_inference_returns_every_row_in_order_with_an_answer_column(source):
    questions = ["Where?", None, 'Two\n"lines"', "Why?", "Who?"]
    rows = [{"postcode": f"00{n}", "question": text, "answer": "mine"} for n, text in enumerate(questions)]
    save(rows, f"in.{source}")
    Path("schema.json").write_text('{"type": "object",\n "required": []}')

    def echo(handler):
        prompt = server.received[-1]["prompt"]
        handler.answer(
            200, {"choices": [{"text": "" if prompt == "Why?" else prompt, "finish_reason": "stop"}]}
        )

    with serving() as server:
        server.faults = [echo] * 4
        write_recipe(
            "inference.batch.job", endpoint={"base_url": server.url, "model": "m", "num_connections": 1}
        )
        options = "--set jobs.a.tolerance.broken_share=1 --set jobs.a.sharding.target_bytes=100"
        output = invoke(f"run own.yaml --data in.{source} --json-schema schema.json {options} -o out.csv")
    answers = [None if text == "Why?" else text for text in questions]
    assert load("out.csv") == [row | {"model_answer": text} for row, text in zip(rows, answers, strict=True)]
    assert "1 document that failed" in output
    assert server.received[0]["response_format"]["json_schema"]["schema"] == {
        "type": "object",
        "required": [],
    }
    assert "not a JSON schema" in invoke(f"run own.yaml --data in.{source} --json-schema '{{a'", 1)


def test_batch_answer_to_joined_text_columns_is_written_to_a_new_text_column():
    rows = [{"title": "One", "body": "Two"}]
    save(rows, "in.csv")
    with serving() as server:
        server.faults = [lambda handler: handler.answer(200, {"choices": [{"text": "Both."}]})]
        write_recipe("inference.batch.job", endpoint={"base_url": server.url, "model": "m"}, column="text")
        invoke("run own.yaml --data in.csv --text-column title body -o out.csv")
    assert load("out.csv")[0].items() >= {**rows[0], "text": "Both."}.items()


def test_removing_a_row_also_deletes_the_models_answer_to_it():
    def answer(handler):
        handler.answer(200, {"choices": [{"text": "She lives in Ulm.", "finish_reason": "stop"}]})

    def find_copies():
        return [path for path in Path("run").rglob("*") if path.is_file() and b"in Ulm" in path.read_bytes()]

    Path("in.csv").write_text("text,customer\nWhere?,ann@x.test\n")
    with serving() as server:
        server.faults = [answer]
        write_recipe("inference.batch.job", endpoint={"base_url": server.url, "model": "m"})
        invoke("run own.yaml --data in.csv --run-dir run")
    assert find_copies()
    invoke("remove run --text ann@x.test --yes")
    assert not find_copies()


@pytest.mark.parametrize("target", ["out.csv", "out.xlsx", "out.parquet"])
def test_generate_output_table_has_the_input_columns_plus_model_answer(target):
    row = {"postcode": "007", "prompt": "Why?", "answer": "12"}
    _write_answers(target, [row], [{"prompt": "Why?", "text": "So."}], "in.csv")
    assert load(target) == [row | {"answer": 12, "model_answer": "So."}]


@pytest.mark.parametrize("target", ["out.jsonl", "out.jsonl.gz"])
def test_generate_output_in_json_lines_has_the_results(target):
    results = [{"prompt": "Why?", "text": "So.", "finish_reason": "stop"}]
    _write_answers(target, [], results, "")
    assert load(target) == results


def test_generate_refuses_prompts_that_are_given_in_two_ways():
    assert "both as arguments and with --file" in invoke("generate model Why? --file in.csv", 1)


def test_block_annotation_gets_a_prefix_instead_of_overwriting_a_user_column():
    save([{"text": "The weather is fine, and we are going for a walk.", "language": "mine"}], "in.jsonl")
    write_recipe("data.pipeline", blocks=[{"kind": "language", "languages": []}])
    invoke("run own.yaml --data in.jsonl -o out.csv")
    [row] = load("out.csv")
    assert (row["language"], row["tokenmill_language"]) == ("mine", "en")


def test_remove_matches_cells_of_a_column_with_a_reserved_name_but_not_column_names():
    lines = ["text,cluster_id,last name", "a,Ann Lee,", "a,Ann Lee,", ",Ann Lee,", ",Bob,", "b,Eve,"]
    Path("in.csv").write_text("\n".join(lines))
    invoke("run dedup --data in.csv")
    invoke("remove runs/dedup --text 'Ann Lee' --text 'last name' --yes")
    assert not list(tokenmill.read_documents("runs/dedup:dedup.rejected"))
    for name, flag in (("same", ""), ("again", "--num-bands 3")):
        invoke(f"run dedup --data in.csv {flag} -o {name}.csv")
        assert Path(f"{name}.csv").read_text().splitlines() == [lines[0], *lines[4:]]


def test_postcode_column_with_a_late_leading_zero_is_published_as_plain_strings():
    postcodes = ["10115"] * 1100 + ["01067"]
    save([{"text": "a", "postcode": postcode} for postcode in postcodes], "in.csv")
    invoke("run publish --data in.csv --set jobs.publish.config.folder=public")
    assert pq.read_table("public/data")["postcode"].to_pylist() == postcodes


def test_dedup_preserves_the_type_and_number_format_of_each_xlsx_cell():
    def read(path):
        return [
            [(cell.value, cell.number_format) for cell in row] for row in openpyxl.load_workbook(path).active
        ]

    workbook = openpyxl.Workbook()
    workbook.active.append(["A title"])
    workbook.active.append(["text", "mixed", "digits"])
    values = [
        "none",
        0.9,
        datetime.datetime(2007, 1, 1),
        datetime.time(8, 30),
        True,
        "12",
        0.075,
        -1234.5,
        67,
    ]
    for word, value in zip("abcdefghi", values, strict=True):
        workbook.active.append([word, value, "123"])
    for cell, number_format in (("B9", "0.0%"), ("B10", '"$"#,##0.00'), ("B11", "00000")):
        workbook.active[cell].number_format = number_format
    workbook.save("in.xlsx")
    invoke("run dedup --data in.xlsx --output out.xlsx")
    assert read("out.xlsx") == read("in.xlsx")[1:]


def test_remove_keeps_rows_that_only_share_an_id_or_text_with_a_removed_row():
    Path("in").mkdir()
    Path("in/a.csv").write_text(
        "id,text,who\n1,hello there,ann@x.org\n2,hello there,eve\nacme.com/4711,b,jo\n"
    )
    Path("in/b.csv").write_text("id,text,who\n1,,bob\n")
    Path("list.csv").write_text("text,email\nann@x.org,a\nacme.com/4711,b\n")
    invoke("run dedup --data in")
    assert "not used: email" in invoke("remove runs/dedup --texts-from list.csv --yes")
    for port, who in (("documents", "bob"), ("rejected", "eve")):
        assert [each.metadata["who"] for each in tokenmill.read_documents(f"runs/dedup:dedup.{port}")] == [
            who
        ]


def test_multi_column_dedup_respects_empty_cells():
    rows = [{"a": "x", "b": ""}, {"a": "", "b": "x"}, {"a": "x", "b": ""}]
    save(rows, "in.jsonl")
    invoke("run dedup --data in.jsonl --text-column a b --keep-columns -o out.jsonl")
    assert load("out.jsonl") == rows[:2]


def test_column_named_text_survives_a_round_trip_when_another_is_the_text_column():
    Path("in.csv").write_text("prompt,text\na,x\nb,x\n")
    invoke("run dedup --data in.csv --text-column prompt -o packed.jsonl")
    invoke("run dedup --data packed.jsonl --run-dir second -o out.csv")
    assert load("out.csv") == load("in.csv")


def test_misspelled_nested_text_column_fails_the_run():
    save([{"messages": [{"content": "a"}]}], "in.jsonl")
    assert "no row has any text" in invoke("run dedup --data in.jsonl --text-column messages.contnt", 1)


def test_csv_output_quotes_a_cell_with_a_formula_after_a_semicolon():
    write_cells("a.csv", ["x;=1+1;"])
    assert Path("a.csv").read_text().split()[1] == '"x;=1+1;"'


def test_export_of_a_data_run_offers_the_command_that_writes_its_documents():
    rows = [{"text": "one two"}, {"text": "three four"}]
    save(rows, "in.jsonl")
    invoke("run dedup --data in.jsonl --run-dir a")
    offer = "resume a --output FILE.jsonl"
    assert f"tokenmill {offer}" in invoke("export a out.jsonl", code=1)
    invoke(offer)
    assert [row["text"] for row in load("FILE.jsonl")] == [row["text"] for row in rows]


def test_resume_writes_the_output_file_of_the_interrupted_run_unless_it_is_a_copy(monkeypatch):
    def interrupt(*args):
        raise KeyboardInterrupt

    rows = [{"text": "one two", "n": 1}, {"text": "three four", "n": 2}]
    save(rows, "in.jsonl")
    file = Path("out.jsonl").absolute()
    flags = f"--output {file} --keep-columns"

    # Interrupt a run that was asked for an output file. Its record keeps the output flags.
    with monkeypatch.context() as patch:
        patch.setattr("tokenmill.api.driving.Notifier.follow", interrupt)
        invoke("run dedup --data in.jsonl --run-dir a -o out.jsonl --keep-columns", code=130)
    before = json.loads(invoke("record a --json"))
    assert before["command"].endswith(flags)

    # A dry run leaves the run unfinished.
    invoke("resume a --dry-run")
    assert "to finish this run" in invoke("export a out.jsonl", code=1)

    # A plain `resume` of a copy only suggests the flags. That of the run itself writes the file.
    shutil.copytree("a", "copy")
    assert f"tokenmill resume copy {flags}" in invoke("resume copy")
    assert not file.exists()
    invoke("resume a")
    assert load("out.jsonl") == rows

    # The run replaces its own unchanged file, but not one that it would read.
    invoke(f"resume a {flags}")
    assert load("out.jsonl") == rows
    assert "as an input" in invoke(f"run dedup --data out.jsonl --run-dir a {flags}", code=1)

    # A file with the bytes that the run would write needs no record.
    shutil.rmtree("a/output_files")
    invoke(f"resume a {flags}")
    assert load("out.jsonl") == rows

    # An edited output file is not overwritten.
    file.write_text("edited")
    assert "already exists" in invoke("resume a", code=1)
    assert file.read_text() == "edited"

    # `resume` can write another format. The run lists both files, and its jobs keep their identities.
    monkeypatch.setattr("sys.argv", ["tokenmill", "resume"])
    invoke("resume a --output out.csv")
    Path("out.csv").unlink()
    invoke(shlex.join(sys.argv[1:]))  # the words with which frozen code would start
    assert load("out.csv") == rows
    assert list_output_files("a") == [str(file.with_suffix(".csv")), str(file)]
    assert json.loads(invoke("record a --json"))["identities"] == before["identities"]


def test_output_file_has_the_final_documents_when_the_last_job_is_statistics():
    """The release removes the documents of the first job, and keeps the last ones."""
    save([{"text": "Ask ann@firm.de", "n": 1}], "in.jsonl")
    jobs = {
        "read": {"entry": "tokenmill.data.pipeline.run", "inputs": {"documents": "documents"}},
        "clean": {
            "entry": "tokenmill.data.pipeline.run",
            "inputs": {"documents": "read.documents"},
            "config": {"blocks": [{"kind": "pii"}]},
        },
        "count": {"entry": "tokenmill.data.stats.collect.run", "inputs": {"documents": "clean.documents"}},
    }
    Path("own.yaml").write_text(json.dumps({"name": "own", "inputs": {"documents": None}, "jobs": jobs}))
    command = "run own.yaml --data in.jsonl --output out.csv"
    assert "jobs.clean.keep=[documents]" in invoke(f"{command} --set jobs.clean.release=[documents]", 1)
    invoke(f"{command} --release")
    [row] = load("out.csv")
    assert row["n"] == 1
    assert "ann@firm.de" not in row["text"]
