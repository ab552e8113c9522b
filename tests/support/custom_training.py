"""Custom classes, good and bad; a training with them, and the same in plain torch."""

import pkgutil
from dataclasses import dataclass, field
from typing import Any

import torch
from own_ideas.training import Lion
from torch.nn import functional
from training_programs import CONFIG, Outcome, train

from tokenmill.config.values import Place, build, plain
from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.models.parameter_shapes import is_hidden_matrix
from tokenmill.models.parameters import initialise, set_dtype
from tokenmill.models.transformer import Transformer
from tokenmill.tokens.shards import open_shards
from tokenmill.training.custom.losses import Outputs
from tokenmill.training.loader import Loader
from tokenmill.training.schedules.lr import learning_rate
from tokenmill.training.streams import TokenStream
from tokenmill.training.trainer_config import TrainerConfig


def config_of(**values: Any) -> TrainerConfig:
    """The tests' training with other values, built as from a recipe."""
    short = {"num_steps": 4, "batch_size": 4, "heldout_every_steps": 4}
    return build(
        TrainerConfig, plain(CONFIG) | short | values, Place("mine.yaml", ("jobs", "train", "config"))
    )


def train_with(rank: int, folder: str, inputs: Any, values: Any, stop_after: int, world_size: int) -> Outcome:
    """Run the trainer as one rank; it takes plain values, as a worker does."""
    stops = {0: stop_after} if stop_after else {}
    return train(rank, folder, inputs, config_of(**values), f"a{stop_after}", stops, world_size)


def plain_torch(config: TrainerConfig, urls: list[str], after_step: Any = None) -> dict[str, torch.Tensor]:
    """The weights after a loop over whole batches, with nothing of the trainer but data and rates.

    ``after_step`` gets the model, and the gradients before clipping.
    """
    model = set_dtype(Transformer(config.model), torch.float64)
    initialise(model, seed=config.seed)
    stream = TokenStream(open_shards(urls), seq_len=config.seq_len, mask_document_starts=True)
    loader = Loader({"tokens": stream}, weights={"tokens": 1}, seed=config.seed)
    weights = dict(model.named_parameters())
    optimizers = _optimizers(config, weights)
    for optimizer in optimizers:
        getattr(optimizer, "train", list)()
    for step in range(1, config.num_steps + 1):
        batch = loader.batch(range((step - 1) * config.batch_size, step * config.batch_size))
        _loss(config, model, batch, step).backward()
        gradients = {name: value.grad.clone() for name, value in weights.items()}
        torch.nn.utils.clip_grad_norm_(weights.values(), config.optimizer.max_gradient_norm)
        for optimizer in optimizers:
            for group in optimizer.param_groups:
                group["lr"] = learning_rate(config.learning_rates(), config.consumed_tokens(step))
            optimizer.step()
            optimizer.zero_grad()
        if after_step is not None:
            with torch.no_grad():
                after_step(model, gradients)
    for optimizer in optimizers:
        getattr(optimizer, "eval", list)()
    return {name: value.detach() for name, value in weights.items()}


def _optimizers(config: TrainerConfig, weights: dict[str, Any]) -> list[torch.optim.Optimizer]:
    chosen = config.optimizer

    def groups(names: list[str]) -> list[dict[str, Any]]:
        decay = 0.0 if chosen.withholds_decay and names == own else chosen.weight_decay
        decays = [decay if weights[name].dim() > 1 else 0.0 for name in names]
        more = chosen.group_options or {}
        return [
            {"params": [weights[name]], "weight_decay": d, **more}
            for name, d in zip(names, decays, strict=True)
        ]

    own = [
        name for name in weights if chosen.applies_to == "all" or is_hidden_matrix(name, weights[name].shape)
    ]
    own = [] if chosen.kind == "adamw" else own
    others = [name for name in weights if name not in own]
    optimizers = [torch.optim.AdamW(groups(others), betas=(0.9, 0.95))] if others else []
    if own:
        cls = pkgutil.resolve_name(chosen.kind)
        required = {"weight_decay": 0.0} if issubclass(cls, Lion | Remembering) else {}
        optimizers.append(
            cls(groups(own), lr=config.schedule.peak_learning_rate, **required, **(chosen.options or {}))
        )
    return optimizers


def _loss(config: TrainerConfig, model: Transformer, batch: Any, step: int) -> torch.Tensor:
    hidden = model(batch.inputs)
    logits = model.logits(hidden)
    is_valid = batch.labels != IGNORED
    outputs = Outputs(
        hidden=hidden,
        inputs=batch.inputs,
        labels=batch.labels.clamp(min=0),
        is_valid=is_valid,
        step=step,
        compute_logits=lambda: logits,
    )
    total = config.cross_entropy_weight * functional.cross_entropy(logits[is_valid], batch.labels[is_valid])
    return total + sum(loss.loss(outputs)[is_valid].mean() for loss in config.losses)


class Whitened(torch.optim.Optimizer):
    """Needs whole matrices, and has state of every sort: other shapes, a list, numbers, one in its group."""

    def __init__(self, params, lr=0.1, weight_decay=0.0, decay=0.5):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay, "decay": decay})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            group["count"] = group.get("count", 0) + 1
            for weight in group["params"]:
                gradient, state = weight.grad.reshape(len(weight), -1), self.state[weight]
                old = state.get("grams", [0.0, 0.0])
                new = [gradient @ gradient.T, gradient.T @ gradient]
                state["grams"] = [group["decay"] * a + b for a, b in zip(old, new, strict=True)]
                state["length"] = state.get("length", 0.0) + float(gradient.norm())
                update = (state["grams"][0] @ gradient @ state["grams"][1] + gradient).view_as(weight)
                weight.data = weight - group["lr"] * update / (1 + state["length"]) / group["count"]


class HiddenCount(Lion):
    def step(self):
        vars(self).setdefault("calls", []).append(1)
        self.param_groups[0]["lr"] /= len(self.calls)
        super().step()


class HiddenPeriod(Lion):
    """Its hidden state acts only after a period that is among its options."""

    def __init__(self, params, lr, weight_decay, period=40):
        super().__init__(params, lr, weight_decay)
        self.period, self.calls = period, []

    def step(self):
        self.calls.append(1)
        if len(self.calls) % self.period:
            super().step()


class Remembering(torch.optim.Optimizer):
    """Remembers its first rate, counts in an attribute, and changes a value of its group only late."""

    def __init__(self, params, lr, weight_decay):
        super().__init__(params, {"lr": lr, "first_lr": lr, "weight_decay": weight_decay, "boost": 1})
        self.count = 0

    @torch.no_grad()
    def step(self):
        self.count += 1
        for group in self.param_groups:
            for weight in group["params"]:
                weight.mul_(1 - group["weight_decay"] * group["lr"] / group["first_lr"])
                weight.sub_(weight.grad, alpha=group["lr"] * group["boost"] / self.count)
            if self.count == 2:
                group["boost"] = 2.5


class Extrapolating(Lion):
    @torch.no_grad()
    def step(self, closure=None):
        super().step()
        if closure is not None:
            closure()


class FalselyElementwise(Whitened):
    is_elementwise = True


class GlobalNorm(Lion):
    def step(self):
        self.param_groups[0]["lr"] /= sum(float(each.grad.norm()) for each in self.param_groups[0]["params"])
        super().step()


class LateState(torch.optim.SGD):
    def step(self):
        for weight in self.param_groups[0]["params"]:
            self.state[weight]["late" if self.state[weight] else "early"] = 1


class Raising(Lion):
    def step(self):
        raise KeyError("in the optimizer")


@dataclass(frozen=True, kw_only=True)
class Focal:
    """Replaces the cross-entropy, and reads the hidden states too."""

    gamma: float = 2.0

    def loss(self, outputs):
        logprobs = outputs.logits.log_softmax(-1).gather(-1, outputs.labels[..., None])[..., 0]
        return -((1 - logprobs.exp()) ** self.gamma) * logprobs + outputs.hidden.abs().mean(-1) / outputs.step


@dataclass(frozen=True, kw_only=True)
class BadLoss:
    fault: str
    calls: list[int] = field(default_factory=list)

    def loss(self, outputs):
        losses = outputs.logits.logsumexp(-1)
        if self.fault == "state":
            self.calls.append(1)
        if self.fault == "raises":
            raise KeyError("in the loss")
        wrong = {"mean": losses.mean(), "detached": losses.detach(), "positions": losses.cumsum(1)}
        wrong["rows"] = losses * (losses >= losses.median())
        wrong["count"] = losses / outputs.is_valid.sum()
        wrong["largest"] = losses / losses.max()
        wrong["first"] = losses * (outputs.inputs > outputs.inputs[0])
        return wrong.get(self.fault, losses)


@dataclass(frozen=True, kw_only=True)
class SeededMask:
    def loss(self, outputs):
        generator = torch.Generator().manual_seed(outputs.step)
        return outputs.hidden.square().mean(-1) * torch.rand(outputs.labels.shape, generator=generator)


@dataclass(frozen=True, kw_only=True)
class CombinesRows(BadLoss):
    combines_rows = True


def unit_rows(_name, values):
    return functional.normalize(values, dim=-1)


@dataclass(frozen=True, kw_only=True)
class UnitRows:
    """Normalises the rows of the matrices that tensor parallelism cuts, and reports the gradients."""

    names: str = r"mlp\.down|embed"

    def before_update(self, step, state):
        return step.gradient_sums(lambda _name, values: values.square().sum())

    def after_step(self, step, state):
        step.edit_weights(unit_rows, self.names)


@dataclass(frozen=True, kw_only=True)
class WholeReader:
    def after_step(self, step, state):
        summed = step.weight_sums(lambda _name, values: values.square().sum())["embed.weight"] ** 0.5
        with step.model.whole_weights():
            return {"whole": next(step.model.chunks[0].parameters()).norm(), "summed": summed}

    before_update = after_step


@dataclass(frozen=True, kw_only=True)
class DirectEdit:
    how: str

    def before_update(self, step, state):
        weight = step.model.chunks[0].get_parameter("norm.weight")
        if self.how == "gathered":
            with step.model.whole_weights():
                weight.data.neg_()
        elif self.how == "assigned":
            weight.data = weight.data * 2
        else:
            weight.fill_(2)


@dataclass(frozen=True, kw_only=True)
class Swap:
    """Swaps two rows or columns, which keeps the norm and the sum."""

    dim: int

    def before_update(self, step, state):
        weight = step.model.chunks[0].get_parameter("layers.0.mlp.up.weight").data.movedim(self.dim, 0)
        weight[[0, 1]] = weight[[1, 0]]

    def after_step(self, step, state):
        pass


@dataclass(frozen=True, kw_only=True)
class BadCallback:
    fault: str
    calls: list[int] = field(default_factory=list)

    def after_step(self, step, state):
        if self.fault == "field":
            self.calls.append(1)
        if self.fault == "raises":
            raise KeyError("in the callback")
        state["kept"] = {"tensor": torch.ones(1), "rank": step.rank}.get(self.fault)
        return {"text": "no number"} if self.fault == "text" else None


@dataclass(kw_only=True)
class NotFrozen:
    def after_step(self, step, state):
        self.last = step


@dataclass(frozen=True, kw_only=True)
class Negative:
    def factor(self, done, warmup):
        return 0.9 - done

    def loss(self):
        return 0


@dataclass(frozen=True, kw_only=True)
class Sigmoid:
    """DPO, written anew."""

    beta: float
    per_token: bool = False

    def loss(self, chosen, rejected):
        return (
            chosen.logprobs
            if self.per_token
            else functional.softplus(self.beta * (rejected.ratio - chosen.ratio))
        )


@dataclass(frozen=True, kw_only=True)
class Simpo:
    needs_reference = False

    def loss(self, chosen, rejected):
        return functional.softplus(0.5 - 0.1 * (chosen.logprobs.mean() - rejected.logprobs.mean()))


@dataclass(frozen=True, kw_only=True)
class FalselyFree(Sigmoid):
    needs_reference = False
