"""Training steps and evaluation for the methods that learn from stored answers.

SFT, DPO and reward modelling each create an ``Offline`` with their own objective, and pass it to
``alignment.loop.train``. ``Offline`` resolves the ``auto`` options, decides which examples each step takes,
and evaluates the held-out examples.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from tokenmill.alignment.configs import OfflineConfig, TuningConfig
from tokenmill.alignment.examples import Example, Kind, Order, cut_batches
from tokenmill.alignment.model import ExampleModel, Loss, MeanLikelihood, Terms
from tokenmill.alignment.positions import find_origin
from tokenmill.alignment.session import Session
from tokenmill.alignment.updater import Updater
from tokenmill.alignment.verdict import probes
from tokenmill.alignment.verdict.answers import probe_answers
from tokenmill.alignment.verdict.assessor import Subject
from tokenmill.alignment.verdict.evidence import Probes
from tokenmill.alignment.verdict.scores import (
    CHOSEN_LOSS,
    PREFERENCE,
    Scores,
    finite_values,
    number_questions,
)
from tokenmill.alignment.weights import Role
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError
from tokenmill.parallel.collectives import gather_objects
from tokenmill.parallel.devices import takes_gpu_paths
from tokenmill.run_folder.files.checkpoint_index import SCHEDULE_COUNTER, State
from tokenmill.training.parallel_model import evaluation_mode

Objective = Callable[[ExampleModel, Sequence[Example]], tuple[Sequence[Example], Loss]]
"""A function that takes the model and a batch, and returns the examples to run and their loss."""
_MEASURED_EXAMPLES = 500
"""Number of examples that are read to estimate the mean example length."""


class Offline:
    """A ``Method`` that learns from stored answers.

    Args:
        config: the training options.
        session: this rank's session.
        kind: the kind of examples to train on.
        role: the model's role, such as its kind of output layer.
        objective: builds the loss of a batch.
        name: the method's name, for the model card.
    """

    def __init__(
        self,
        config: TuningConfig,
        session: Session,
        kind: Kind,
        role: Role,
        objective: Objective,
        name: str = "fine-tuning",
    ) -> None:
        self._session = session
        self._task = session.task
        self._objective = objective
        self._train = session.examples("train", kind, is_collective=True)
        self._heldout = session.examples("heldout", kind)
        self._model = session.model(replace(role, learns=True, lora=config.lora))
        # The total of examples drawn after each step. It stays empty if all steps have batch_size examples.
        self._num_drawn: Sequence[int] = ()
        self._order: Order | None = None
        self._list_repeated: Callable[[int], list[int]] = lambda _: []
        # Resolve the token limit and the ``auto`` options. A resumed run keeps its earlier choices.
        limited = config
        lengths: list[int] = []
        is_by_length = config.batch_option != "batch_size"
        max_tokens = self._train.find_max_tokens() if config.batch_option == "batch_sequences" else 0
        if isinstance(config, OfflineConfig) and (config.max_total_tokens or is_by_length):
            lengths = self._read_lengths(of_all=is_by_length)
            limited = config.within_tokens(len(self._train), sum(lengths) / len(lengths), max_tokens)
        self._config = limited.chosen(len(self._train), self._model.config.hidden_size)
        start = session.read_start()
        self._config = _with_earlier_choices(self._config, config, start)
        # Count the steps. If they differ in size, also compute which examples each step takes.
        self.origin = find_origin(config, start, len(self._train), lambda: self._read_lengths(of_all=True))
        self.num_steps = self._count_steps()
        if isinstance(config, OfflineConfig) and (is_by_length or config.last_batch_multiple):
            if config.batch_tokens:
                self._num_drawn = self._count_drawn(lengths, config.batch_tokens)
            else:
                self._pack(lengths if is_by_length else [1] * len(self._train), max_tokens, config)
            self.num_steps = len(self._num_drawn) - 1
        overlap = takes_gpu_paths(self._model.device)
        self.updaters = [Updater(self._model, self._config, self.num_steps, overlap=overlap)]
        self.state: dict[str, Any] = {}
        self.scores: Scores | None = None
        self.subject = Subject(method=name, config=self._config, train=self._train, heldout=self._heldout)
        if self._config != config and self._task.rank == 0:
            self._report_choice()
        if config.heldout_examples and not len(self._heldout) and self._task.rank == 0:
            text = (
                "no row is held out, so the training run has no validation loss; add rows, or raise "
                "--validation-share"
            )
            self._task.alert("no_heldout", text, key=self._task.job_url.rpartition("/")[2])

    def _count_steps(self) -> int:
        config = self._config
        if not self.origin.step:
            return config.steps_for(len(self._train))
        return self.origin.count_steps(config, len(self._train), size=config.batch_size)

    def _read_lengths(self, *, of_all: bool) -> list[int]:
        """Return the token counts of a sample of the training examples, or of all with ``of_all``.

        The ranks share the work of reading all examples.
        """
        if not of_all:
            return [example.num_tokens for example in self._train.spread(_MEASURED_EXAMPLES)]
        everyone = self._session.world.everyone
        size = -(-len(self._train) // everyone.size)
        local_lengths = self._train.read_lengths(everyone.rank * size, (everyone.rank + 1) * size)
        return [length for part in gather_objects(local_lengths, everyone) for length in part]

    def _pack(self, lengths: list[int], max_tokens: int, config: OfflineConfig) -> None:
        """Plan steps that never cross the end of an epoch, as packed sequences require."""
        from tokenmill.alignment.packed_batches import PackedBatches  # deferred: packing is rarely used

        packed = PackedBatches(lengths, max_tokens, replace(config, batch_size=self._config.batch_size))
        if config.batch_sequences:
            self._task.log.info(
                "packed into %d sequences of at most %d tokens", packed.num_sequences, max_tokens
            )
        num_steps = config.num_steps or packed.count_steps(self._config.num_epochs)
        self._num_drawn = packed.count_drawn(num_steps)
        self._order = packed.order
        self._list_repeated = packed.list_repeated

    def _count_drawn(self, lengths: Sequence[int], batch_tokens: int) -> Sequence[int]:
        """Return the total of examples drawn after each step from 0 to the last, with ``batch_tokens``."""
        config = self._config
        origin = self.origin
        counts = [0] * origin.step  # placeholders for past steps, which had another batch size
        future_counts = cut_batches(lengths, batch_tokens, config.seed, first=origin.num_drawn)
        for step, count in enumerate(future_counts, origin.step):
            counts.append(count)
            if config.num_steps:
                is_last = step >= config.num_steps
            else:
                is_last = count >= config.num_epochs * len(lengths)
            if is_last:
                break
        return counts

    def report_reads(self, step: int) -> None:
        """Report how many passes over each weighted source have been made after ``step``."""
        if weights := self._heldout.origin.get("source_weights"):
            # deferred: most rows have no weights
            from tokenmill.training.samples.source_use import WeightedUse, report_sources

            passes = self._count_before(step + 1) / len(self._train)
            num_rows = self._heldout.origin.get("source_rows", {})
            uses = {name: WeightedUse(weight, passes, num_rows.get(name)) for name, weight in weights.items()}
            report_sources(self._task, uses)

    def _report_choice(self) -> None:
        """Log and report the batch size, epochs, steps and learning rate that were chosen."""
        config = self._config
        count = len(self._train)
        heldout = f", and {len(self._heldout):,} held out" if len(self._heldout) else ""
        batch = f"{config.batch_option} {getattr(config, config.batch_option)}"
        if self._num_drawn:
            mean = self._num_drawn[-1] / self.num_steps
            batch += f" (a mean of {mean:,.1f} examples)"
        epochs = "" if config.num_steps else f"num_epochs {config.num_epochs}, "
        text = (
            f"{count:,} examples{heldout}: {batch}, {epochs}"
            f"{self.num_steps:,} steps, learning_rate {config.learning_rate:g}"
        )
        self._task.log.info("%s", text)
        self._task.report.note(f"Options of {self._task.job.name}", text)

    def _draw(self, step: int) -> list[Example]:
        """Return all examples of a step."""
        start = self._count_before(step)
        batch = self._train.draw(start, self._count_before(step + 1), self._config.seed, self._order)
        if repeated := self._list_repeated(step):
            batch += self._train.read(repeated)
        return batch

    def _count_before(self, step: int) -> int:
        """Return the number of examples that are drawn before a step."""
        if self._num_drawn:
            return self._num_drawn[step - 1]
        return self.origin.find_start(step, size=self._config.batch_size)

    def step(self, step: int) -> dict[str, Any]:
        """Train on the batch of ``step``, and return the metrics."""
        batch = self._draw(step)
        with self._task.doing("learning", f"step {step}", measure_work(batch)):
            metrics = self._model.run(*self._objective(self._model, batch), learn=True)
            return self.updaters[0].update(step, metrics)

    def evaluate(self) -> dict[str, float]:
        """Return the held-out metrics, and store the score of each row in ``scores``."""
        if not (batch := self._heldout.spread(self._config.heldout_examples)):
            return {}
        with evaluation_mode(self._model.chunks):
            run_examples, loss = self._objective(self._model, batch)
        meter = self._task.progress_meter()
        num_done = 0

        def measure(number: int, outputs: Sequence[Tensor]) -> Terms:
            nonlocal num_done
            # The other data parallel ranks measure as many rows meanwhile.
            num_done = min(num_done + self._model.layout.dp.size, len(run_examples))
            # No time left is reported, since it would be shown as that of the whole job.
            meter.update(f"measuring the held-out loss, {num_done:,} of {len(run_examples):,} rows")
            return {**loss(number, outputs), **self._measure_row(batch, number, outputs)}

        sums, shares = probes.run_by_row(self._model, run_examples, measure)
        meter.finish("measured the held-out loss")
        metrics = {name: value for name, value in sums.items() if name not in (PREFERENCE, CHOSEN_LOSS)}
        if len(run_examples) != len(batch):  # a user's objective whose terms are not those of the rows
            if self._config.keep_best or self._config.early_stopping_patience:
                raise ConfigError(
                    "keep_best and early stopping need an objective with one term for each held-out row",
                    where=f"job {self._task.job.name}",
                    expected=f"{len(batch)} examples from the objective",
                    got=str(len(run_examples)),
                    fix="remove keep_best and early_stopping_patience",
                )
            return metrics | {"examples": len(batch)}
        # ``shares`` has each row's contribution to a mean over the batch. Divide by the row's relative weight
        # to get the row's own value.
        is_by_token = isinstance(loss, MeanLikelihood)
        weights = [float(example.answers[0].num_scored) if is_by_token else 1.0 for example in batch]
        total = sum(weights)
        values = {
            name: finite_values(
                [share * total / weight for share, weight in zip(row_shares, weights, strict=True)]
            )
            for name, row_shares in shares.items()
        }
        metric = "accuracy" if "accuracy" in values else "loss"
        self.scores = Scores(values=values, metric=metric, weights=weights, questions=number_questions(batch))
        return metrics | {"examples": len(batch)}

    def _measure_row(self, _batch: Sequence[Example], _number: int, _outputs: Sequence[Tensor], /) -> Terms:
        """Return extra terms of a held-out row, which only the verdict reads. Subclasses override this."""
        return {}

    def probe(self, model: ExampleModel | None = None) -> Probes:
        """Collect further evidence for the verdict, such as the model's answers to held-out questions."""
        model = model or self._model
        if model.role.head != "tokens":
            return Probes()
        local_probes = probe_answers(self._session, model, self._heldout, self._config)
        evidence = self._session.on_first(lambda: local_probes)  # one replica alone may have failed to sample
        if evidence.right or self._heldout.kind != "conversations":
            return evidence
        batch = self._heldout.spread(self._config.heldout_examples)
        if not (swapped := probes.swap_questions(batch)):
            return evidence
        scores = probes.score_likelihood(model, swapped)
        return replace(evidence, swapped=replace(scores, questions=number_questions(batch)))


def measure_work(batch: Sequence[Example]) -> int:
    """Return a batch's cost for the hang watchdog: the sum of its squared lengths, as for attention."""
    return sum(example.num_tokens**2 for example in batch)


def _with_earlier_choices(chosen: TuningConfig, written: TuningConfig, start: State | None) -> TuningConfig:
    """Return the config with the ``auto`` values that the checkpoint ``start`` was trained with.

    ``chosen`` is the resolved config, and ``written`` is the config as the user wrote it. This keeps the
    learning rate and the number of epochs stable when other options have changed.
    """
    if start is None:
        return chosen
    earlier_options = start.extra["config"]
    current_options = plain(written)
    keys = ["learning_rate"]
    if earlier_options.get("max_total_tokens") == current_options.get("max_total_tokens"):
        keys.append("num_epochs")
    earlier_choices = start.extra["counters"].get(SCHEDULE_COUNTER, {})  # a checkpoint may lack it
    kept = {
        key: earlier_choices[key]
        for key in keys
        if key in earlier_choices and earlier_options.get(key) == current_options[key] == "auto"
    }
    return replace(chosen, **kept)
