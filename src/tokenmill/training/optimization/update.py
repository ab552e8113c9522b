"""The end of a training step: compute the gradient norm, ask the guard, clip, and update the weights.

Pretraining (``Learner``) and alignment both use ``GuardedOptimizer`` for this. It also assigns the user's
per-parameter rules to the optimizer, and reports their effect.
"""

import logging
import math
import pkgutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import Group, gather_objects
from tokenmill.parallel.data_parallel import GradientBuckets
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.training.optimization.clipping import all_names, clip_scale, gradient_norm
from tokenmill.training.optimization.guard import Guard, GuardConfig, Verdict
from tokenmill.training.optimization.optimizer import DEFAULT_PEAK_RATE, AdamW, rule_for
from tokenmill.training.optimization.optimizer_config import (
    DEFAULTS_KEY,
    VECTORS_DO_NOT_DECAY,
    OptimizerConfig,
    ParameterRule,
)
from tokenmill.training.optimization.rules import FROZEN_ROUTERS, RuleMatcher
from tokenmill.training.optimization.table import entry_of

_log = logging.getLogger("tokenmill.training")

_RULES_KEY = "matches_published_names"
CURRENT_RULES = {_RULES_KEY: True}
"""Entry in a checkpoint's counters which says that optimizer rules have their current meaning.

That is, rules also match Hugging Face names, their factors multiply muP's, and a rule that applies to no
parameter is an error. A run whose checkpoint lacks the entry keeps the factors with which it started.
"""


def with_current_rules(
    counters: Mapping[str, Any], before: Mapping[str, Any], now: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a checkpoint's counters, with ``CURRENT_RULES`` added if the optimizer rules have changed.

    ``before`` has the options of the checkpoint and ``now`` those of the continuing run, as plain values.
    """
    rules_before = before.get("optimizer", {}).get("rules")
    rules_now = now.get("optimizer", {}).get("rules")
    return dict(counters) if rules_before == rules_now else {**counters, **CURRENT_RULES}


def build_optimizer(chunks: Sequence[GradientBuckets], config: OptimizerConfig, everyone: Group) -> AdamW:
    """Build the optimizer for a rank's chunks of the model. All ranks must call it.

    Raises ConfigError if a custom optimizer class cannot be used.
    """
    rows = {name: part for buckets in chunks for name, part in buckets.rows.items()}
    optimizer: AdamW = pkgutil.resolve_name(entry_of(config).builder)(rows, config, everyone)
    return optimizer


class GuardedOptimizer:
    """An optimizer that clips its gradients and takes only the steps that a guard allows.

    All ranks must construct it and call ``step``.

    Args:
        chunks: gradient buckets of this rank's chunks of the model.
        config: the optimizer's options, including the maximum gradient norm.
        guard: handling of non-finite steps, outliers and loss spikes.
        everyone: the group of all ranks.
        model: the model's config, for matching and checking custom rules. With None they are not checked.
        mup: rules whose factors of learning rate and eps multiply those of custom rules.
        peak_learning_rate: the schedule's peak, with which a ``torch.optim`` class is constructed.

    Attributes:
        optimizer: the optimizer that the config names, with its state.
        guard: judges each step.
    """

    def __init__(
        self,
        chunks: Sequence[GradientBuckets],
        config: OptimizerConfig,
        guard: GuardConfig,
        everyone: Group,
        *,
        model: TransformerConfig | None = None,
        mup: Sequence[ParameterRule] = (),
        peak_learning_rate: float = DEFAULT_PEAK_RATE,
    ) -> None:
        self._chunks = chunks
        self._max_norm = config.max_gradient_norm
        self._everyone = everyone
        self.guard = Guard(guard)
        self._rules = config.rules
        # The model is needed only to match custom rules, so None means that there are none to assign.
        self._model = None if config.rules == VECTORS_DO_NOT_DECAY else model
        self._mup = mup
        self._has_current_rules = True
        # ``DEFAULTS_KEY`` matters only to an optimizer class and to a whole model.
        self._records_defaults = "." in config.kind or (model is not None and model.is_whole)
        self._has_assigned_rules = False
        self._frozen: set[str] = set()
        # Custom rules are assigned at the first step, since their meaning depends on the restored checkpoint.
        initial = config if self._model is None else replace(config, rules=VECTORS_DO_NOT_DECAY)
        self.optimizer = build_optimizer(chunks, initial, everyone)
        self.optimizer.peak_learning_rate = peak_learning_rate
        self._names = all_names((name for buckets in chunks for name in buckets.rows), everyone)

    def step(
        self,
        step: int,
        *,
        loss: float,
        learning_rate: float,
        weight_decay: float,
        bad_ranks: Sequence[int] = (),
    ) -> tuple[Verdict, float]:
        """Update this rank's rows with the reduced gradients, if the guard accepts the step.

        The caller shares the updated rows with the other ranks.

        Args:
            step: number of the step, from 1.
            loss: mean loss of the global batch, the same on all ranks.
            learning_rate: the learning rate of this step.
            weight_decay: the weight decay of this step.
            bad_ranks: ranks whose own loss is not finite, for the error message.

        Returns:
            The guard's verdict, and the gradient norm before clipping.

        Raises:
            ConfigError: a rule applies to no parameter, or it is unclear what it freezes.
            TrainingError: too many bad steps.
            GangError: a rank is lost.
        """
        if self._model is not None and not self._has_assigned_rules:
            self._assign_rules(self._model, _log, "jobs.JOB.config")
        counted = {
            name: value
            for buckets in self._chunks
            for name, value in buckets.counted().items()
            if name not in self._frozen
        }
        norm = gradient_norm(counted, self._everyone, self._names)
        verdict = self.guard.judge(step=step, loss=loss, norm=norm, ranks=bad_ranks)
        if verdict == "take":
            gradients = {name: value for buckets in self._chunks for name, value in buckets.gradients.items()}
            scale = clip_scale(norm, self._max_norm)
            self.optimizer.step(
                gradients, learning_rate=learning_rate, weight_decay=weight_decay, scale=scale
            )
        return verdict, norm

    def start(self, task: Task, *, has_new_tokens: bool) -> None:
        """Assign the custom rules before the first step, and log and report their effect.

        All ranks must call it, after ``restore``. If it is not called, the first step assigns the rules and
        only logs their effect.

        Raises:
            ConfigError: a rule applies to no parameter, or it is unclear what it freezes.
        """
        if self._model is None:
            return
        prefix = f"jobs.{task.job.name}.{role_of_entry(task.job.entry).options_key}"
        warnings, frozen_note = self._assign_rules(
            self._model, task.log, prefix, has_new_tokens=has_new_tokens
        )
        if self._everyone.rank != 0:
            return
        task.report.warn(f"Warnings of the optimizer of {task.job.name}", *warnings)
        if frozen_note:
            task.report.note(f"Options of the optimizer of {task.job.name}", frozen_note)

    def _assign_rules(
        self, model: TransformerConfig, log: logging.Logger, prefix: str, *, has_new_tokens: bool = False
    ) -> tuple[list[str], str]:
        """Check the custom rules against the parameters of all ranks, and assign a rule to each parameter.

        Returns:
            The warnings for a report, and a sentence on the frozen parameters, empty if there are none.
        """
        if not self.optimizer.has_current_defaults:
            self._rules = tuple(rule for rule in self._rules if rule is not FROZEN_ROUTERS)
        matcher = RuleMatcher(self._rules, model, takes_published=self._has_current_rules)
        mup_rules = self._mup if self._has_current_rules else ()

        def choose(name: str, num_dims: int) -> ParameterRule:
            rule = matcher.rule_for(name, num_dims)
            if not mup_rules:
                return rule
            mup_rule = rule_for(mup_rules, name, num_dims)
            rate_factor = rule.learning_rate_factor * mup_rule.learning_rate_factor
            return replace(
                rule, learning_rate_factor=rate_factor, eps_factor=rule.eps_factor * mup_rule.eps_factor
            )

        # Collect the trainable parameters of all ranks.
        rows = {name: part for buckets in self._chunks for name, part in buckets.rows.items()}
        local_shapes = {part.stored_name: tuple(part.placement.shape) for part in rows.values()}
        shapes = {
            name: shape
            for rank_shapes in gather_objects(local_shapes, self._everyone)
            for name, shape in rank_shapes.items()
        }
        trainable_dims = {name: len(shape) for name, shape in shapes.items()}

        # Check the rules, choose one for each parameter, and log the effect.
        warnings = matcher.review(has_new_tokens=has_new_tokens, prefix=prefix)
        warnings += matcher.check(trainable_dims, is_strict=self._has_current_rules)
        rules = {name: choose(name, num_dims) for name, num_dims in trainable_dims.items()}
        if self._mup and not mup_rules:
            warnings.append(
                "this run began with optimizer.rules in place of muP's factors, and keeps that setting"
            )
        frozen_note = _describe_frozen(rules, shapes)
        if self._everyone.rank == 0:
            for warning in warnings:
                log.warning("%s", warning)
            if frozen_note:
                log.info("%s", frozen_note)

        self.optimizer.assign_rules(lambda name, _: rules[name])
        self._frozen = {name for name, part in rows.items() if rules[part.stored_name].frozen}
        self._has_assigned_rules = True
        return warnings, frozen_note

    def counters(self) -> dict[str, Any]:
        """Return the optimizer's and the guard's non-tensor state, for a checkpoint."""
        counters = {"num_updates": self.optimizer.num_updates, "guard": self.guard.counters()}
        if self._records_defaults and self.optimizer.has_current_defaults:
            counters[DEFAULTS_KEY] = True
        if self._model is not None and self._has_current_rules:
            return counters | CURRENT_RULES
        return counters

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Load the state that ``counters`` returned."""
        self.optimizer.num_updates = int(counters["num_updates"])
        self.guard.restore(counters["guard"])
        self._has_current_rules = bool(counters.get(_RULES_KEY))
        self.optimizer.has_current_defaults = DEFAULTS_KEY in counters or not self._records_defaults


def _describe_frozen(rules: Mapping[str, ParameterRule], shapes: Mapping[str, Sequence[int]]) -> str:
    sizes = {name: math.prod(shape) for name, shape in shapes.items()}
    frozen = [size for name, size in sizes.items() if rules[name].frozen]
    if not frozen:
        return ""
    return (
        f"optimizer.rules freeze {sum(frozen):,} of {sum(sizes.values()):,} trainable parameters, "
        f"in {len(frozen):,} of {len(sizes):,} tensors"
    )
