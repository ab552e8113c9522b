"""``tokenmill report``."""

from tokenmill import storage
from tokenmill.api.placement import redactor_of
from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.operations import report as reports
from tokenmill.operations.results import print_results

__all__: list[str] = []


@command
def report(run_dir: RunArgument, *, output: Output) -> None:
    """Print the results of a run, and write report.html and report.json into its folder."""
    page = reports.write_report(run_dir, redactor_of(run_dir))
    value = storage.read_json(storage.join(run_dir, "report.json"))

    def text() -> None:
        print_results(value)
        print(f"\n{page}")

    output.show(value, text, quiet=page)
