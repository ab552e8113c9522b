"""Small inputs for the mock servers, and a recipe that only reads."""

import gzip
import io
import json
import random
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from tools.lib.web_mock import write_dump
from typer.testing import CliRunner

from tokenmill import cli
from tokenmill.data.readers import read_documents
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.reading import folders_of

DUMP = "CC-MAIN-2024-10"
RECIPE = """
name: read
inputs: {source: null}
jobs:
  read: {entry: tokenmill.data.pipeline.run, inputs: {source: source}, sharding: {target_bytes: 20_000}}
"""


def text(number):
    return random.Random(number).randbytes(500).hex(" ", 3)


def archive(numbers):
    """A WARC file with a page for each number, of about 800 stored bytes."""
    members = []
    for number in numbers:
        body = f"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n<html><p>{text(number)}</p></html>"
        head = f"WARC/1.0\r\nWARC-Type: response\r\nWARC-Record-ID: {number}\r\nContent-Length: {len(body)}"
        members.append(gzip.compress(f"{head}\r\n\r\n{body}\r\n\r\n".encode(), 1, mtime=0))
    return b"".join(members)


def lines(numbers):
    return "".join(json.dumps({"id": str(n), "text": text(n)}) + "\n" for n in numbers).encode()


def table(numbers, kind="parquet", rows=20):
    value, sink = pa.table({"text": [*map(text, numbers)], "id": [*map(str, numbers)]}), io.BytesIO()
    if kind == "parquet":
        pq.write_table(value, sink, row_group_size=rows, compression="none", write_statistics=False)
    else:
        with pa.ipc.new_file(sink, value.schema) as writer:
            writer.write_table(value, max_chunksize=rows)
    return sink.getvalue()


def dump(root, pages=(40, 40, 40)):
    """A dump below a mirror's folder; returns the folder of its archives."""
    folder = root.parent / "archives"
    folder.mkdir()
    for index, count in enumerate(pages):
        first = sum(pages[:index])
        (folder / f"{index:03d}.warc.gz").write_bytes(archive(range(first, first + count)))
    write_dump(root, DUMP, sorted(folder.iterdir()))
    return folder


def invoke(*words):
    return CliRunner().invoke(cli.app, [*map(str, words)])


def read(source, run: Path, command="run", executor="local"):
    """Run the recipe that only reads."""
    recipe = run.parent / "read.yaml"
    recipe.write_text(RECIPE)
    return invoke(
        command, recipe, "--run-dir", run, "--executor", executor, "--set", f"inputs.source={source}"
    )


def outputs(run):
    """Name -> checksum of what the run wrote."""
    return {row["name"]: row["sha256"] for row in folders_of(str(run))["read"].manifest()["outputs"]}


def ids(run):
    """Ids of the documents that the run wrote, as numbers."""
    folder = folders_of(str(run))["read"]
    pieces = [
        Piece(url=folder.at(row["path"]), name="", file_index=0, start=0, end=size, num_bytes=size)
        for row in folder.manifest()["outputs"]
        if row["name"].startswith("documents/") and (size := row["bytes"])
    ]
    return [int(document.id) for document in read_documents(pieces)]
