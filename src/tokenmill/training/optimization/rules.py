"""Gives each parameter its optimizer rule, by tokenmill's name for it or by its name in a published model."""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from tokenmill.errors import ConfigError, FormatError
from tokenmill.models.huggingface.families import tensor_table
from tokenmill.models.parameter_shapes import block_pieces, end_pieces
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.optimization.optimizer_config import ParameterRule

__all__ = ["RuleMatcher"]

_SIZED_HEAD = r"^head\.weight$"
"""Names of the rule that ``scaling.rules`` chooses for the output layer, which a tied model lacks."""
_PEFT_FACTORS = {"lora_a": "lora_A", "lora_b": "lora_B"}


class RuleMatcher:
    """Matches rules with the parameters of a model.

    Args:
        rules: in their order.
        model: the model.
        takes_published: a rule that is in none of tokenmill's names is searched in the Hugging Face names.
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
        self._of_own_names = {
            rule.names for rule in rules if any(re.search(rule.names, name) for name in own_names)
        }

    def rule_for(self, name: str, num_dims: int) -> ParameterRule:
        """Return the first rule that fits a parameter; a frozen one has factors of zero.

        Raises:
            ConfigError: none fits.
        """
        number = self._first_fit(name, num_dims)
        if number is None:
            raise ConfigError(
                "no parameter rule fits a parameter",
                where=name,
                got=f"{num_dims} dims, {len(self._rules)} rules",
                fix="end optimizer.rules with the defaults: {min_dims: 2}, {weight_decay_factor: 0.0}",
            )
        rule = self._rules[number]
        return replace(rule, learning_rate_factor=0.0, weight_decay_factor=0.0) if rule.frozen else rule

    def check(self, learning: Mapping[str, int], *, is_strict: bool) -> list[str]:
        """Return a warning for each rule with ``names`` that no learning parameter takes.

        Args:
            learning: name -> number of dims of the parameters that learn, on all ranks.
            is_strict: raise for a rule that would have no effect even if every parameter learned.

        Raises:
            ConfigError: there is such a rule.
        """
        every = _parameter_dims(self._model) | dict(learning)
        used = {self._first_fit(name, num_dims) for name, num_dims in learning.items()}
        usable = {self._first_fit(name, num_dims) for name, num_dims in every.items()}
        warnings = []
        for number, rule in enumerate(self._rules):
            if "|" in rule.names and (missed := self._find_missed(rule, every)):
                warnings.append(
                    f"optimizer.rules[{number}] matches tokenmill's names, so it does not take {missed} "
                    "by its Hugging Face name; for both kinds of names, write two rules"
                )
            if not rule.names or number in used:
                continue
            if is_strict and number not in usable and rule.names != _SIZED_HEAD:
                raise self._unused_error(number, every)
            warnings.append(f"optimizer.rules[{number}] applies to no parameter that learns: {rule.names}")
        return warnings

    def _find_missed(self, rule: ParameterRule, every: Mapping[str, int]) -> str:
        """Return a parameter that only a part of a rule with mixed kinds of names would take; else empty."""
        missed = (name for name, num_dims in every.items() if not self._fits(rule, name, num_dims))
        return next((name for name in missed if self._fits_published(rule, name, every[name])), "")

    def _unused_error(self, number: int, every: Mapping[str, int]) -> ConfigError:
        rule = self._rules[number]
        fix = "correct its names or min_dims, or remove it"
        if any(self._fits(rule, name, num_dims) for name, num_dims in every.items()):
            fix = "move it up: earlier rules take all the parameters that it matches"
        elif self._model.tied_embeddings and re.search(rule.names, "lm_head.weight head.weight"):
            fix = "the output layer is tied to the embedding: name that, as in {names: embed}"
        published = [names[0] for names in self._published.values()]
        kinds = dict.fromkeys(re.sub(r"\.\d+\.", ".N.", name) for name in (*every, *published))
        return ConfigError(
            "an optimizer rule applies to no parameter",
            where=f"optimizer.rules[{number}]",
            expected=f"a regular expression that is found in one of {', '.join(kinds)}",
            got=f"names {rule.names}, min_dims {rule.min_dims}",
            fix=fix,
        )

    def _first_fit(self, name: str, num_dims: int) -> int | None:
        fitting = (number for number, rule in enumerate(self._rules) if self._fits(rule, name, num_dims))
        return next(fitting, None)

    def _fits(self, rule: ParameterRule, name: str, num_dims: int) -> bool:
        if rule.fits(name, num_dims):
            return True
        return rule.names not in self._of_own_names and self._fits_published(rule, name, num_dims)

    def _fits_published(self, rule: ParameterRule, name: str, num_dims: int) -> bool:
        """Return whether a rule matches; experts are one parameter, so it must match the names of all."""
        published = self._published.get(name, [])
        layer, _, factor = name.rpartition(".")
        if factor in _PEFT_FACTORS:
            modules = [each.removesuffix(".weight") for each in self._published.get(f"{layer}.weight", [])]
            published = [f"{module}.{_PEFT_FACTORS[factor]}.weight" for module in modules]
        return bool(published) and all(rule.fits(each, num_dims) for each in published)


def _published_names(model: TransformerConfig) -> dict[str, list[str]]:
    """Return the tensors that hold each parameter in a Hugging Face folder, if a family has such a model."""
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
