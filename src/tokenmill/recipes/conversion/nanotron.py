"""Convert a nanotron config to a pretraining recipe, for ``conversion.writing``.

The meanings and defaults of keys are those of huggingface/nanotron at 2411b022 (April 2026): config/,
helpers.py, trainer.py, models/qwen.py, nn/moe.py, data/processing.py, data/tokenized_bytes.py and
data/clm_collator.py. ``nanotron_data`` converts the data stages.
"""

import math
import re
from typing import Any

from tokenmill.errors import ConfigError
from tokenmill.recipes.conversion.keys import Conversion, Section
from tokenmill.recipes.conversion.nanotron_data import QWEN_KEYS, convert_data
from tokenmill.recipes.flags.trl_values import NO_CLIPPING

_SEED = 42
_EMBEDDING_PATTERN = r"\.\*token_(position_)?embeddings?(\.\*)?"
"""Matches the patterns by which nanotron configs exclude the token embedding from weight decay."""


def convert_nanotron(config: Section) -> Conversion:
    """Convert a nanotron config to a recipe with the job ``train``.

    Raises:
        ConfigError: a value is missing or wrong, or tokenmill has no such model.
    """
    result = Conversion(config=config, peer="nanotron")
    config.ignore("logging metrics_logging profiler lighteval s3_upload")
    if config.values.get("doremi"):
        config.lose("doremi", "DoReMi's domains and their weights are not converted; see the recipe mixture")
    general = config.enter("general")
    general.ignore("project run step consumed_train_samples benchmark_csv_path ignore_sanity_checks")
    tokens = config.enter("tokens")
    tokens.ignore("val_check_interval limit_val_batches limit_test_batches")
    parallel = _convert_parallelism(config)
    dp = config.enter("parallelism").take_positive("dp")
    microbatch_size = tokens.take_positive("micro_batch_size")
    num_steps = tokens.take_positive("train_steps")
    inputs, start = _convert_start(result)
    has_foreign_weights = bool(inputs) and start == "weights"
    trainer = {
        "model": _convert_model(result, parallel["tp"], is_new=not has_foreign_weights),
        **({"start": start} if inputs else {}),
        "pad_vocab": True,
        "dtype": config.enter("model").choose(
            "dtype", {dtype: dtype for dtype in ("bfloat16", "float32")}, "bfloat16"
        ),
        "seq_len": tokens.take_positive("sequence_length"),
        "batch_size": dp * microbatch_size * tokens.take_positive("batch_accumulation_per_replica"),
        "microbatch_size": microbatch_size,
        "num_steps": num_steps,
        "seed": general.take("seed", int, _SEED),
        "schedule": _convert_schedule(config.enter("optimizer").enter("learning_rate_scheduler"), num_steps),
        "optimizer": _convert_optimizer(config),
        "parallel": parallel,
    }
    if interval := config.enter("checkpoints").take_positive("checkpoint_interval", None):
        trainer |= {"checkpoint_every_steps": interval, "keep_checkpoints_every_steps": interval}
    trainer |= convert_data(result, inputs, trainer["seq_len"], trainer["batch_size"])
    num_gpus = dp * math.prod(parallel[axis] for axis in ("tp", "pp", "cp"))
    result.jobs["train"] = {
        "entry": "tokenmill.training.trainer.run",
        "inputs": inputs,
        "layout": "gang",
        "config": trainer,
        "resources": {"tasks": num_gpus, "gpus": 1},
    }
    return result


def _convert_parallelism(config: Section) -> dict[str, Any]:
    parallelism = config.enter("parallelism")
    parallelism.ignore(
        "tp_linear_async_communication tp_recompute_allgather moe_layer_recompute expert_parallel_size"
    )
    tp = parallelism.take_positive("tp")
    return {
        "tp": tp,
        "pp": parallelism.take_positive("pp"),
        "cp": parallelism.take_positive("context_parallel_size", 1),
        "sequence_parallel": parallelism.take("tp_mode", str, "").upper() == "REDUCE_SCATTER" and tp > 1,
        "pipeline": parallelism.take("pp_engine", str, "afab"),
        "recompute": "full" if parallelism.take("recompute_layer", bool, False) else "auto",
    }


def _convert_start(result: Conversion) -> tuple[dict[str, str], str]:
    """Convert the keys that say which checkpoint training starts from.

    Returns:
        The training job's inputs, with ``checkpoint`` if there is one, and the option ``start``: ``weights``
        to load only the weights, or ``state`` to continue a training run.
    """
    checkpoints = result.config.enter("checkpoints")
    checkpoints.ignore(
        "checkpoints_path checkpoints_path_is_shared_file_system save_initial_state save_final_state"
    )
    checkpoints.ignore("load_optimizer load_lr_scheduler")
    weights_path = result.config.enter("model").enter("init_method").take("path", str, "")
    if resume_path := checkpoints.take("resume_checkpoint_path", str, ""):
        has_step = checkpoints.take("load_lr_scheduler", bool, True)
        has_moments = checkpoints.take("load_optimizer", bool, True)
        # Without the step count, only the weights are loaded. With it, the training run is continued, unless
        # the config has initial weights and resumes only from its own checkpoint folder.
        if not has_step:
            weights_path = resume_path
            if has_moments:
                checkpoints.lose(
                    "load_optimizer", "the optimizer state cannot be loaded without the step count"
                )
        elif weights_path and _is_own_folder(result.config, resume_path):
            checkpoints.lose(
                "resume_checkpoint_path",
                f"checkpoints in {resume_path} are not loaded; the recipe starts from {weights_path}",
            )
        else:
            if not has_moments:
                checkpoints.lose(
                    "load_optimizer", "the step count cannot be loaded without the optimizer state"
                )
            return {"checkpoint": _add_resumed_checkpoint(result, resume_path)}, "state"
    if not weights_path:
        return {}, "weights"
    result.to_do.append(
        f"Convert {weights_path} to Hugging Face format with nanotron, and pass it as --model FOLDER"
    )
    return {"checkpoint": result.add_input("model")}, "weights"


def _is_own_folder(config: Section, path: str) -> bool:
    """Return whether ``path`` is a folder in which the config saves or uploads its own checkpoints."""
    saved = config.enter("checkpoints").peek("checkpoints_path", str, "")
    uploaded = config.enter("s3_upload").peek("upload_s3_path", str, "")
    return path.rstrip("/") in (saved.rstrip("/"), uploaded.rstrip("/"))


def _add_resumed_checkpoint(result: Conversion, path: str) -> str:
    """Add the input for the checkpoint of the training run that a config resumes. Return its name."""
    name = result.add_input("model")
    if _is_own_folder(result.config, path):
        result.inputs[name] = []  # nanotron, too, begins at step 1 while that folder is empty
        result.to_do.append(
            f"The config resumes from its own checkpoint folder, {path}, and does not say how that training "
            "run began. Without --model CHECKPOINT the recipe begins with random weights. To load only the "
            "weights of a model, add --set start=weights"
        )
    else:
        result.to_do.append(
            f"Convert and run the config that wrote {path}, and pass the resulting checkpoint of the same "
            "step as --model CHECKPOINT"
        )
    result.notes.append(
        "Only a tokenmill training run can be continued, since nanotron's optimizer state cannot be read. "
        "A data source resumes at its saved position if it has the same name in both recipes."
    )
    return name


def _convert_model(result: Conversion, tp: int, *, is_new: bool) -> dict[str, Any]:
    """Return the option ``model``. ``is_new`` is false if training starts from converted weights."""
    model_section = result.config.enter("model")
    model_section.ignore("ddp_bucket_cap_mb")
    model_config = model_section.enter("model_config")
    if unsupported_keys := sorted(model_config.values.keys() & {"is_mamba_config", "is_starcoder2_config"}):
        raise ConfigError(
            "Mamba-1 and StarCoder2 models cannot be converted",
            where=str(model_config.place.at(unsupported_keys[0])),
            expected="a model of nanotron's classes Llama or Qwen2",
            fix="begin with a shipped recipe, as in: tokenmill recipes mamba-2 --copy mine.yaml",
        )
    model_config.ignore(
        "bos_token_id eos_token_id initializer_range max_position_embeddings pretraining_tp "
        "use_cache _attn_implementation _fused_rms_norm _fused_rotary_emb _use_qkv_packed log_attn_probs "
        "ring_attn_heads_k_stride"
    )
    model_config.require(is_llama_config=True, is_qwen2_config=True, flex_attention_mask=None)
    if model_config.take("pad_token_id", int, None) is not None:
        model_config.lose("pad_token_id", "the padding token's embedding is trained like any other")
    vocab_multiple = tp * model_section.take_positive("make_vocab_size_divisible_by", 1)
    hidden_size = model_config.take_positive("hidden_size", 4096)
    num_heads = model_config.take_positive("num_attention_heads", 32)
    model = {
        "vocab_size": math.ceil(model_config.take_positive("vocab_size", 32000) / vocab_multiple)
        * vocab_multiple,
        "hidden_size": hidden_size,
        "num_layers": model_config.take_positive("num_hidden_layers", 32),
        "num_heads": num_heads,
        "num_kv_heads": model_config.take_positive("num_key_value_heads", num_heads),
        "head_dim": hidden_size // num_heads,
        "intermediate_size": model_config.take_positive("intermediate_size", 11008),
        "activation": model_config.choose(
            "hidden_act", {"silu": "silu", "gelu": "gelu", "gelu_pytorch_tanh": "gelu_tanh"}, "silu"
        ),
        "norm_eps": model_config.take("rms_norm_eps", float, 1e-6),
        "tied_embeddings": model_config.take("tie_word_embeddings", bool, False),
    }
    model |= _convert_experts(result.config, model_config)
    model_config.ignore("attention_bias")  # nanotron's Llama does not read it
    if QWEN_KEYS & model_config.values.keys():
        model["qkv_bias"] = model_config.take("attention_bias", bool, False)
    return (
        model
        | _convert_positions(result, model_config, model["num_layers"])
        | _convert_init(result, is_new=is_new)
    )


def _convert_experts(config: Section, model: Section) -> dict[str, Any]:
    if model.values.get("moe_num_experts"):
        model.lose("moe_num_experts", "the recipe has a dense model; add model.experts as in the recipe moe")
    moe_config = model.enter("moe_config")
    if model.values.get("moe_config") is None:
        return {}
    moe_config.ignore("token_dispatcher_type shared_expert_intermediate_size")
    moe_config.ignore("router_aux_loss_coef")  # nanotron computes no such loss
    # Experts in all layers are converted, whether the layers are listed or given as [-1].
    if moe_config.take_list("layers", int) != list(range(model.peek("num_hidden_layers", int, 32))):
        moe_config.require(layers=[-1])
    model.require(hidden_act="silu")
    config.enter("parallelism").require(expert_parallel_size=1)
    experts = {
        "num_experts": moe_config.take_positive("num_experts", 8),
        "num_active": moe_config.take_positive("top_k", 2),
        "intermediate_size": moe_config.take_positive("moe_intermediate_size", 1408),
        "normalise_gates": False,
    }
    if moe_config.take("enable_shared_expert", bool, False):
        width = moe_config.take_positive("shared_expert_intermediate_size", 5632)
        experts |= {"shared_intermediate_size": width, "has_shared_gate": True}
    return {"experts": experts}


def _convert_positions(result: Conversion, model_config: Section, num_layers: int) -> dict[str, Any]:
    model_config.require(rope_seq_len_interpolation_factor=None)
    model = {"rope_theta": model_config.take("rope_theta", float, 10000.0)}
    if period := model_config.take_positive("no_rope_layer", None):
        model["no_rope_layers"] = list(range(period - 1, num_layers, period))
    if window := model_config.take_positive("sliding_window_size", None):
        model |= {"sliding_window": window, "full_layers": model.get("no_rope_layers", [])}
    scaling = model_config.enter("rope_scaling")
    if QWEN_KEYS & model_config.values.keys():
        model_config.ignore("rope_scaling")  # nanotron's Qwen2 does not read it
    elif scaling.values.get("rope_type") == "llama3":
        result.notes.append(
            "rope_scaling takes effect, as in nanotron's pull request 255 for Llama 3.2. If you trained with "
            "its main branch, which ignores the key, remove it from the config and convert again."
        )
        model |= {
            "rope_scaling": scaling.take("rope_type", str),
            "rope_factor": scaling.take("factor", float),
            "rope_min_turns": scaling.take("low_freq_factor", float),
            "rope_max_turns": scaling.take("high_freq_factor", float),
            "rope_original_seq_len": scaling.take("original_max_position_embeddings", int),
        }
    return model


def _convert_init(result: Conversion, *, is_new: bool) -> dict[str, Any]:
    model = result.config.enter("model")
    init_method = model.enter("init_method")
    if init_method.take("use_mup", bool, False):
        init_method.lose(
            "use_mup", "spectral muP is not converted; model.mup_base_hidden_size is another kind of muP"
        )
    # interleaved_rotary is an earlier name of rope_interleaved.
    if not is_new or init_method.values.get("path"):
        model.enter("model_config").require(rope_interleaved=False, interleaved_rotary=False)
        init_method.ignore("std scaling_method")
        return {}
    # With random initial weights, the layout of RoPE only permutes them.
    model.enter("model_config").ignore("rope_interleaved interleaved_rotary")
    return {
        "init": init_method.choose(
            "scaling_method", {"NUM_LAYERS": "gpt2", "NONE": "unscaled"}, "NUM_LAYERS"
        ),
        "init_std": init_method.take("std", float, 0.02)
        if "use_mup" in init_method.values
        else init_method.take("std", float),
    }


def _convert_schedule(scheduler: Section, num_steps: int) -> dict[str, Any]:
    peak = scheduler.take_positive("learning_rate", kind=float)
    warmup = scheduler.take("lr_warmup_steps", int, 0)
    decay_start = scheduler.take("lr_decay_starting_step", int, warmup)
    decay_steps = scheduler.take("lr_decay_steps", int, num_steps - warmup)
    shape = scheduler.choose(
        "lr_decay_style", {"linear": "linear", "cosine": "cosine", "1-sqrt": "sqrt"}, "linear"
    )
    ratio = scheduler.take("min_decay_lr", float, peak) / peak
    has_linear_warmup = scheduler.choose("lr_warmup_style", {"linear": True, "constant": False}, "linear")
    if decay_start < warmup:
        scheduler.lose("lr_decay_starting_step", "the decay begins after the warm-up, not within it")
        decay_start = warmup
    if decay_steps <= 0 and decay_start < num_steps:
        scheduler.lose("lr_decay_steps", "a decay of 0 steps is not possible, so the decay takes one step")
    decay_steps = max(1, decay_steps)
    schedule = {
        "shape": shape,
        "peak_learning_rate": peak,
        "warmup_steps": warmup if has_linear_warmup else 0,
        "min_ratio": ratio,
        "from_zero": True,
        "decay_end_step": decay_start + decay_steps,
    }
    # The shape "wsd" (warm-up, stable, decay) covers a decay that starts after a constant phase, and the
    # "sqrt" decay.
    if shape == "sqrt" or decay_start != schedule["warmup_steps"]:
        schedule |= {"shape": "wsd", "decay_steps": decay_steps, "decay_shape": shape}
    return schedule


def _convert_optimizer(config: Section) -> dict[str, Any]:
    section = config.enter("optimizer")
    section.ignore("zero_stage")
    is_low_precision = config.enter("model").values.get("dtype") != "float32"
    if not section.take("accumulate_grad_in_fp32", bool, True) and is_low_precision:
        section.lose("accumulate_grad_in_fp32", "gradients and the optimizer's weights are always float32")
    # Older configs have Adam's options one level higher.
    adam = section.enter("optimizer_factory") if "optimizer_factory" in section.values else section
    adam.ignore("torch_adam_is_fused")
    optimizer = {"kind": adam.choose("name", {"adamW": "adamw", "sgd": "torch.optim.SGD"}, "adamW")}
    if optimizer["kind"] == "adamw":
        optimizer |= {name: adam.take(f"adam_{name}", float) for name in ("beta1", "beta2", "eps")}
    rules: list[dict[str, Any]] = [{"min_dims": 1}]  # nanotron decays norms and biases too
    patterns = section.take_list("weight_decay_exclude_named_params")
    unmatched = [pattern for pattern in patterns if not re.fullmatch(_EMBEDDING_PATTERN, pattern)]
    # Some pattern names the embedding.
    if unmatched != patterns:
        rules.insert(0, {"names": r"^embed\.weight$", "weight_decay_factor": 0})
    if unmatched:
        reason = (
            f"{', '.join(unmatched)}: tokenmill names parameters differently; add them to optimizer.rules"
        )
        section.lose("weight_decay_exclude_named_params", reason)
    model = config.enter("model").enter("model_config")
    model.ignore("z_loss_coefficient")
    if model.take("z_loss_enabled", bool, False):
        optimizer["z_loss"] = model.take("z_loss_coefficient", float, 1e-4)
    return optimizer | {
        "weight_decay": section.take("weight_decay", float),
        "max_gradient_norm": section.take("clip_grad", float, NO_CLIPPING),
        "rules": rules,
    }
