"""Convert the loss, sampling and rewards of a config for TRL's GRPOTrainer.

``conversion.trl`` calls this module. Reward functions are recognized by their names in open-r1.
"""

from typing import Any

from tokenmill.recipes.conversion.keys import Conversion, Section
from tokenmill.recipes.flags.trl_values import TRL_VALUES

_REWARDS = {"accuracy": "accuracy", "format": "tag_format", "tag_count": "tag_count"}
"""The name of tokenmill's function for each of open-r1's reward functions that is converted."""
_REWARDS_MODULE = "tokenmill.alignment.reinforcement.r1_rewards"
_PLACEHOLDER_REWARD = {"kind": "checker", "checker": "boxed", "column": "answer"}
"""The placeholder for each reward function that cannot be converted."""
_OPEN_R1_KEYS = {
    "system_prompt",
    "dataset_prompt_column",
    "benchmarks",
    "hub_model_revision",
    "code_language",
}
OPEN_R1_DEFAULTS = {
    "beta": 0.04,
    "loss_type": "bnpo",
    "max_prompt_length": 512,
    "max_completion_length": 256,
    "bf16": False,
    "reward_funcs": list(_REWARDS),
}
"""The defaults of open-r1's script, and of the TRL 0.18 that it pins, that differ from TRL 1.20's."""


def is_for_open_r1(config: Section) -> bool:
    """Return whether a GRPO config has keys or rewards of open-r1, which TRL's own script lacks."""
    return bool(config.values.keys() & _OPEN_R1_KEYS or _REWARDS.keys() & config.take_list("reward_funcs"))


def convert_policy(result: Conversion) -> dict[str, Any]:
    """Return the options that only reinforcement learning has."""
    config = result.config
    config.require(top_p=1.0, top_k=None, repetition_penalty=1.0, num_iterations=1, shuffle_dataset=True)
    if is_for_open_r1(config):
        result.notes.append(
            "Two flaws of TRL 0.18 are not reproduced. Its learning rate schedule counts the incomplete "
            "step that each epoch skips. Its vLLM generates from the whole prompt, even if "
            "max_prompt_length truncates the prompt for training."
        )
    elif "max_prompt_length" in config.values and not {"beta", "loss_type"} <= config.values.keys():
        result.notes.append(
            "The config is older than TRL 1.20, whose defaults are beta 0 and loss_type dapo. "
            "TRL 0.18 had beta 0.04 with kl_loss k3, and loss_type bnpo."
        )
    if isinstance(config.values.get("scale_rewards"), bool):
        scale = TRL_VALUES["scale-rewards"][str(config.take("scale_rewards", bool)).lower()]
    else:
        scale = config.take("scale_rewards", str, "group")
    return {
        "method": "grpo",
        "rewards": _convert_rewards(config),
        **_convert_loss(config),
        "clip": config.take("epsilon", float, 0.2),
        "clip_high": config.take("epsilon_high", float, None),
        "scale_rewards": scale,
        "importance_sampling_level": config.take("importance_sampling_level", str, "token"),
        "mask_truncated_completions": config.take("mask_truncated_completions", bool, False),
        "num_samples": config.take_positive("num_generations", 8),
        "max_new_tokens": config.take_positive("max_completion_length", 512),
        "temperature": config.take("temperature", float, 1.0),
    }


def _convert_loss(config: Section) -> dict[str, Any]:
    is_open_r1 = is_for_open_r1(config)
    # TRL 1.20 sorts the answers by length before it cuts microbatches, so its bnpo is another loss.
    names = ["dapo", "grpo", "dr_grpo", "cispo", *(["bnpo"] if is_open_r1 else [])]
    options = {
        "loss_type": config.choose("loss_type", {name: name for name in names}, "dapo"),
        "beta": config.take("beta", float, 0.0),
        "kl_loss": "k3_ratio" if config.take("use_bias_correction_kl", bool, not is_open_r1) else "k3",
    }
    if options["loss_type"] == "bnpo":
        options["bnpo_set_size"] = config.take_positive("per_device_train_batch_size", 8)
        options["bnpo_shuffled_sets"] = config.take_positive("gradient_accumulation_steps", 1)
    return options


def _convert_rewards(config: Section) -> list[dict[str, Any]]:
    for key in ("code_language", "code_eval_scoring_mode", "code_eval_test_batch_size"):
        if key in config.values:
            config.lose(key, "this option belongs to reward functions that are not converted")
    weights = config.take_list("reward_weights", float)
    names = config.take_list("reward_funcs") or ["the script's rewards"] * max(1, len(weights))
    if weights and len(weights) != len(names):
        raise config.refuse("reward_weights", f"{len(names)} numbers, one for each of reward_funcs")
    if unknown_names := dict.fromkeys(name for name in names if name not in _REWARDS):
        reason = (
            "Python code is not converted; in place of each function the recipe has a placeholder that "
            "checks a boxed answer, which you must replace"
        )
        config.lose("reward_funcs", f"{', '.join(unknown_names)}: {reason}")
    known = {
        name: {"kind": "function", "function": f"{_REWARDS_MODULE}.{function_name}"}
        for name, function_name in _REWARDS.items()
    }
    pairs = zip(names, weights or [1.0] * len(names), strict=True)
    return [{**known.get(name, _PLACEHOLDER_REWARD), "weight": weight} for name, weight in pairs]
