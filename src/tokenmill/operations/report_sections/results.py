"""The report's Results section: a run's key numbers, outputs, curves, scores and samples."""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.operations.curves.stored import is_curve, training_curves
from tokenmill.operations.language_loss import language_loss_figures
from tokenmill.operations.report_sections.consent import consent_figures
from tokenmill.operations.report_sections.parts import tiles
from tokenmill.operations.results import ANSWERS_TITLE, CHANGES_TITLE, VERDICT_TITLE, results_of
from tokenmill.operations.training_labels import progress_label
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, join, tag
from tokenmill.run_folder.reporting.page import card, figure_grid

_SIZE_TITLE = "Size of the model"
_PRODUCT_PORTS = ("checkpoint", "adapter", "model", "tokenizer")
"""Outputs that are listed as results of the run even if another job reads them."""
_MAX_OUTPUTS = 12
_VERDICT_TITLES = (VERDICT_TITLE, CHANGES_TITLE, ANSWERS_TITLE)
_Job = Mapping[str, Any]


def results_html(report: Mapping[str, Any], *, with_curves: bool = True, with_summary: bool = True) -> Html:
    """Render a run's key numbers, outputs, training curves, scores and samples.

    The result is empty if there are none. ``with_summary=False`` leaves out the key numbers, outputs and
    opt-outs, for a page that shows them elsewhere.
    """
    jobs = _list_shown_jobs(report)
    figures = _choose_figures(report["jobs"])
    verdicts = [figure for figure in figures if figure["title"].startswith(_VERDICT_TITLES)]
    figures = [figure for figure in figures if figure not in verdicts]
    sections = [
        key_figures_html(report) if with_summary else "",
        card("Did it help?", _verdicts(verdicts)),
        card("Sweep", figure_grid(report["sweep"]["figures"])) if "sweep" in report else "",
        card("Training", join(*map(_training, jobs))) if with_curves else "",
        card("Results", figure_grid([figure for figure in figures if figure["kind"] != "texts"])),
        opt_outs_html(report) if with_summary else "",
        card("Samples", figure_grid([figure for figure in figures if figure["kind"] == "texts"])),
    ]
    return join(*sections)


def key_figures_html(report: Mapping[str, Any]) -> Html:
    """Return the tiles of key figures, and the list of outputs."""
    jobs = _list_shown_jobs(report)
    return join(tiles([*_model_tiles(jobs), *_data_tiles(jobs, report["funnel"])]), _outputs(jobs))


def opt_outs_html(report: Mapping[str, Any]) -> Html:
    """Render the section with each job's opt-outs, if any job reads web pages or filters by consent."""
    figures = [figure for job in report["jobs"] for figure in consent_figures(job)]
    return card("Opt-outs", figure_grid(figures))


def language_loss_html(report: Mapping[str, Any]) -> Html:
    """Render the section with the pages that were lost by testing the language before the extraction."""
    figures = [figure for job in report["jobs"] for figure in language_loss_figures(job)]
    return card("Language first", figure_grid(figures))


def _list_shown_jobs(report: Mapping[str, Any]) -> list[_Job]:
    return [job for job in report["jobs"] if not job.get("is_swept")]  # swept jobs are in the sweep's table


def _model_tiles(jobs: Sequence[_Job]) -> list[tuple[str, str]]:
    """Return tiles for the model's size, and for the tokens, steps and losses of the last training job."""
    # The last cell of the row "parameters" has the count. With several models, the last one is shown.
    size_tables = [figure for job in jobs for figure in job["figures"] if figure["title"] == _SIZE_TITLE]
    parameter_counts = [
        row[-1] for figure in size_tables for row in figure.get("rows", ()) if row[:1] == ["parameters"]
    ]
    model_tiles = []
    if parameter_counts and isinstance(parameter_counts[-1], int):
        model_tiles.append((units.si(parameter_counts[-1]), "parameters"))

    training_jobs = [job for job in jobs if job.get("training")]
    if not training_jobs:
        return model_tiles
    job = training_jobs[-1]
    training = job["training"]
    job_suffix = f" ({job['name']})" if len(training_jobs) > 1 else ""
    if num_tokens := job["counters"].get("train_tokens"):
        model_tiles.append((units.si(num_tokens), f"tokens trained on{job_suffix}"))
    model_tiles.append(
        (f"{training['step']:,}", f"of {units.counted(training['num_steps'], 'step')}{job_suffix}")
    )
    if training.get("reward") is not None:
        model_tiles.append((f"{training['reward']:.4g}", f"last mean reward{job_suffix}"))
    elif training["loss"] is not None:
        model_tiles.append((f"{training['loss']:.4g}", f"last training loss{job_suffix}"))
    loss_lines: Mapping[str, Any] = next(
        (figure["lines"] for figure in training_curves(job) if figure["title"] == "Loss"), {}
    )
    if heldout_points := loss_lines.get("held out"):
        final_loss = heldout_points[-1][1]
        model_tiles.append((f"{final_loss:.4g}", f"final validation loss{job_suffix}"))
    return model_tiles


def _data_tiles(jobs: Sequence[_Job], funnel: Sequence[Mapping[str, Any]]) -> list[tuple[str, str]]:
    """Return tiles for the documents and tokens that the last data jobs have produced.

    Each tile names its job, since the data pipeline may branch.
    """
    data_tiles = [
        (f"{round(row['documents']):,}", f"documents after the job {row['name']}") for row in funnel[-1:]
    ]
    tokenized = [job for job in jobs if {"train_documents", "train_tokens"} <= job["counters"].keys()]
    if tokenized and not any(job.get("training") for job in jobs):
        job = tokenized[-1]
        data_tiles.append((units.si(job["counters"]["train_tokens"]), f"training tokens ({job['name']})"))
    return data_tiles


def _outputs(jobs: Sequence[_Job]) -> Html:
    """Render the list of a run's models and final outputs, as ``job.port`` for use in other recipes."""
    items = [
        tag("span", tag("code", f"{job['name']}.{port}"), f" {units.size(num_bytes)}")
        for job in jobs
        for port, num_bytes in job.get("port_bytes", {}).items()
        if job["state"] == "complete" and port not in job["released"]
        if job["is_last"] or port in _PRODUCT_PORTS
    ]
    more = tag("span", f"and {len(items) - _MAX_OUTPUTS:,} more") if len(items) > _MAX_OUTPUTS else ""
    listed = join(*items[:_MAX_OUTPUTS])
    return tag("p.facts-line.outputs", tag("b", "Outputs"), listed, more) if items else Html()


def _verdicts(figures: Sequence[Mapping[str, Any]]) -> Html:
    """Render the verdict of each fine-tuning job, followed by the figures and answers that support it."""
    parts = []
    for figure in figures:
        if figure["title"].startswith(VERDICT_TITLE):
            conclusion, *explanations = (row[0] for row in figure["rows"])
            parts += [
                tag("h3", figure["title"]),
                tag("p", tag("b", conclusion)),
                *(tag("p", sentence) for sentence in explanations),
            ]
    return join(
        *parts, figure_grid([figure for figure in figures if not figure["title"].startswith(VERDICT_TITLE)])
    )


def _training(job: _Job) -> Html:
    """Render the curves of a training job with their notes. The result is empty if it has neither."""
    figures = training_curves(job)
    notes = list(job.get("curve_notes", ()))
    if not figures and not notes:
        return Html()
    if job["state"] != "complete" and job.get("training"):
        notes.insert(0, f"So far: {progress_label(job['training'])}.")
    name = job["name"]
    sentences = join(*(tag("p.quiet", note) for note in notes))
    return tag(
        "article.training", tag("h3", tag("a", name, href=f"#job-{name}")), sentences, figure_grid(figures)
    )


def _choose_figures(jobs: Sequence[_Job]) -> list[Mapping[str, Any]]:
    """Return the figures that the terminal prints, plus those of the run's last jobs. Notes come last."""
    figures_of_last_jobs = [
        figure for job in jobs if job["is_last"] for figure in job["figures"] if not is_curve(job, figure)
    ]
    earlier_jobs = {job["name"] for job in jobs if not job["is_last"]}
    # Drop the key "job", so that a figure that a last job repeats is recognized and shown once.
    earlier_results = [
        {key: value for key, value in result.items() if key != "job"}
        for result in results_of({"jobs": jobs})
        if result["job"] in earlier_jobs and result["kind"] != "series"
    ]
    figures = [
        figure for figure in earlier_results if figure not in figures_of_last_jobs
    ] + figures_of_last_jobs
    return sorted(figures, key=lambda figure: figure.get("columns") == ["note"])
