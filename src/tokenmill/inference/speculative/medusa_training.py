"""The job that trains Medusa heads on a frozen model (arXiv:2401.10774, section 2.2.1).

    checkpoint, tokens ──run──▶ heads

Head k learns to predict the token k + 1 positions ahead from the model's final hidden state. The result can
be given to ``--draft`` for speculative decoding.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Self

import numpy as np
import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest, checker
from tokenmill.executors.planning.shrinking import NUM_SMOKE_STEPS, SMOKE_SEQ_LEN
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine, task_engine
from tokenmill.inference.loading import checkpoint_engine
from tokenmill.inference.speculative.medusa import PREFIX, MedusaHeads
from tokenmill.kernels.adamw import AdamWConstants, Tensors, update_together
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box
from tokenmill.models.origins import check_model_inputs
from tokenmill.parallel.devices import threads
from tokenmill.run_folder.files.checkpoint_index import State, list_steps, step_folder
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.shards import TokenShard, open_shards

_LOSS_DECAY = 0.8
"""Weight of a head's loss relative to the previous head's."""
_BETA1 = 0.9
_BETA2 = 0.999
_MOMENTS = ("means", "squares")
"""The names of Adam's first and second moments, which are also their prefixes in a checkpoint."""


@dataclass(frozen=True, kw_only=True)
class MedusaConfig:
    """Options of the job that trains Medusa heads."""

    num_heads: int = 3
    """Number of heads. Each head predicts one token further ahead than the previous one."""
    num_steps: int = 1000
    """Optimizer steps."""
    batch_size: int = 8
    """Number of sequences per step."""
    seq_len: int = 512
    """Length of each sequence, in tokens."""
    learning_rate: float = 1e-3
    """Initial learning rate of Adam. It decays linearly to zero."""
    save_every_steps: int = 50
    """Steps between checkpoints."""
    seed: int = 0
    """Seed of the order of sequences."""
    engine: EngineConfig = field(default_factory=EngineConfig)
    """Device, dtype and threads of the frozen model. The heads are always trained in float32."""

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for a few small steps."""
        return replace(
            self,
            num_steps=min(self.num_steps, NUM_SMOKE_STEPS),
            batch_size=min(self.batch_size, 2),
            seq_len=min(self.seq_len, SMOKE_SEQ_LEN),
        )


@checker(check_model_inputs)
@role("draft_heads")
@ports(lambda _: Ports(needs=("checkpoint", "tokens"), gives=("heads",), packages=("torch",)))
def run(config: MedusaConfig, task: Task) -> None:
    """Train Medusa heads for speculative decoding, and write them to ``heads/``.

    The output is a checkpoint with only the heads. An interrupted job resumes from its last checkpoint.
    Inputs: ``checkpoint``, ``tokens``.

    Raises:
        ConfigError: a size is invalid, or the tokens come from another tokenizer than the model's.
        InputError: there are too few tokens.
        TaskStopped: a stop was requested. The heads are saved.
    """
    check_range(config, "num_heads", "num_steps", "batch_size", "save_every_steps", at_least=1)
    if config.engine.weights:
        raise ConfigError(
            "Medusa heads cannot be trained through a quantised output layer",
            where="engine.weights",
            got=config.engine.weights,
            fix="remove engine.weights; the trained heads work with the quantised model too",
        )
    options = task_engine(config.engine, task)
    source = tensor_files.open_pieces(task.inputs("checkpoint"))
    engine = checkpoint_engine(source, options, None, where="inputs.checkpoint", is_job=True)
    sha256 = engine.state.extra.get("tokenizer_sha256", "") if engine.state else ""
    shards = open_shards([piece.url for piece in task.inputs("tokens")], tokenizer_sha256=sha256)
    engine.first_step.task = task
    engine.check_first_step()
    training = _Training(config, task, engine, _Sequences(shards, config))
    with threads(options.num_threads):
        training.run()


class _Sequences:
    """The training sequences of all shards, shuffled each epoch in an order that the seed determines."""

    def __init__(self, shards: Sequence[TokenShard], config: MedusaConfig) -> None:
        self._config = config
        length = config.seq_len
        self._all = [
            (shard, start) for shard in shards for start in range(0, shard.num_tokens - length + 1, length)
        ]
        if not self._all or length < config.num_heads + 2:
            raise InputError(
                "no training sequence can be built: the shards or seq_len are too short",
                expected=f"a shard of {length} tokens, and seq_len {config.num_heads + 2} or more",
                got=f"{sum(shard.num_tokens for shard in shards)} tokens in {len(shards)} shards",
                fix="pass more documents, or set a smaller seq_len",
            )
        self._order = functools.lru_cache(maxsize=2)(self._order_of)

    def _order_of(self, epoch: int) -> list[int]:
        order = np.random.default_rng([self._config.seed, epoch]).permutation(len(self._all))
        return [int(index) for index in order]

    def batch(self, step: int) -> Tensor:
        """Return the token ids [B, S] of a step."""
        size = self._config.batch_size
        rows = []
        for number in range(step * size, (step + 1) * size):
            epoch, offset = divmod(number, len(self._all))
            shard, start = self._all[self._order(epoch)[offset]]
            rows.append(shard.read(start, start + self._config.seq_len).astype(np.int64))
        return torch.from_numpy(np.stack(rows))


class _Training:
    """The training loop of the heads, with their optimizer state and checkpoints."""

    def __init__(self, config: MedusaConfig, task: Task, engine: Engine, sequences: _Sequences) -> None:
        self._config = config
        self._task = task
        self._model = engine.model
        self._sequences = sequences
        self._device = engine.stage.device
        self._heads = MedusaHeads(config.num_heads, engine.model.config.hidden_size).to(self._device)
        self._parameters = dict(self._heads.named_parameters())
        self._moments = {
            kind: {name: torch.zeros_like(value) for name, value in self._parameters.items()}
            for kind in _MOMENTS
        }
        self._folder = storage.join(task.progress_url, "heads")

    def run(self) -> None:
        """Train, save and publish the heads."""
        config = self._config
        task = self._task
        step = self._restore()
        meter = task.progress_meter(done=step)
        while step < config.num_steps:
            loss = self._train_step(step)
            step += 1
            meter.update(f"step {step} of {config.num_steps}, loss {loss:.3f}", step, config.num_steps)
            is_stopped = task.stop_requested()
            if step % config.save_every_steps == 0 or step == config.num_steps or is_stopped:
                accuracies = ", ".join(f"{share:.0%}" for share in self._accuracy(step))
                task.log.info("step %d: loss %.3f, accuracy by head: %s", step, loss, accuracies)
                self._save(step)
            if is_stopped and step < config.num_steps:
                raise TaskStopped
        saved = tensor_files.open_folder(step_folder(self._folder, step))
        for name, url in saved.files.items():
            task.adopt(url, f"heads/{name}", sha256=saved.sha256_of(name))
        columns = ("head", "tokens ahead", "accuracy")
        rows = [(head, head + 1, f"{share:.1%}") for head, share in enumerate(self._accuracy(step), start=1)]
        task.report.table("Medusa heads", columns=columns, rows=rows)

    def _states(self, ids_bs: Tensor) -> Tensor:
        """Run the frozen model and the heads, and return the heads' hidden states [N, B, S, H]."""
        with torch.no_grad():
            model_states_bsh: Tensor = self._model(ids_bs)
        states_nth: Tensor = self._heads(model_states_bsh.flatten(0, 1).float())
        return states_nth.to(model_states_bsh.dtype).view(-1, *model_states_bsh.shape)

    def _train_step(self, step: int) -> float:
        """Run one optimizer step, and return the loss per token as a weighted average over the heads."""
        ids_bs = self._sequences.batch(step).to(self._device)
        states_nbsh = self._states(ids_bs)
        total = torch.zeros((), device=self._device)
        weights = [_LOSS_DECAY**offset for offset in range(len(states_nbsh))]
        # The first head predicts the token two positions ahead, so the offsets start at 2.
        for offset, (states_bsh, weight) in enumerate(zip(states_nbsh, weights, strict=True), start=2):
            labels_bs = ids_bs[:, offset:]
            loss = self._model.loss(states_bsh[:, :-offset].contiguous(), labels_bs.contiguous())
            total = total + loss * (weight / labels_bs.numel() / sum(weights))
        values = [*self._parameters.values()]
        gradients = torch.autograd.grad(total, values)
        means, squares = ([*self._moments[kind].values()] for kind in _MOMENTS)
        update_together(
            Tensors(
                masters=[value.detach() for value in values],
                means=means,
                squares=squares,
                gradients=[*gradients],
            ),
            _constants(step, self._config),
        )
        return float(total.detach())

    @torch.no_grad()
    def _accuracy(self, step: int) -> list[float]:
        """Return the top-1 accuracy of each head on the first sequence of the next batch."""
        ids_1s = self._sequences.batch(step)[:1].to(self._device)
        states_n1sh = self._states(ids_1s)
        accuracies = []
        for offset, states in enumerate(states_n1sh, start=2):
            predicted_1s = self._model.logits(states[:, :-offset]).argmax(dim=-1)
            accuracies.append(float((predicted_1s == ids_1s[:, offset:]).double().mean()))
        return accuracies

    def _save(self, step: int) -> None:
        """Save the heads, and delete older checkpoints. All but the last include the optimizer state."""
        tensors = {f"{PREFIX}{name}": value.detach() for name, value in self._parameters.items()}
        if step < self._config.num_steps:
            for kind, values in self._moments.items():
                tensors |= {f"{kind}.{name}": value for name, value in values.items()}
        folder = step_folder(self._folder, step)
        tokens_per_step = self._config.batch_size * self._config.seq_len
        sizes = {"num_heads": self._config.num_heads, "hidden_size": self._model.config.hidden_size}
        boxes = {name: Box.whole(value.cpu()) for name, value in tensors.items()}
        state = State(step=step, consumed_tokens=step * tokens_per_step, model=sizes, extra={})
        tensor_files.write_index(folder, state, [tensor_files.write_shard(folder, 0, boxes)])
        for saved_step in list_steps(self._folder):
            if saved_step != step:
                tensor_files.remove(step_folder(self._folder, saved_step))

    def _restore(self) -> int:
        """Load the newest checkpoint and return its step, or return 0 if there is none."""
        steps = list_steps(self._folder)
        if not steps:
            return 0
        saved = tensor_files.open_folder(step_folder(self._folder, steps[-1]))
        self._heads.load_state_dict(saved.tensors(PREFIX))
        if steps[-1] < self._config.num_steps:
            for kind, values in self._moments.items():
                for name, value in values.items():
                    value.copy_(saved.read(f"{kind}.{name}"))
        self._task.log.info("resuming from step %d", steps[-1])
        return steps[-1]


def _constants(step: int, config: MedusaConfig) -> AdamWConstants:
    """Return the Adam hyperparameters of a step."""
    return AdamWConstants(
        beta1=_BETA1,
        beta2=_BETA2,
        eps=1e-8,
        decay=0.0,
        learning_rate=config.learning_rate * (1 - step / config.num_steps),
        scale=1.0,
        mean_bias=1 - _BETA1 ** (step + 1),
        square_bias=1 - _BETA2 ** (step + 1),
    )
