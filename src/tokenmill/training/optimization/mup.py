"""Maximal update parametrisation (muP): hyperparameters tuned on a narrow model transfer to a wide one.

    k = hidden_size / mup_base_hidden_size        init std      Adam's rate      forward pass
    embedding, norms, biases                      unchanged     η
    hidden matrices, experts                      / √k          η / k
    output layer, router                          unchanged     η                logits / k
    attention                                                                    scores / D, times √(base D)

Tensor Programs V (arXiv:2203.03466), table 8 and definition 4.1. This module sets the learning rates; the
initialisation is in ``models/parameters.py`` and the multipliers are in the model. Weight decay does not
depend on a matrix's rate. Gradients of hidden matrices shrink like 1 / k, so their eps does too.
"""

from dataclasses import replace

from tokenmill.models.parameter_shapes import OUTSIDE_WIDTH
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.optimization.optimizer_config import (
    VECTORS_DO_NOT_DECAY,
    OptimizerConfig,
    ParameterRule,
)


def mup_rules(config: TransformerConfig) -> tuple[ParameterRule, ...]:
    """Return the optimizer rules for a model: muP's if it has a base width, and otherwise the defaults.

    >>> from tokenmill.models.presets import preset
    >>> mup_rules(preset("test", 512)) == VECTORS_DO_NOT_DECAY
    True
    """
    if not config.mup_base_hidden_size:
        return VECTORS_DO_NOT_DECAY
    factor = 1 / config.width_factor
    outside_width = ParameterRule(names=OUTSIDE_WIDTH, min_dims=2)  # such as the embedding and the head
    hidden_matrices = ParameterRule(min_dims=2, learning_rate_factor=factor, eps_factor=factor)
    vectors = ParameterRule(weight_decay_factor=0.0)
    return outside_width, hidden_matrices, vectors


def optimizer_for(config: OptimizerConfig, model: TransformerConfig) -> OptimizerConfig:
    """Return the optimizer config with the model's rules in place of the defaults. Custom rules are kept."""
    if config.rules != VECTORS_DO_NOT_DECAY:
        return config
    rules = mup_rules(model)
    if config.kind == "muon" and model.mup_base_hidden_size:
        # muP asks for updates of the same spectral norm at all widths, which Muon's original scaling gives.
        factor = 1.0 if config.muon_scaling == "original" else model.width_factor**-0.5
        outside_width, hidden_matrices, vectors = rules
        rules = (outside_width, replace(hidden_matrices, learning_rate_factor=factor), vectors)
    return replace(config, rules=rules)


def factors_to_compose(config: OptimizerConfig, model: TransformerConfig) -> tuple[ParameterRule, ...]:
    """Return muP's rules if their factors must multiply those of the user's custom rules.

    Returns () without muP, and if the config's rules are the defaults or muP's own.
    """
    model_rules = optimizer_for(replace(config, rules=VECTORS_DO_NOT_DECAY), model).rules
    has_custom_rules = config.rules not in (model_rules, VECTORS_DO_NOT_DECAY)
    return model_rules if model.mup_base_hidden_size and has_custom_rules else ()
