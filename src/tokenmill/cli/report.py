"""The ``tokenmill report`` command, which prints a run's results or its training metrics."""

from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.api.placement import redactor_of
from tokenmill.api.runs import Run
from tokenmill.cli.command import RunArgument, command
from tokenmill.cli.result_files import check_result_file, format_rows, write_result_file
from tokenmill.errors import ConfigError, InputError
from tokenmill.operations import report as reports
from tokenmill.operations.results import print_results
from tokenmill.operations.tables import print_table

_FIRST_COLUMNS = ("job", "step")
_MAIN_COLUMNS = (*_FIRST_COLUMNS, "learning_rate", "reward", "accuracy")


@command
def report(
    run_dir: RunArgument,
    *,
    metrics: Annotated[
        bool, typer.Option("--metrics", help="Print the loss of each logged training step instead.")
    ] = False,
    csv: Annotated[
        bool, typer.Option("--csv", help="Print all metrics of the logged training steps as CSV.")
    ] = False,
    file: Annotated[
        str,
        typer.Option(
            "--output",
            metavar="FILE",
            help="With --metrics, write the metrics to a .csv, .json or .jsonl file.",
        ),
    ] = "",
    output: Output,
) -> None:
    """Print the results of a run, and write report.html and report.json into its folder."""
    if csv and (output.json or (file and not file.lower().endswith(".csv"))):
        raise ConfigError(
            "--csv conflicts with the format of --json or --output", where="--csv", fix="omit --csv"
        )
    if metrics or csv:
        _show_metrics(run_dir, file, output, as_csv=csv)
        return
    if file:
        fix = "omit --output, or add --metrics to write the training metrics"
        raise ConfigError(
            "--output needs --metrics, since the report is written into the run folder",
            where="--output",
            fix=fix,
        )
    html_path = reports.write_report(run_dir, redactor_of(run_dir))
    results = storage.read_json(storage.join(run_dir, "report.json"))

    def text() -> None:
        print_results(results)
        print(f"\n{html_path}")

    output.show(results, text, quiet=html_path)


def _show_metrics(run_dir: str, file: str, output: Output, *, as_csv: bool) -> None:
    # Starting from these keys puts the job and the step first in each row.
    rows = [dict.fromkeys(_FIRST_COLUMNS) | row for row in Run(run_dir).metrics()]
    if not rows:
        raise InputError(
            "the run has saved no training metrics", where=run_dir, fix=f"tokenmill status {run_dir}"
        )
    if file:
        check_result_file(file, "--output", _FIRST_COLUMNS)
        write_result_file(file, rows)
        output.show(rows, lambda: print(file), quiet=file)
        return
    csv_text = format_rows(rows, "csv").removesuffix("\n")
    output.show(rows, lambda: print(csv_text) if as_csv else _print_steps(rows), quiet=csv_text)


def _print_steps(rows: list[dict[str, Any]]) -> None:
    names = dict.fromkeys(name for row in rows for name in row)
    columns = [name for name in names if name in _MAIN_COLUMNS or name.endswith("loss")]
    print_table(columns, [[_format_cell(row.get(name)) for name in columns] for row in rows])
    print("\n--csv prints all metrics, and `tokenmill ui` plots them.")


def _format_cell(value: Any) -> str:
    if value is None:
        return ""
    return f"{value:.4g}" if isinstance(value, float) else str(value)
