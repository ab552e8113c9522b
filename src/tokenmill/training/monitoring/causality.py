"""Check that a model with custom code does not read future tokens, which would make its loss worthless.

Pretraining runs the check with every held-out measurement. A *probe* cuts a few sequences at random places,
and measures the loss of the last positions before each cut twice: with the true tokens after the cut, and
with other tokens. In a causal model both losses are equal, usually bit for bit, and then the first probe ends
the check.

Rounding may depend on later tokens, as in an FFT or when they change the shapes of the experts' matmuls. In
any dtype a discrete choice may amplify it, such as that of an expert or of a quantized value. But rounding
lowers the loss as often as it raises it, while a model that has learned to read ahead gets worse without the
true tokens. So probes continue as in a sequential sign test: a probe that suggests a leak adds to a score,
and any other probe subtracts from it.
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

_MIN_SEQUENCES = 4
"""Minimum number of sequences in a probe, over all ranks. A leak within chunks shows only at some cuts."""
_NUM_COUNTED = 8
"""Number of positions before a cut whose loss is compared.

They attend to all earlier positions anyway, and more would only add rounding.
"""
_MIN_RISE = 1e-5
"""Rise of the loss, in nats per token, that suggests a leak. float32 rounds about ten times finer."""
_MIN_FALL = 0.1
"""Fall of the loss, in nats per token, that suggests a leak. Smaller falls are evidence of rounding."""
_PENALTY = 3
"""Amount by which a probe that suggests no leak lowers the score. A suspicious probe raises it by 1."""
_LEAK_SCORE = 24
"""Score at which a leak is reported.

With ``_PENALTY``, the tosses of a fair coin reach this score in fewer than one in a million checks.
"""
_MAX_PROBES = 128


def has_custom_code(model: TransformerConfig) -> bool:
    """Return whether a model runs code whose causality tokenmill's own tests do not cover."""
    return model.is_whole or bool(model.custom_layers)


def check_causality(config: TrainerConfig, step: int, learner: Learner, loader: Loader) -> None:
    """Check that a model with custom code is causal, using the samples of ``step``.

    All ranks must call it.

    Raises:
        ConfigError: the model reads later tokens. All ranks raise it.
    """
    model = learner.model
    samples = learner.samples_of(step)
    if not config.check_causality or not has_custom_code(model.config):
        return
    if learner.skipped.holds(step, samples):  # samples that the user skips may be unreadable
        return
    score = 0
    changes = []
    for probe in range(_MAX_PROBES):
        batches = _read_batches(model, loader, samples, probe, config.microbatch_size)
        seed = (step * _MAX_PROBES + probe) * model.layout.dp.size + model.layout.dp.rank
        change = _measure_change(model, batches, torch.Generator().manual_seed(seed))
        suggests_leak = change > _MIN_RISE or change < -_MIN_FALL
        if suggests_leak:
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
                "is intended, continue without the check: --set jobs.JOB.config.check_causality=false",
            )


def _read_batches(
    model: ParallelModel, loader: Loader, samples: range, probe: int, microbatch_size: int
) -> list[Batch]:
    """Return this rank's microbatches for a probe. Successive probes cycle through the step's samples."""
    dp = model.layout.dp
    min_microbatches = -(-_MIN_SEQUENCES // (microbatch_size * dp.size))  # rounded up
    num_local = microbatch_size * model.num_evaluated(min_microbatches)
    first = (probe * dp.size + dp.rank) * num_local
    indices = [samples[index % len(samples)] for index in range(first, first + num_local)]
    return [
        loader.batch(indices[start : start + microbatch_size])
        for start in range(0, num_local, microbatch_size)
    ]


def _measure_change(model: ParallelModel, batches: list[Batch], generator: torch.Generator) -> float:
    """Return how much replacing the tokens after a cut raises the loss before it, in nats per token.

    The result is equal on all ranks.
    """
    pairs = [_cut(_rotate(batch, generator), generator) for batch in batches]
    true_batches = [model.local(batch) for batch, _ in pairs]
    changed_batches = [model.local(batch) for _, batch in pairs]
    difference = all_reduce(
        model.evaluate(changed_batches) - model.evaluate(true_batches), model.layout.everyone
    )
    num_valid = torch.tensor(sum(batch.num_valid for batch in true_batches), device=model.device)
    return float(difference.item() / max(1, all_reduce(num_valid, model.layout.data).item()))


def _rotate(batch: Batch, generator: torch.Generator) -> Batch:
    """Rotate each row of a batch by a random distance. The document borders stay where they are.

    The sign test needs independent probes. A small batch that was used again unchanged would be rounded in
    the same way each time. If that happened to lower its loss, any other tokens after the cut would raise it.
    """
    num_rows, seq_len = batch.inputs.shape
    positions = (torch.arange(seq_len) + torch.randint(seq_len, (num_rows, 1), generator=generator)) % seq_len
    return replace(batch, inputs=batch.inputs.gather(1, positions), labels=batch.labels.gather(1, positions))


def _cut(batch: Batch, generator: torch.Generator) -> tuple[Batch, Batch]:
    """Cut each row at a random place, and return the batch with the true and with other tokens after it.

    In both batches only the labels just before the cut count. The last of these stays the true token, which a
    model that reads one token ahead then misses.
    """
    num_rows, seq_len = batch.inputs.shape
    cuts = torch.randint(1, max(2, seq_len), (num_rows, 1), generator=generator)
    distances = cuts - torch.arange(seq_len)  # positive before the cut
    labels = batch.labels.masked_fill((distances <= 0) | (distances > _NUM_COUNTED), IGNORED)
    random_tokens = batch.inputs.take(
        torch.randint(batch.inputs.numel(), batch.inputs.shape, generator=generator)
    )
    true_batch = replace(batch, labels=labels)
    return true_batch, replace(true_batch, inputs=batch.inputs.where(distances > 0, random_tokens))
