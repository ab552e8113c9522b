"""A check that a model in training does not read later tokens, which would make its held-out loss worthless.

A probe cuts a few sequences at random places, and measures the loss of the last positions before each cut
twice: with the true tokens after the cut, and with others. In a causal model both are equal, mostly in every
bit, and then the first probe ends the check.

Rounding may depend on later tokens, as in an FFT or when they change the shapes of the experts' matmuls. In
any dtype a discrete choice may amplify it, such as that of an expert or of a quantized value. But rounding
lowers the loss as often as it raises it, while a model that has learned to read ahead gets worse without the
true tokens. So probes continue as in a sequential sign test: each one that shows a leak adds to a score, and
each other one takes from it.
"""

from dataclasses import replace

import torch

from tokenmill.errors import ConfigError
from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import all_reduce
from tokenmill.training.learner import Learner
from tokenmill.training.loader import Batch, Loader
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.trainer_config import TrainerConfig

__all__: list[str] = []

_MIN_SEQUENCES = 4
"""Sequences of a probe over all ranks; a leak within chunks shows only at some cuts."""
_NUM_COUNTED = 8
"""Positions before a cut whose loss counts. They read all earlier ones, and more would only add rounding."""
_MIN_RISE = 1e-5
"""Nats per token by which a loss must rise; float32 rounds some ten times finer."""
_MIN_FALL = 0.1
"""Nats per token by which a loss must fall; the smaller falls distinguish rounding from a leak."""
_PENALTY = 3
_LEAK_SCORE = 24
"""With that penalty, the tosses of a fair coin reach this score in fewer than one of a million checks."""
_MAX_PROBES = 128


def has_custom_code(model: TransformerConfig) -> bool:
    """Return whether a model runs code whose causality tokenmill's own tests do not cover."""
    return model.is_whole or bool(model.custom_layers)


def check_causality(config: TrainerConfig, step: int, learner: Learner, loader: Loader) -> None:
    """Check a model with custom code after a step, on the samples of that step. A collective.

    Raises:
        ConfigError: the model reads later tokens; all ranks raise it.
    """
    model = learner.model
    samples = learner.samples_of(step)
    if not config.check_causality or not has_custom_code(model.config):
        return
    if learner.skipped.holds(step, samples):  # they may be unreadable
        return
    score = 0
    changes = []
    for probe in range(_MAX_PROBES):
        batches = _read_batches(model, loader, samples, probe, config.microbatch_size)
        seed = (step * _MAX_PROBES + probe) * model.layout.dp.size + model.layout.dp.rank
        change = _measure_change(model, batches, torch.Generator().manual_seed(seed))
        if change > _MIN_RISE or change < -_MIN_FALL:
            score += 1
            changes.append(abs(change))
        else:
            score -= _PENALTY
        if score < 0:
            return
        if score == _LEAK_SCORE:
            raise ConfigError(
                "the model reads later tokens, so its losses are too low and it cannot generate",
                where=f"the model's custom code, after step {step}",
                expected="the same loss for the start of a sequence, whichever tokens follow",
                got=f"a change by {sum(changes) / len(changes):.3g} nats per token, "
                f"in {len(changes)} of {probe + 1} probes",
                fix="let a position read only itself and earlier ones, in every block and with any weights: "
                "check masks, the padding of convolutions, and sums or top-k over the positions. If this "
                "is meant, continue without the check: --set jobs.JOB.config.check_causality=false",
            )


def _read_batches(model: ParallelModel, loader: Loader, samples: range, probe: int, size: int) -> list[Batch]:
    """Return this rank's microbatches of whole sequences; probes take the samples in turn."""
    dp = model.layout.dp
    num_local = size * model.num_evaluated(-(-_MIN_SEQUENCES // (size * dp.size)))
    first = (probe * dp.size + dp.rank) * num_local
    indices = [samples[index % len(samples)] for index in range(first, first + num_local)]
    return [loader.batch(indices[start : start + size]) for start in range(0, num_local, size)]


def _measure_change(model: ParallelModel, batches: list[Batch], generator: torch.Generator) -> float:
    """Return the nats per token by which other ends raise the loss before them; equal on all ranks."""
    pairs = [_cut(_rotate(batch, generator), generator) for batch in batches]
    true = [model.local(batch) for batch, _ in pairs]
    changed = [model.local(batch) for _, batch in pairs]
    difference = all_reduce(model.evaluate(changed) - model.evaluate(true), model.layout.everyone)
    num_valid = torch.tensor(sum(batch.num_valid for batch in true), device=model.device)
    return float(difference.item() / max(1, all_reduce(num_valid, model.layout.data).item()))


def _rotate(batch: Batch, generator: torch.Generator) -> Batch:
    """Return the rows rotated by random distances; the borders of documents stay where they are.

    The sign test needs independent probes. A small batch that came again unchanged would be rounded in the
    same way each time, and if that happened to lower its loss, any other end would raise it.
    """
    num_rows, seq_len = batch.inputs.shape
    places = (torch.arange(seq_len) + torch.randint(seq_len, (num_rows, 1), generator=generator)) % seq_len
    return replace(batch, inputs=batch.inputs.gather(1, places), labels=batch.labels.gather(1, places))


def _cut(batch: Batch, generator: torch.Generator) -> tuple[Batch, Batch]:
    """Return a batch whose labels count only before a cut in each row, and a copy with other tokens after it.

    The last label before a cut stays the true token, which a model that reads one token ahead then misses.
    """
    num_rows, seq_len = batch.inputs.shape
    cuts = torch.randint(1, max(2, seq_len), (num_rows, 1), generator=generator)
    distances = cuts - torch.arange(seq_len)
    labels = batch.labels.masked_fill((distances <= 0) | (distances > _NUM_COUNTED), IGNORED)
    others = batch.inputs.take(torch.randint(batch.inputs.numel(), batch.inputs.shape, generator=generator))
    true = replace(batch, labels=labels)
    return true, replace(true, inputs=batch.inputs.where(distances > 0, others))
