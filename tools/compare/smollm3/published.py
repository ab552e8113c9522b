"""The recipe's tokens by source and rates by step, against those of the published configs."""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from unittest import mock

from tools.compare.smollm3 import peer
from tools.compare.smollm3.inputs import read_recipe
from tools.lib.program import Row, new_row

from tokenmill.alignment import updater
from tokenmill.config import values
from tokenmill.config.values import load_entry
from tokenmill.run_folder.jobs.job import Job

MAX_SEQUENCES = 2
"""A source has a whole number of sequences, so either end of a stage may be one off its exact share."""
MAX_RATE_ERROR = 1e-12
"""As a share of the peak: the rounding of float64."""
TUNING_STEPS = (100, 1237, 41_723)
"""Lengths to try, since that of a fine-tuning follows from its rows."""
_RENAMED = {"stackv2": "stackedu", "tinygsm": "", "dolminogsm8k": "gsm8k"}
"""Part of a source's name -> that of its published folder."""


def build_config(job: Job) -> Any:
    """Return the options with which a job's entry is called."""
    return values.build(load_entry(job.entry)[1], job.config, job.name)


def compare_tokens(jobs: Mapping[str, Job], plan: Any, folder: Path) -> Iterator[Row]:
    """Yield the rows for the sources. The plan counts tokens with the mixture that the loader reads."""
    for name, stage in peer.read_stages(folder).items():
        options = build_config(jobs[name])
        outlook = plan["outlooks"][name]
        pairs = list(zip(options.mixture, stage.count_tokens(), strict=True))
        error = max(abs(outlook["sources"][source]["tokens"] - tokens) for source, (_, tokens) in pairs)
        unit = f"sequences off at most, of {len(stage.steps) * stage.batch_size:,} from {len(pairs)} sources"
        yield new_row(f"tokens: {name}", error / stage.seq_len, unit, 2, at_most=MAX_SEQUENCES)
        facts: dict[str, tuple[Any, Any]] = {
            "seq_len": (options.seq_len, stage.seq_len),
            "batch_size": (options.batch_size, stage.batch_size),
            "steps": (outlook["run"]["num_steps"], len(stage.steps)),
            "last step": (options.num_steps, stage.steps[-1]),
        }
        facts |= {source: (source, url) for source, (url, _) in pairs if not _is_named_alike(source, url)}
        yield _count_differences(f"tokens: {name}, names, batch and steps", facts)
    for name, published in peer.read_tunings(folder).items():
        yield _compare_rows(jobs, name, published)


def _is_named_alike(source: str, url: str) -> bool:
    """Sources are paired by position, which alone would not show that two names are swapped."""
    own = re.sub(r"[-_]", "", source.partition("/")[2])
    for ours, theirs in _RENAMED.items():
        own = own.replace(ours, theirs)
    return own in re.sub(r"real|shuffled|[-_]", "", url.lower())


def _compare_rows(jobs: Mapping[str, Job], name: str, published: Any) -> Row:
    """The handbook states no tokens, so this compares what they follow from."""
    reader = jobs[name]
    while "rows" not in reader.inputs:
        reader = jobs[reader.inputs["examples"].partition(".")[0]]
    reading = build_config(reader)
    options = build_config(jobs[name])
    urls = read_recipe()["inputs"][reader.inputs["rows"]]
    ours = dict(zip(urls, reading.source_weights or [1] * len(urls), strict=True))
    theirs = {
        "hf://datasets/{id}#config={config}#split={split}".format(**each): each["weight"]
        for each in published["dataset_mixture"]["datasets"]
    }
    facts = {url: (ours.get(url), theirs.get(url)) for url in ours | theirs}
    facts["epochs"] = options.num_epochs, published["num_train_epochs"]
    facts["length"] = reading.max_tokens, published["max_length"]
    facts["cuts long rows"] = reading.truncation != "none", True
    facts["held out"] = reading.heldout_share, published["dataset_mixture"].get("test_split_size", 0)
    facts["keeps flawed rows"] = reading.keep_flawed_rows, True
    per_pass = published["batch_size"] // published["gradient_accumulation_steps"]
    facts["last batch"] = options.last_batch_multiple, per_pass
    if published.get("packing"):
        facts["batch"] = options.batch_sequences, published["batch_size"]
        facts["packing parts"] = options.packing_parts, published["dataset_num_proc"]
        facts["labels"] = reading.loss_on, "generation" if published.get("assistant_only_loss") else "all"
    else:
        facts["batch"] = options.batch_size, published["batch_size"]
    return _count_differences(f"tokens: {name}, {len(theirs)} weights, epochs, length and batch", facts)


def _count_differences(work: str, facts: Mapping[str, tuple[Any, Any]]) -> Row:
    found = [f"{name} is {ours}, not {theirs}" for name, (ours, theirs) in facts.items() if ours != theirs]
    return new_row(work, len(found), "; ".join(["differences", *found]), at_most=0)


def compare_rates(jobs: Mapping[str, Job], folder: Path, nanotron: Path) -> Iterator[Row]:
    """Yield the largest difference of each training's rates, over all of its steps."""
    for name, stage in peer.read_stages(folder).items():
        ours = _build_pretraining_rates(build_config(jobs[name]))
        error = _measure_error(ours, peer.build_nanotron_rates(nanotron, stage), stage.steps)
        unit = f"of the peak, in {len(stage.steps):,} steps"
        yield new_row(f"rates: {name}", error, unit, at_most=MAX_RATE_ERROR)
    for name, published in peer.read_tunings(folder).items():
        errors = []
        for count in TUNING_STEPS:
            ours = _build_tuning_rates(build_config(jobs[name]), count)
            errors.append(_measure_error(ours, peer.build_trl_rates(published, count), range(1, count + 1)))
        yield new_row(f"rates: {name}", max(errors), "of the peak", at_most=MAX_RATE_ERROR)


def _measure_error(ours: peer.Rates, theirs: peer.Rates, steps: range) -> float:
    expected = list(map(theirs, steps))
    return max(abs(ours(step) - rate) for step, rate in zip(steps, expected, strict=True)) / max(expected)


def _build_pretraining_rates(options: Any) -> peer.Rates:
    rates = options.learning_rates()
    batches = options.batches
    return lambda step: float(rates.rate_at(step, batches))


def _build_tuning_rates(options: Any, num_steps: int) -> peer.Rates:
    """Return the rates of a real ``Updater`` without a model."""
    optimizer = mock.Mock(step=lambda *_, **__: ("take", 0.0))
    parts: dict[str, Any] = dict.fromkeys(("MasterWeights", "load_masters", "local_tensors"), mock.DEFAULT)
    with mock.patch.multiple(updater, GuardedOptimizer=mock.Mock(return_value=optimizer), **parts):
        real = updater.Updater(mock.Mock(share_update=lambda **_: None), options, num_steps)
    return lambda step: real.update(step, {"loss": 0.0})["learning_rate"]
