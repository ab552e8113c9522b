"""A job that converts evaluation details to Parquet tables, for notebooks and databases.

    details ──run──▶ tables/choices.parquet   a row for every multiple choice item
                     tables/texts.parquet     for every held-out text
                     tables/answers.parquet   for every generative problem

A row holds the record (including prompt and log-probabilities), the model, and for items the score under each
normalisation. With the input ``tokenizer`` it also holds the scored token ids.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.base.extras import optional
from tokenmill.errors import InputError
from tokenmill.evaluation.metrics import NORMALISATIONS, Record, choice_scores, correct, soft_score
from tokenmill.evaluation.results import read_details
from tokenmill.evaluation.scoring import encode_choices, encode_span
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer

_MODEL = {"model": "string", "step": "int64", "task": "string", "id": "string"}
_PROMPT = {"prompt_version": "string", "prompt": "string"}
_COLUMNS = {
    "choice": _MODEL
    | _PROMPT
    | {"choices": "strings", "gold": "int64", "also_right": "int64s"}
    | {"logprobs": "float64s", "greedy": "bools"}
    | {"num_tokens": "int64s", "num_bytes": "int64s", "num_characters": "int64s", "dropped_tokens": "int64"}
    | {f"{score}_{norm}": "float64" for score in ("correct", "soft_score") for norm in NORMALISATIONS}
    | {"prompt_ids": "int64s", "choice_ids": "int64ss"},
    "text": _MODEL | {"logprob": "float64", "num_tokens": "int64", "num_bytes": "int64"},
    "answer": _MODEL
    | _PROMPT
    | {"answers": "strings", "written": "strings", "extracted": "strings", "remarks": "strings"}
    | {"finish_reasons": "strings", "unparsed": "bools"}
    | {"scores": "scores", "num_tokens": "int64", "dropped_tokens": "int64"},
}
"""The name and type of every column, for each kind of record.

Each trailing ``s`` of a type adds a list level, so ``int64ss`` is a list of lists. ``scores`` is a map.
"""
_NAMES = {"choice": "choices", "text": "texts", "answer": "answers"}


@dataclass(frozen=True, kw_only=True)
class TablesConfig:
    """Config of the job that writes evaluation details as Parquet tables. It has no options."""


@role("evaluation_part")
@ports(lambda _: Ports(needs=("details",), takes=("tokenizer",), gives=("tables",)))
@Preloads(("pyarrow.parquet", "pandas"))  # Arrow imports pandas, if it is installed, to make any array
def run(config: TablesConfig, task: Task) -> None:
    """Write the details of one or more evaluations as tables. The job runs as one shard (``mode: whole``).

    Raises:
        FormatError: a file holds no details.
        InputError: there are no details.
        MissingExtraError: the package pyarrow is not installed.
    """
    del config
    tokenizer = load_tokenizer(task.inputs("tokenizer"), is_lazy=True) if task.inputs("tokenizer") else None
    counts = dict.fromkeys(_NAMES, 0)
    writers: dict[str, Any] = {}
    with contextlib.ExitStack() as stack:
        for header, kind, records in _records_by_kind(task.inputs("details")):
            if kind not in writers:
                writers[kind] = stack.enter_context(_writer(task, kind))
            writers[kind].write_table(table_of(header, records, tokenizer))
            counts[kind] += len(records)
    if not any(counts.values()):
        raise InputError("the evaluation details have no records to write", where="inputs.details")
    rows = [[_NAMES[kind], count] for kind, count in counts.items()]
    task.report.table("Tables", columns=["table", "rows"], rows=rows)


def _records_by_kind(pieces: Sequence[Piece]) -> Iterator[tuple[Record, str, list[Record]]]:
    """Yield (header, kind, records of that kind) for each kind of record in each details file."""
    for piece in pieces:
        header, records = read_details(piece)
        for kind in _NAMES:
            if selected := [record for record in records if record["kind"] == kind]:
                yield header, kind, selected


def table_of(header: Record, records: Sequence[Record], tokenizer: Tokenizer | None = None) -> Any:
    """Convert records of one kind to a ``pyarrow.Table``. Without a tokenizer, the id columns are empty."""
    model = {"model": header["model"]["name"], "step": header["model"].get("step")}
    as_chat = header.get("config", {}).get("as_chat", False)
    rows = [model | record | _derived_columns(record, tokenizer, as_chat) for record in records]
    pyarrow = optional("pyarrow", "Parquet files")
    return pyarrow.Table.from_pylist(rows, schema=_schema(records[0]["kind"]))


def _derived_columns(record: Record, tokenizer: Tokenizer | None, as_chat: bool) -> dict[str, Any]:
    """Return the columns that are computed from a record, such as its scores and token ids."""
    if record["kind"] == "answer":
        return {"scores": sorted(record["scores"].items())}
    if record["kind"] == "text":
        return {}
    scores = choice_scores(record)
    values = dict[str, Any]()
    for norm in NORMALISATIONS:
        values |= {f"correct_{norm}": correct(scores, norm), f"soft_score_{norm}": soft_score(scores, norm)}
    if tokenizer is not None:
        if "span" in record:
            pairs = encode_span(tokenizer, record["prompt"], record["choices"], record["span"])
        else:
            pairs = encode_choices(tokenizer, record["prompt"], record["choices"], as_chat=as_chat)
        values["prompt_ids"] = max((context for context, _ in pairs), key=len)
        values["choice_ids"] = [ids for _, ids in pairs]
    return values


@contextlib.contextmanager
def _writer(task: Task, kind: str) -> Iterator[Any]:
    parquet = optional("pyarrow.parquet", "Parquet files")
    with (
        task.output(f"tables/{_NAMES[kind]}.parquet") as file,
        parquet.ParquetWriter(file, _schema(kind), compression="zstd") as writer,
    ):
        yield writer


def _schema(kind: str) -> Any:
    pyarrow = optional("pyarrow", "Parquet files")
    types = {
        "string": pyarrow.string(),
        "int64": pyarrow.int64(),
        "float64": pyarrow.float64(),
        "bool": pyarrow.bool_(),
        "scores": pyarrow.map_(pyarrow.string(), pyarrow.float64()),
    }
    columns = []
    for name, type_name in _COLUMNS[kind].items():
        item_type_name = type_name if type_name in types else type_name.rstrip("s")
        dtype = types[item_type_name]
        for _ in range(len(type_name) - len(item_type_name)):  # one list level for each trailing "s"
            dtype = pyarrow.list_(dtype)
        columns.append((name, dtype))
    return pyarrow.schema(columns)
