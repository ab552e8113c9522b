"""Match each parameter with its optimizer rule, and check the rules for mistakes.

A rule's regular expression is searched in tokenmill's own name for a parameter, or in its *published* name,
which is its name in a Hugging Face folder. The trainer uses ``RuleMatcher`` before the first step, and the
plans of pretraining and alignment use it to find rules that would have no effect.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from tokenmill.errors import ConfigError, FormatError
from tokenmill.models.huggingface.families import tensor_table
from tokenmill.models.huggingface.router_losses import has_unbalanced_routers
from tokenmill.models.parameter_shapes import block_pieces, end_pieces
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.optimization.optimizer_config import (
    VECTORS_DO_NOT_DECAY,
    OptimizerConfig,
    ParameterRule,
)

_SIZED_HEAD = r"^head\.weight$"
"""The ``names`` of the rule that ``scaling_rules`` adds for the output layer, which a tied model lacks."""
_PEFT_FACTORS = {"lora_a": "lora_A", "lora_b": "lora_B"}
_HEAD_NAMES = ("head.weight", "lm_head.weight")
_SCORE = "score.weight"
_TOKEN_TABLES = ("embed.weight", "embed.per_layer.embed.weight", "head.weight")
"""The parameters that have a row for each token."""
FROZEN_ROUTERS = ParameterRule(names=r"[.](gate|router)[.]", frozen=True, names_of="tokenmill")


class RuleMatcher:
    """Matches optimizer rules with the parameters of a model.

    Args:
        rules: the rules, in order of priority.
        model: the model's config.
        takes_published: whether a rule that matches none of tokenmill's names is tried on Hugging Face's.
    """

    def __init__(
        self, rules: Sequence[ParameterRule], model: TransformerConfig, *, takes_published: bool
    ) -> None:
        self._rules = rules
        self._model = model
        self._published = _published_names(model) if takes_published else {}
        # A rule that was written for tokenmill's names keeps its meaning: ``^(?!embed)`` would match
        # ``model.embed_tokens`` too, and ``attention`` would match ``post_attention_layernorm``.
        own_names = _parameter_dims(model)
        self._patterns_of_own_names = {
            rule.names for rule in rules if any(re.search(rule.names, name) for name in own_names)
        }

    def rule_for(self, name: str, num_dims: int) -> ParameterRule:
        """Return the first rule that matches a parameter, or its default rule.

        A frozen rule is returned with factors of zero.
        """
        number = self._first_fit(name, num_dims)
        if number is None:
            matrices, vectors = VECTORS_DO_NOT_DECAY
            return matrices if matrices.fits(name, num_dims) else vectors
        rule = self._rules[number]
        return replace(rule, learning_rate_factor=0.0, weight_decay_factor=0.0) if rule.frozen else rule

    def check(self, learning: Mapping[str, int], *, is_strict: bool) -> list[str]:
        """Return a warning for each rule with ``names`` that applies to no trainable parameter.

        Args:
            learning: the number of dims of each trainable parameter on any rank, by name.
            is_strict: raise for a rule that would have no effect even if every parameter were trainable.

        Raises:
            ConfigError: ``is_strict`` is set and there is such a rule.
        """
        all_dims = _parameter_dims(self._model) | dict(learning)
        # The indices of the rules that apply to a trainable parameter, and to any parameter.
        used = {self._first_fit(name, num_dims) for name, num_dims in learning.items()}
        usable = {self._first_fit(name, num_dims) for name, num_dims in all_dims.items()}
        warnings = []
        for number, rule in enumerate(self._rules):
            if not rule.names or number in used:
                continue
            may_be_automatic = rule.names == _SIZED_HEAD and not rule.frozen  # added by the scaling rules
            if is_strict and number not in usable and not may_be_automatic:
                raise self._unused_error(number, all_dims)
            warnings.append(f"optimizer.rules[{number}] applies to no trainable parameter: {rule.names}")
        return warnings

    def check_tuning(self, *, has_adapters: bool) -> None:
        """Raise ``ConfigError`` for a rule that no fine-tuning of the model could apply.

        A plan does not build the model, so it allows for a reward model's head and for every adapter.
        """
        possible_dims = {_SCORE: 2}
        matrices = {name: num_dims for name, num_dims in _parameter_dims(self._model).items() if num_dims > 1}
        if has_adapters:
            for name, num_dims in matrices.items():
                layer = name if name.endswith(".router.weight") else name.removesuffix(".weight")
                possible_dims |= {f"{layer}.{factor}": num_dims for factor in _PEFT_FACTORS}
        self.check(possible_dims, is_strict=True)

    def review(self, *, has_new_tokens: bool, prefix: str = "jobs.JOB.config") -> list[str]:
        """Return warnings about rules that are unlikely to do what the user meant.

        Args:
            has_new_tokens: whether the model has tokens that have never been trained on.
            prefix: the key of the config that contains ``optimizer``, for the suggested fixes.

        Raises:
            ConfigError: a rule freezes other parameters by tokenmill's names than by Hugging Face's.
        """
        all_dims = _parameter_dims(self._model)
        warnings = []
        for number, rule in enumerate(self._rules):
            only_own, only_published = self._compare_names(number, all_dims)
            fix = (
                f"choose with --set {prefix}.optimizer.rules.{number}.names_of=huggingface or =tokenmill; "
                "for both kinds of names, write two rules"
            )
            if rule.frozen and (only_own or only_published):
                sides = {"tokenmill's": only_own, "Hugging Face's": only_published}
                got = [f"{names[0]} only by {side}" for side, names in sides.items() if names]
                raise ConfigError(
                    "a rule freezes different parameters under tokenmill's names than under Hugging Face's",
                    where=f"optimizer.rules[{number}]",
                    got=f"names {rule.names}, which matches {' and '.join(got)}",
                    fix=fix,
                )
            # With alternatives, the user may have mixed both kinds of names in one expression.
            if "|" in rule.names and only_published:
                warnings.append(
                    f"optimizer.rules[{number}] uses tokenmill's names, so it does not match "
                    f"{only_published[0]} by its Hugging Face name; {fix}"
                )
        if has_new_tokens:
            warnings += self._warn_of_new_rows(all_dims)
        return warnings

    def _warn_of_new_rows(self, all_dims: Mapping[str, int]) -> list[str]:
        """Return a warning for each per-token table that a rule keeps from learning."""
        return [
            f"the model has new tokens, but optimizer.rules[{self._first_fit(name, all_dims[name])}] "
            f"freezes {name}, so their rows cannot be trained; exclude that parameter from the rule"
            for name in _TOKEN_TABLES
            if name in all_dims and not self.rule_for(name, all_dims[name]).learning_rate_factor
        ]

    def _compare_names(self, number: int, all_dims: Mapping[str, int]) -> tuple[list[str], list[str]]:
        """Return the parameters that a rule matches only by tokenmill's names, and only by Hugging Face's.

        Both lists are empty unless the rule has ``names_of: auto`` and matches in both sets of names.
        """
        rule = self._rules[number]
        if rule.names_of != "auto" or rule.names not in self._patterns_of_own_names:
            return [], []
        unclaimed = [  # the parameters with a Hugging Face name that no earlier rule takes
            name
            for name, num_dims in all_dims.items()
            if name in self._published
            and not any(self._fits(earlier, name, num_dims) for earlier in self._rules[:number])
        ]
        own_matches = [name for name in unclaimed if rule.fits(name, all_dims[name])]
        published_matches = [name for name in unclaimed if self._fits_published(rule, name, all_dims[name])]
        if not published_matches:
            return [], []
        only_own = [name for name in own_matches if name not in published_matches]
        only_published = [name for name in published_matches if name not in own_matches]
        return only_own, only_published

    def _unused_error(self, number: int, all_dims: Mapping[str, int]) -> ConfigError:
        rule = self._rules[number]
        fix = "correct its names or min_dims, or remove it"
        if any(self._fits(rule, name, num_dims) for name, num_dims in all_dims.items()):
            fix = "move the rule up: earlier rules already apply to all the parameters that it matches"
        elif self._model.tied_embeddings and any(re.search(rule.names, name) for name in _HEAD_NAMES):
            fix = "the output layer is tied to the embedding, so match the embedding, as in {names: embed}"
        published = [names[0] for names in self._published.values()]
        name_patterns = dict.fromkeys(re.sub(r"\.\d+\.", ".N.", name) for name in (*all_dims, *published))
        return ConfigError(
            "an optimizer rule applies to no parameter",
            where=f"optimizer.rules[{number}]",
            expected=f"a regular expression that is found in one of {', '.join(name_patterns)}",
            got=f"names {rule.names}, min_dims {rule.min_dims}",
            fix=fix,
        )

    def _first_fit(self, name: str, num_dims: int) -> int | None:
        """Return the index of the first rule that matches a parameter, or None."""
        fitting = (number for number, rule in enumerate(self._rules) if self._fits(rule, name, num_dims))
        return next(fitting, None)

    def _fits(self, rule: ParameterRule, name: str, num_dims: int) -> bool:
        if rule.names_of == "huggingface":
            return self._fits_published(rule, name, num_dims)
        if rule.fits(name, num_dims):
            return True
        falls_back_to_published = rule.names_of == "auto" and rule.names not in self._patterns_of_own_names
        return falls_back_to_published and self._fits_published(rule, name, num_dims)

    def _fits_published(self, rule: ParameterRule, name: str, num_dims: int) -> bool:
        """Return whether a rule matches a parameter by its Hugging Face names.

        All experts are stacked in one parameter, so the rule must match the name of every expert.
        """
        published = self._published.get(name, [])
        layer, _, factor = name.rpartition(".")
        if factor in _PEFT_FACTORS:  # a LoRA factor has PEFT's name, derived from that of its layer
            modules = [
                weight_name.removesuffix(".weight")
                for weight_name in self._published.get(f"{layer}.weight") or self._published.get(layer, [])
            ]
            published = [f"{module}.{_PEFT_FACTORS[factor]}.weight" for module in modules]
        return bool(published) and all(rule.fits(published_name, num_dims) for published_name in published)


def with_frozen_routers(config: OptimizerConfig, model: TransformerConfig) -> OptimizerConfig:
    """Freeze the routers of a model whose experts cannot be balanced, unless a rule names them."""
    if not has_unbalanced_routers(model):
        return config
    matcher = RuleMatcher(config.rules, model, takes_published=True)
    routers = {name: dims for name, dims in _parameter_dims(model).items() if FROZEN_ROUTERS.fits(name, dims)}
    if not routers or any(matcher.rule_for(name, dims).names for name, dims in routers.items()):
        return config
    return replace(config, rules=(FROZEN_ROUTERS, *config.rules))


def _published_names(model: TransformerConfig) -> dict[str, list[str]]:
    """Return each parameter's tensor names in a Hugging Face folder, or {} if no model family fits."""
    try:
        table = tensor_table(model)
    except FormatError:
        return {}
    names = defaultdict(list)
    for published, parts in table.items():
        for part in parts:
            names[part.name].append(published)
    return dict(names)


def _parameter_dims(model: TransformerConfig) -> dict[str, int]:
    """Return the number of dims of each parameter, by its name."""
    ends = end_pieces(model, tp=1, has_embedding=True, has_head=True)
    dims = {piece.name: len(piece.shape) for piece in ends if not piece.is_tied}
    for layer in range(model.num_layers):
        for piece in block_pieces(model, layer, tp=1, ep=1):
            dims[f"layers.{layer}.{piece.name}"] = len(piece.shape)
    return dims
