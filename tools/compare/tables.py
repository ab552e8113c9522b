"""Take tables through `dedup`, `batch` and a takedown, and compare every cell with pandas.

    python -m tools.compare.tables FOLDER     # its CSV, TSV, XLSX, JSON, JSON lines, Parquet and Arrow files
    python -m tools.compare.tables            # generated tables
    python -m tools.compare.tables --growth   # CPU time and memory of a million short rows, and of a tenth

The text is the column whose distinct strings have the most characters. FOLDER/NAME.csv.options may hold JSON
with `column`, `flags` for tokenmill, and `pandas`, the arguments that pandas needs to read that file.

- The rows of `dedup` must be those of the input that it has not rejected, in order, with no text twice.
- `batch` asks a server on loopback that answers with the prompt's checksum.
- The takedown names a cell of another column. Its rows must go, and others only if they have the same text,
  id or URL.

An escaped formula counts as its text, and floats of workbooks are compared to the 15 digits that Excel keeps.
"""

import json
import math
import os
import random
import subprocess
import sys
import threading
import zlib
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pandas as pd  # type: ignore[import-untyped]
import pyarrow.dataset
from openpyxl.utils.escape import unescape
from tools.lib.program import TOKENMILL, Row, new_parser, new_row, report, work_folder
from tools.lib.runs import print_versions, write_yaml
from typer.testing import CliRunner

import tokenmill
from tokenmill.cli import app

Table = list[dict[str, Any]]
WRITTEN_AS = {".json": ".jsonl", ".arrow": ".parquet", ".feather": ".parquet"}
ENDINGS = (".csv", ".tsv", ".xlsx", ".jsonl", ".parquet", *WRITTEN_AS)


def checksum(text: str) -> str:
    """Return the server's answer to a prompt."""
    return f"crc {zlib.crc32(text.encode())}"


class Handler(BaseHTTPRequestHandler):
    """The completions API of a mock model."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        """Answer a request."""
        prompt = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["prompt"]
        body = json.dumps({"choices": [{"text": checksum(prompt), "finish_reason": "stop"}]}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Print nothing."""


def read_table(path: Path, **options: Any) -> Table:
    """Return the rows of a file, without their empty cells."""
    options = {"dtype": object, "keep_default_na": False, **options}
    if path.suffix in (".csv", ".tsv"):
        options.setdefault("sep", "," if path.suffix == ".csv" else "\t")
        rows = pd.read_csv(path, **options).to_dict("records")
    elif path.suffix == ".xlsx":
        frame = pd.read_excel(path, **options)
        frame = frame.map(lambda cell: unescape(cell) if type(cell) is str else cell)  # _x000D_ is a CR
        rows = frame.map(lambda cell: float(f"{cell:.15g}") if type(cell) is float else cell).to_dict(
            "records"
        )
    elif path.suffix in (".json", ".jsonl"):  # pandas would round the integers of a column with gaps
        data = path.read_bytes().strip()
        rows = json.loads(data) if data[:1] == b"[" else map(json.loads, filter(None, data.splitlines()))
    else:
        kind = "parquet" if path.suffix == ".parquet" else "ipc"
        rows = pyarrow.dataset.dataset(path, format=kind).to_table().to_pylist()
    filled = ({str(name): cell for name, cell in row.items() if not is_empty(cell)} for row in rows)
    return list(filter(None, filled))


def is_empty(cell: Any) -> bool:
    """Return whether a cell has no value."""
    return cell is None or cell == "" or (isinstance(cell, float) and math.isnan(cell))


def list_changes(given: dict[str, Any], got: dict[str, Any]) -> list[str]:
    """Return the cells in which two rows differ."""
    changes = []
    for name in given | got:
        old, new = given.get(name), got.get(name)
        if old != new and not (new == f"'{old}" and str(old)[0] in "=+-@\t\r"):
            changes.append(f"{name}: {old!r:.80} became {new!r:.80}")
    return changes


def compare(work: str, expected: Table, path: Path) -> Row:
    """Return the number of cells that a file has changed, lost or added."""
    got = read_table(path)
    changes = [change for pair in zip(expected, got, strict=False) for change in list_changes(*pair)]
    count = len(changes) + sum(map(len, expected[len(got) :] + got[len(expected) :]))
    print(f"{work}: {len(got):,} rows, {len(expected):,} expected", *changes[:3], sep="\n  ", flush=True)
    return new_row(work, count, f"wrong cells of {sum(map(len, expected)):,}", at_most=0)


def call(*words: object) -> None:
    """Run a command in this process; raises RuntimeError if it fails."""
    result = CliRunner().invoke(app, list(map(str, words)))
    if result.exit_code:
        raise RuntimeError(f"{result.output[-1500:]} {result.exception!r}")


def rank_columns(table: Table) -> list[str]:
    """Return the columns that have only strings, first the one with the most distinct characters."""
    sizes = {}
    for name in dict.fromkeys(name for row in table for name in row):
        cells = [row[name] for row in table if name in row]
        if all(isinstance(cell, str) for cell in cells):
            sizes[name] = sum(map(len, set(cells)))
    return sorted(sizes, key=lambda name: -sizes[name])


def expect_survivors(table: Table, column: str, run: Path) -> Table:
    """Return the rows of `drop_duplicates` and those without text, less the rejected near-duplicates."""
    texts = pd.Series([str(row.get(column, "")) for row in table])
    near = {each.text for each in tokenmill.read_documents(f"{run}:dedup.rejected")}
    near -= {each.text for each in tokenmill.read_documents(run)}
    print(f"{run.parent.name}: {len(near):,} texts of {column} are near-duplicates")
    is_kept = (~texts.duplicated() & ~texts.isin(near)) | (texts.str.strip() == "")
    return [table[index] for index in texts.index[is_kept]]


def expect_remaining(table: Table, column: str, cell: str, got: Table) -> Table:
    """Return the rows without a cell, less the copies of its rows that the takedown has removed too."""
    wanted = " ".join(cell.casefold().split())
    is_hit = [any(wanted in " ".join(str(each).casefold().split()) for each in row.values()) for row in table]

    def list_keys(row: dict[str, Any]) -> set[tuple[str, str]]:
        names = [name for name in row if name == column or name.lower() in ("id", "url")]
        return {(name, " ".join(str(row[name]).casefold().split()).lstrip("'")) for name in names}

    gone = {key for row, hit in zip(table, is_hit, strict=True) if hit for key in list_keys(row)}
    gone -= {key for row in got for key in list_keys(row)}
    return [row for row, hit in zip(table, is_hit, strict=True) if not hit and not gone & list_keys(row)]


def check_table(path: Path, work: Path, recipe: Path) -> list[Row]:
    """Return the results of the three commands for a table."""
    beside = Path(f"{path}.options")
    options = json.loads(beside.read_text()) if beside.exists() else {}
    table = read_table(path, **options.get("pandas", {}))
    ranked = rank_columns(table)
    column = options.get("column") or ranked[0]
    flags = ["--data", path, "--text-column", column, "--executor", "local", *options.get("flags", ())]
    ending = WRITTEN_AS.get(path.suffix, path.suffix)
    unique, answered, rest = (work / f"{name}{ending}" for name in ("unique", "answered", "rest"))

    call("run", "dedup", *flags, "--run-dir", work / "dedup", "--keep-columns", "-o", unique)
    rows = [compare(f"{path.name}, dedup", expect_survivors(table, column, work / "dedup"), unique)]

    batch = ["run", recipe, *flags, "--run-dir", work / "batch", "--keep-columns", "-o"]
    call(*batch, answered)
    table = [row | {"crc": checksum(str(row[column]))} if column in row else row for row in table]
    rows.append(compare(f"{path.name}, batch", table, answered))

    other = next((name for name in ranked if name != column), column)
    cell = max((str(row.get(other, "")) for row in table), key=len)[:200].strip()
    call("remove", work / "batch", f"--text={cell}", "--yes")
    call(*batch, rest)
    remaining = expect_remaining(table, column, cell, read_table(rest))
    return [*rows, compare(f"{path.name}, takedown", remaining, rest)]


def write_rows(path: Path, count: int) -> Path:
    """Write a CSV file of short rows, of which every tenth repeats a text."""
    rng = random.Random(0)
    words = ["".join(rng.choices("abcdefghijklmnop", k=6)) for _ in range(5000)]
    with path.open("w") as file:
        file.write("order,text,customer,amount\n")
        for number in range(count):
            if number % 10 != 9:
                text = " ".join(rng.choices(words, k=8))
            file.write(f"{number:07d},{text},user{number}@shop.test,{number % 50 - 5}\n")
    return path


def measure(*words: object) -> tuple[float, float]:
    """Return the CPU seconds of a command, and the GB of its largest process."""
    process = subprocess.Popen([TOKENMILL, *map(str, words), "--quiet"], stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        sys.exit(f"failed: {words}")
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e9


def check_growth(work: Path, num_rows: int, recipe: Path | None) -> list[Row]:
    """Return the growth of the CPU time from a tenth of the rows to all, and the memory."""
    costs: dict[str, list[tuple[float, float]]] = {}
    for count in (20, num_rows // 10, num_rows):  # the first run compiles the kernels
        run = work / str(count)
        flags = ["--data", write_rows(work / f"{count}.csv", count), "--executor", "local", "--run-dir"]
        commands = {
            "dedup": ["run", "dedup", *flags, run, "-o", f"{run}-unique.csv"],
            "takedown": ["remove", run, "--text", "user7@shop.test", "--yes"],
        }
        if recipe:
            commands["batch"] = ["run", recipe, *flags, f"{run}-batch", "-o", f"{run}-answered.csv"]
        for name, words in commands.items():
            costs.setdefault(name, []).append(measure(*words))
    rows = []
    for name, (_, (small, _), (large, peak)) in costs.items():
        print(f"{name}: {small:.1f} and {large:.1f} CPU seconds")
        rows.append(new_row(f"{name}, growth", large / small, "times the CPU time", 1, at_most=12))
        rows.append(new_row(f"{name}, memory for {num_rows:,} rows", peak, "GB", 2, at_most=1))
    return rows


def check_folder(folder: Path | None, work: Path, recipe: Path) -> list[Row]:
    """Return the results of all tables; one that fails does not stop the others."""
    if folder is None:
        folder = work
        frame = pd.read_csv(write_rows(work / "orders.csv", 200), dtype={"order": str})
        frame.to_excel(work / "orders.xlsx", index=False)
        frame.to_parquet(work / "orders.parquet")
    rows = []
    for path in sorted(each for each in folder.resolve().iterdir() if each.suffix in ENDINGS):
        try:
            rows += check_table(path, work / "runs" / path.name, recipe)
        except (RuntimeError, ValueError, IndexError) as error:
            print(f"{path.name}: {type(error).__name__}: {error}")
            rows.append(new_row(path.name, 1, "failure", at_most=0))
    return rows


def main() -> int:
    """Run the comparison."""
    parser = new_parser(__doc__)
    parser.add_argument("folder", nargs="?", type=Path)
    parser.add_argument("--growth", action="store_true", help="measure dedup and the takedown at two sizes")
    parser.add_argument("--with-batch", action="store_true", help="measure batch too, a request for each row")
    parser.add_argument("--rows", type=int, default=1_000_000, help="the larger size")
    parser.add_argument("--work", type=Path, help="keep the runs and files in this new folder")
    args = parser.parse_args()
    print_versions(f"pandas {pd.__version__}")
    with work_folder(args.work) as work, ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        endpoint = {
            "base_url": f"http://127.0.0.1:{server.server_port}/v1",
            "model": "m",
            "num_connections": 2,
        }
        job = {"entry": "tokenmill.inference.batch.job.run", "inputs": {"documents": "documents"}}
        jobs = {"answer": job | {"config": {"endpoint": endpoint, "column": "crc"}}}
        recipe = write_yaml(
            work / "batch.yaml", {"name": "served", "inputs": {"documents": None}, "jobs": jobs}
        )
        if args.growth:
            rows = check_growth(work, args.rows, recipe if args.with_batch else None)
        else:
            rows = check_folder(args.folder, work, recipe)
        server.shutdown()
    return report("tables", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
