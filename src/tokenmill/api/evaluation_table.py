"""Print the table of scores at the end of an evaluation, and return the scores as an ``Evaluation``.

``evaluation_run`` calls this module. ``Evaluation`` is also what the function ``tokenmill.evaluate`` returns.
"""

import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.api.evaluation_items import list_item_rows, read_items
from tokenmill.api.evaluation_results import read_clean_scores, read_ranked_results
from tokenmill.api.options import Output
from tokenmill.errors import IdentityError
from tokenmill.evaluation.analysis import confusions, score_table, scorecard
from tokenmill.evaluation.analysis.comparison import Comparison, read_comparison
from tokenmill.evaluation.analysis.leaderboard import COMPARISON_FILE, shorten_title
from tokenmill.evaluation.analysis.short_scores import shorten_results
from tokenmill.evaluation.clean import table as clean_table
from tokenmill.executors.references.weights_origin import WeightsOrigin
from tokenmill.operations.results import CLEAN_SCORES_TITLE
from tokenmill.operations.tables import format_table, print_table, print_wrapped
from tokenmill.recipes.benchmarks_config import RANKING_JOB
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.reporting.markup import join

_DEFAULT_WIDTH = 120
"""Line width in characters if there is no terminal."""


@dataclass(frozen=True, kw_only=True)
class Evaluation:
    """The scores of an evaluation. They are empty if the run has only been submitted."""

    run_dir: str
    """The folder of the run, which has the answer to every item."""
    rows: list[dict[str, Any]] = field(default_factory=list)
    """One row for each benchmark, metric and model.

    The keys are benchmark, model, metric, value, stderr and num_items. A benchmark's primary metric comes
    first. With several models, a row also has the paired difference from the first model and its confidence
    interval, as difference, difference_low and difference_high. These are None where there is no comparison.
    With ``clean_scores``, it also has num_seen_items, num_unseen_items, unseen_value, unseen_stderr and
    not_searched.
    """
    page: str = ""
    """The path of the table as HTML. A later evaluation in the same folder does not change that file."""
    warnings: tuple[str, ...] = ()
    differences: list[dict[str, Any]] = field(default_factory=list)
    """Each model compared with the first one.

    The keys are benchmark, metric, model, baseline, difference, stderr, low, high and is_significant.
    """
    best: list[dict[str, Any]] = field(default_factory=list)
    """For each benchmark and metric, the best model compared with the second best.

    The keys are those of ``differences``.
    """
    confusions: list[dict[str, Any]] = field(default_factory=list)
    """The cells of the confusion matrices of classification tasks.

    The keys are benchmark, model, label, answer and count. The answer is None if it is not one of the labels.
    """
    _text: str = field(default="", compare=False)
    _html: str = field(default="", compare=False)
    _job_urls: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The folder of each job of this evaluation. A later evaluation in the same run has other jobs."""

    def items(self) -> list[dict[str, Any]]:
        """Return a row for each item with every model's answer and score, ready for ``pandas.DataFrame``.

        Raises:
            IdentityError: a later evaluation has superseded this one, and ``gc`` has deleted its jobs.
            InputError: there are no scores yet.
        """
        folders = {name: JobFolder(url) for name, url in self._job_urls.items()}
        if self.rows and RANKING_JOB in folders and folders[RANKING_JOB].manifest() is None:
            raise IdentityError(
                "the answers of this evaluation have been deleted",
                where=folders[RANKING_JOB].url,
                fix="repeat the evaluation",
            )
        return list_item_rows(read_items(self.run_dir, folders))

    def __repr__(self) -> str:
        head = f"Evaluation(run_dir={self.run_dir!r}, page={self.page!r}, warnings={self.warnings!r})"
        return f"{head}\n{self._text}" if self._text else head

    def _repr_html_(self) -> str | None:
        """Return the scores as HTML for a notebook, or None so that the notebook falls back to ``repr``."""
        return self._html or None


def show_scores(
    run_dir: str,
    origins: Mapping[str, WeightsOrigin],
    of_rows: Sequence[str],
    output: Output,
    *,
    details: bool,
) -> Evaluation:
    """Print the scores of an evaluation run, copy its HTML page to ``scores.html``, and return the scores.

    ``of_rows`` holds warnings about models that were trained on the evaluated rows. Without ``details``,
    the text is a summary.
    """
    folders = folders_of(storage.absolute(run_dir))
    job_urls = {name: folder.url for name, folder in folders.items()}
    ranking_folder = folders.get(RANKING_JOB)  # a run that follows a training has none before a checkpoint
    manifest = ranking_folder.manifest() if ranking_folder else None
    if ranking_folder is None or manifest is None:
        message = "submitted; the same command prints the table when the jobs are complete"
        if any(folder.is_cancelled() for folder in folders.values()):
            message = "the evaluation was cancelled; the same command continues it"
        print(message, file=sys.stderr)
        return Evaluation(run_dir=run_dir, _job_urls=job_urls)
    results = read_ranked_results(folders)
    searches = read_clean_scores(folders)
    files = {file["name"].rpartition("/")[2]: ranking_folder.at(file["path"]) for file in manifest["outputs"]}
    comparison = read_comparison(files[COMPARISON_FILE]) if COMPARISON_FILE in files else Comparison()
    # The copy has a stable name, whereas the job's file is named after its attempt.
    page_url = storage.join(run_dir, "scores.html")
    storage.write_atomic(storage.absolute(page_url), storage.read_bytes(files["index.html"]))
    warnings = [f"{name}: {origin.warning}" for name, origin in origins.items() if origin.warning]
    warnings += [*of_rows, *scorecard.warnings_of(results, "command")]
    evaluation = Evaluation(
        run_dir=run_dir,
        rows=_list_rows(results, comparison, searches),
        page=files["index.html"],
        warnings=tuple(warnings),
        differences=[asdict(gain) for gain in comparison.differences],
        best=[asdict(gain) for gain in comparison.best],
        confusions=confusions.list_confusions(results),
        _text=_format_scores(results, comparison, searches),
        _html=join(
            score_table.build_sections(results, comparison, "command"), clean_table.build_section(searches)
        ),
        _job_urls=job_urls,
    )

    def print_text() -> None:
        shown = results if details else shorten_results(results)
        _print_scores(shorten_title(ranking_folder.job.config["title"]), shown, comparison)
        if details:
            _print_confusions(results)
        _print_notes(shown, details=details)
        if searches:
            _print_clean_scores(searches)
        for warning in warnings:
            print_wrapped(f"warning: {warning}")
        if any(task["kind"] != "text" for result in results.values() for task in result["tasks"].values()):
            print(f"to see the wrong answers: tokenmill inspect {shlex.quote(run_dir)}")
        print(f"page: {page_url}")

    value = {
        "run": run_dir,
        "page": page_url,
        "rows": scorecard.plain(results),
        "warnings": warnings,
        "weights": {name: origin.description for name, origin in origins.items()},
        "differences": evaluation.differences,
        "best": evaluation.best,
        "confusions": evaluation.confusions,
    }
    if searches:
        value["clean_scores"] = evaluation.rows
    output.show(value, print_text, quiet=page_url)
    return evaluation


def _list_rows(
    results: scorecard.Models, comparison: Comparison, searches: clean_table.Searches
) -> list[dict[str, Any]]:
    """Return the value of ``Evaluation.rows``."""
    gains = {(gain.benchmark, gain.metric, gain.model): gain for gain in comparison.differences}
    clean_values = clean_table.list_values(searches)
    rows = []
    for row in scorecard.rows_of(results):
        for model, score in row.scores.items():
            values: dict[str, Any] = {"benchmark": row.benchmark, "model": model, "metric": row.metric}
            values |= {"value": score.value, "stderr": score.stderr, "num_items": row.num_items}
            values |= clean_values.get((row.benchmark, row.metric, model), {})
            gain = gains.get((row.benchmark, row.metric, model))
            if len(results) > 1:
                values["difference"] = gain.difference if gain else None
                values["difference_low"] = gain.low if gain else None
                values["difference_high"] = gain.high if gain else None
            rows.append(values)
    return rows


def _format_scores(results: scorecard.Models, comparison: Comparison, searches: clean_table.Searches) -> str:
    """Return the table of scores and the sentences that compare the models, as plain text."""
    layout = score_table.lay_out(results, comparison, _DEFAULT_WIDTH)
    blocks = "\n\n".join(format_table(*block) for block in layout.blocks)
    lines = [*layout.captions, blocks, *score_table.describe_comparison(results, comparison)]
    if searches:
        lines += ["", format_table(*clean_table.lay_out(searches)), *clean_table.list_notes(searches)]
    return "\n".join(lines)


def _print_clean_scores(searches: clean_table.Searches) -> None:
    """Print each score on all items and on the unseen ones, and what was not searched."""
    print(f"\n{CLEAN_SCORES_TITLE}\n")
    print_table(*clean_table.lay_out(searches))
    print()
    for note in clean_table.list_notes(searches):
        print_wrapped(note)


def _print_scores(title: str, results: scorecard.Models, comparison: Comparison) -> None:
    """Print the table of scores at the terminal's width, and the sentences that compare the models."""
    layout = score_table.lay_out(results, comparison, _measure_width())
    has_shares = any(row.is_share for row in scorecard.rows_of(results))
    unit = ": scores in percent, with standard errors" if has_shares else ""
    print(f"\n{title}{unit}\n")
    for caption in layout.captions:
        print_wrapped(caption)
    if layout.captions:
        print()
    for block in layout.blocks:
        print_table(*block)
        print()
    sentences = score_table.describe_comparison(results, comparison)
    for sentence in sentences:
        print_wrapped(sentence)
    if sentences:
        print()


def _measure_width() -> int:
    return shutil.get_terminal_size((_DEFAULT_WIDTH, 0)).columns


def _print_confusions(results: scorecard.Models) -> None:
    for heading, table in confusions.list_short_tables(results, _measure_width()):
        print_wrapped(heading)
        print_table(*table)
        print()


def _print_notes(results: scorecard.Models, *, details: bool) -> None:
    """Print the counts of doubtful answers, and with ``details`` the intervals of scores of 0 or 100."""
    extremes = scorecard.describe_extremes(results) if details else []
    for note in (*extremes, *score_table.shorten_notes(scorecard.describe_counts(results))):
        print_wrapped(f"note: {note}")
