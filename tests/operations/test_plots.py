"""The report, the ui and ``Run.plot`` draw the same points, and a metric has one plot, also in old runs."""

import re

import ledgers
import pytest

from tokenmill.api import runs
from tokenmill.cli.dashboard.series import SeriesOptions, build_series
from tokenmill.operations.curves import image
from tokenmill.operations.curves.curve_files import CurveWriter, RowKind
from tokenmill.operations.curves.labels import METHOD_LABELS
from tokenmill.operations.curves.reading import CurveReader
from tokenmill.operations.report import add_curves, collect
from tokenmill.operations.report_page import html_page
from tokenmill.operations.results import results_of
from tokenmill.run_folder.reporting.telemetry import Report


@pytest.fixture
def folder(tmp_path):
    return ledgers.make_run(tmp_path, {"train": 1}, {})["train"]


def report_of(folder, records, stored=()):
    """The report of a complete training with these rows and stored figures."""
    if records:
        writer = CurveWriter(folder.url, "a", 0)
        for record in records:
            writer.add(RowKind.STEP, record["step"], record)
        writer.write()
    report = collect(folder.run_url)
    job = report["jobs"][0] | {"layout": "gang", "state": "complete", "figures": list(stored)}
    return report | {"jobs": [add_curves(job)]}


def titles(report):
    return re.findall(r'<figure class="series"><figcaption>(.*?)<', html_page(report))


def test_training_job_without_gang_layout_still_gets_loss_plots(folder):
    assert "curves" not in collect(folder.run_url)["jobs"][0]
    report_of(folder, [{"step": 1, "loss": 4}, {"step": 2, "loss": 3}])
    job = collect(folder.run_url, with_curves=False)["jobs"][0] | {"state": "complete", "num_shards": 1}
    assert job["layout"] != "gang"
    assert [figure["title"] for figure in add_curves(job)["curves"]] == ["Loss"]


def test_report_api_and_ui_plot_the_same_loss_and_held_out_points(folder, monkeypatch):
    last = {"heldout_loss": 7, "heldout_sequences": 64, "usual_heldout_loss": 2, "usual_heldout_sequences": 8}
    records = [
        {"step": 1, "loss": 4, "heldout_loss": 9, "heldout_sequences": 2, "consumed_tokens": 16},
        {"step": 2, "loss": 50},
        {"step": 3, "loss": 3, "heldout_loss": 3, "heldout_sequences": 8},
        {"step": 4, "loss": 2, **last},
    ]
    expected = [[[1, 4], [2, 50], [3, 3], [4, 2]], [[3, 3], [4, 2]]]
    report = report_of(folder, records)
    [loss] = results_of(report)
    assert (loss["y_label"], list(loss["lines"].values())) == ("nats per token", expected)
    assert "a different size are not shown, the last at step 1." in html_page(report)

    monkeypatch.setattr(image, "plot_file", lambda x_label, y_label, lines: (y_label, list(lines.values())))
    assert runs.open_run(folder.run_url).plot().svg == ("nats per token", expected)

    options = SeriesOptions(
        axis="step", start=0, end=9, smoothing=0, is_log_x=False, has_all_metrics=True, num_buckets=100
    )
    lines = build_series(CurveReader(folder).poll(), options, ())["lines"].values()
    assert [list(map(list, zip(line["x"], line["y"], strict=True))) for line in lines] == expected


def test_final_held_out_loss_on_a_larger_sample_does_not_hide_earlier_points(folder):
    sizes = {1: 8, 2: 8, 3: 64}
    report_of(folder, [{"step": step, "heldout_loss": 1, "heldout_sequences": sizes[step]} for step in sizes])
    assert CurveReader(folder).poll().column("heldout_loss").tolist() == [1, 1, 1]


@pytest.mark.parametrize(("has_rows", "has_figures"), [(True, False), (True, True), (False, True)])
def test_each_alignment_metric_is_plotted_exactly_once_in_the_report(folder, has_rows, has_figures):
    stored = Report()
    for metric, label in METHOD_LABELS.items():
        title = label.stored_title or label.title
        stored.series(title, x_label="step", y_label=metric, lines={"training": [[1, 1]]})
    record = {"step": 1, "heldout_margin": 1, **dict.fromkeys(METHOD_LABELS, 1)}
    report = report_of(folder, [record] if has_rows else [], stored.figures if has_figures else [])
    assert len(titles(report)) == len(METHOD_LABELS)
    assert results_of(report) == []  # the terminal would print this loss as nats per token


def test_stored_pretraining_figures_add_only_plots_and_points_missing_from_the_curves(folder):
    metrics = ["loss", "loss/z", "heldout_loss", "heldout_loss/code", "learning_rate", "gradient_norm"]
    records = [dict.fromkeys(["step", "consumed_tokens", "tokens_per_second", "Mine/x", *metrics], 1)]
    stored = Report()
    losses = {"training": [[1, 1]], "held out": [[0, 5], [1, 1]]}
    stored.series("Loss", x_label="step", y_label="nats per token", lines=losses)
    for title, label in (
        ("Learning rate", "learning rate"),
        ("Gradient norm", "norm before clipping"),
        ("Training speed", "tokens per second"),
    ):
        stored.series(title, x_label="step", y_label=label, lines={label: [[1, 1]]})
    for key in ("Mine/x", "heldout_loss/code", "loss/z"):
        stored.series(key, x_label="step", y_label=key.partition("/")[2], lines={key: [[1, 1]]})
    stored.series("Scores", x_label="step", y_label="score", lines={"a": [[1, 1]]})
    report = report_of(folder, records, stored.figures)
    expected = ["Loss", "Loss: z", "Learning rate", "Gradient norm", "Tokens per second", "Mine/x", "Scores"]
    assert titles(report) == expected
    assert results_of(report)[0]["lines"]["held out"] == [[0, 5], [1, 1]]
