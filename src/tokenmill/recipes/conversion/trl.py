"""Convert a config of TRL, the alignment handbook or open-r1 to a fine-tuning recipe.

``conversion.writing`` calls this module. ``trl_rows`` converts the datasets, and ``trl_policy`` the options
of GRPO.

Defaults are those of huggingface/trl 1.20 (trainer/*_config.py) and of transformers' TrainingArguments. Keys
that TRL has removed mean what they did in 0.19, for which the handbook was written. GRPO with keys of open-r1
follows 0.18.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.config.values import unknown
from tokenmill.errors import ConfigError
from tokenmill.recipes.conversion.keys import Conversion, Section
from tokenmill.recipes.conversion.trl_policy import OPEN_R1_DEFAULTS, convert_policy, is_for_open_r1
from tokenmill.recipes.conversion.trl_rows import build_examples_job
from tokenmill.recipes.flags.trl_values import NO_CLIPPING, NOT_PAGED, TRL_VALUES
from tokenmill.recipes.references import Reference

_ENTRIES = {
    "sft": "tokenmill.alignment.sft.run",
    "dpo": "tokenmill.alignment.preferences.dpo.run",
    "orpo": "tokenmill.alignment.preferences.dpo.run",
    "grpo": "tokenmill.alignment.reinforcement.on_policy.run",
}
_CPU_MEMORY_BYTES = {
    "reference": 4 * 10**9,
    "sft": 6 * 10**9,
    "dpo": 8 * 10**9,
    "orpo": 8 * 10**9,
    "grpo": 8 * 10**9,
}
"""The memory of each job on a CPU, as in the shipped recipes.

With GPUs no memory is requested, so that the plan can raise it.
"""
_SFT_KEYS = {"packing", "max_seq_length", "assistant_only_loss", "completion_only_loss", "dataset_text_field"}
"""The keys by which a config is recognized as one for TRL's SFTTrainer."""
_WITHOUT_EFFECT = """
    output_dir overwrite_output_dir run_name report_to wandb_entity wandb_project wandb_run_group disable_tqdm
    log_level log_level_replica log_completions logging_dir logging_first_step logging_steps logging_strategy
    push_to_hub push_to_hub_revision hub_always_push hub_model_id hub_model_revision hub_private_repo
    hub_strategy hub_token save_only_model save_safetensors save_steps save_strategy save_total_limit
    benchmarks do_eval do_train eval_accumulation_steps eval_on_start eval_packing eval_steps eval_strategy
    evaluation_strategy per_device_eval_batch_size attn_implementation trust_remote_code use_liger_kernel
    gradient_checkpointing gradient_checkpointing_kwargs activation_offloading torch_compile use_cpu tf32
    ddp_timeout ddp_find_unused_parameters dataloader_num_workers dataloader_pin_memory dataset_num_proc
    preprocessing_num_workers remove_unused_columns padding_free pad_to_multiple_of pad_token data_seed
    precompute_ref_log_probs precompute_ref_batch_size use_vllm vllm_device vllm_gpu_memory_utilization
    vllm_mode vllm_tensor_parallel_size bnb_4bit_quant_storage
"""


def convert_trl(config: Section, num_gpus: int | None, trainer: str | None) -> Conversion:
    """Convert a TRL config to a recipe, given the total number of GPUs and the trainer it runs with.

    Raises:
        ConfigError: a value is wrong, or ``num_gpus`` or ``trainer`` is None and the config does not state
            it.
    """
    trainer, num_gpus = _complete_launch(config, trainer, num_gpus)
    result = _begin_conversion(config, trainer)
    config = result.config
    _add_model(result)
    result.jobs["examples"] = build_examples_job(result, trainer)
    precision = _convert_precision(config)
    options = {
        **_convert_loss(result, trainer),
        **_convert_length(result, trainer, num_gpus),
        **_convert_schedule(config, 2e-5 if trainer == "sft" else 1e-6),
        "optimizer": _convert_optimizer(result),
        **_convert_lora(result, trainer),
        **precision,
        **_convert_saving(result),
        "seed": config.take("seed", int, 42),
    }
    inputs = {"checkpoint": "model", "tokenizer": "examples.tokenizer", "examples": "examples.examples"}
    if trainer == "dpo":
        result.jobs["reference"] = {
            "entry": "tokenmill.alignment.preferences.reference.run",
            "inputs": inputs,
            "config": {key: Reference(f"${{jobs.dpo.config.{key}}}") for key in precision},
            "sharding": {"mode": "count", "count": num_gpus},
            "resources": {"gpus": Reference("${jobs.dpo.resources.gpus:-0}")},
        }
        inputs = inputs | {"examples": "reference.examples"}
    result.jobs[trainer] = {
        "entry": _ENTRIES[trainer],
        "inputs": inputs,
        "layout": "gang",
        "config": options,
        "resources": {"tasks": num_gpus, "gpus": 1},
    }
    if config.take("use_cpu", bool, False):
        result.jobs[trainer]["resources"]["gpus"] = 0
        for name in result.jobs.keys() & _CPU_MEMORY_BYTES:
            result.jobs[name]["resources"]["memory_bytes"] = _CPU_MEMORY_BYTES[name]
    result.notes.append(
        "The optimizer keeps float32 weights. In TRL this depends on the dtype and the launcher."
    )
    result.notes.append("If the model has experts, TRL's load-balancing loss is not added.")
    return result


def _begin_conversion(config: Section, trainer: str) -> Conversion:
    """Start a conversion, and fill in the defaults of open-r1 if the config is for its GRPO script."""
    config.ignore(_WITHOUT_EFFECT)
    if config.values.get("callbacks") == ["push_to_hub_revision"]:
        config.ignore("callbacks")
    if trainer == "grpo" and is_for_open_r1(config):
        defaulted = frozenset(OPEN_R1_DEFAULTS.keys() - config.values.keys())
        config = replace(config, values={**OPEN_R1_DEFAULTS, **config.values}, defaulted=defaulted)
        return Conversion(config=config, peer="open-r1 and TRL 0.18's GRPOTrainer")
    return Conversion(config=config, peer=f"TRL 1.20's {trainer.upper()}Trainer")


def _complete_launch(config: Section, trainer: str | None, num_gpus: int | None) -> tuple[str, int]:
    """Return the trainer and the number of GPUs, which are usually on TRL's command line.

    Values that are not given are taken from the config if possible.
    """
    # DPO shares its keys with ORPO and others, and GRPO with RLOO, so only SFT can be recognized.
    if config.values.keys() & _SFT_KEYS:
        trainer = trainer or "sft"
    num_processes = config.take_positive("num_processes", None)
    num_gpus = num_gpus or num_processes
    if num_processes not in (None, num_gpus):
        config.lose("num_processes", f"--gpus {num_gpus} overrides this key")
    if trainer and trainer not in _ENTRIES:
        raise unknown("trainer", trainer, _ENTRIES, "--trainer")
    if trainer and num_gpus:
        return trainer, num_gpus
    missing = {}
    if not trainer:
        likely = "dpo" if "beta" in config.values else "sft"
        if "reward_funcs" in config.values:
            likely = "grpo"
        missing[f"--trainer {likely}"] = f"its trainer ({', '.join(_ENTRIES)})"
    if not num_gpus:
        missing["--gpus 8"] = "the number of GPUs, which multiplies its batch size"
    raise ConfigError(
        f"the config does not state {' or '.join(missing.values())}",
        where=config.place.source,
        fix=f"add the values that you launch TRL with, as in: {' '.join(missing)}",
    )


def _add_model(result: Conversion) -> None:
    config = result.config
    config.require(resume_from_checkpoint=None, load_best_model_at_end=False, neftune_noise_alpha=None)
    name = config.take("model_name_or_path", str, "")
    revision = config.take("model_revision", str, "main")
    if name:
        result.add_input("model", name if revision == "main" else f"{name}@{revision}")
    else:
        result.add_input("model")
        result.to_do.append(f"Pass the model (revision {revision}) as --model MODEL")
    result.add_input("tokenizer")  # null means the model's own tokenizer
    config.require(tokenizer_name_or_path=name)


def _convert_precision(config: Section) -> dict[str, Any]:
    config.require(fp16=False, load_in_8bit=False, bnb_4bit_quant_type="nf4", use_bnb_nested_quant=False)
    dtypes = {"float32": "float32", "bfloat16": "bfloat16", "auto": "auto"}
    stored = config.choose("dtype" if "dtype" in config.values else "torch_dtype", dtypes, "float32")
    return {
        "dtype": "bfloat16" if config.take("bf16", bool, True) else stored,
        "nf4": config.take("load_in_4bit", bool, False),
    }


def _convert_saving(result: Conversion) -> dict[str, int]:
    config = result.config
    strategy = config.values.get("save_strategy", "steps")
    if strategy in ("no", False) or not config.values.keys() & {"save_steps", "save_strategy"}:
        return {}
    # With a limit TRL keeps only the last few checkpoints, and with PEFT only adapters. Keeping every whole
    # model instead could fill the disk.
    keeps_less = config.peek("save_total_limit", int, 0) > 0 or config.peek("use_peft", bool, False)
    if strategy == "steps" and config.peek("save_steps", float, 500) >= 1 and not keeps_less:
        config.take("save_strategy", str, "steps")
        return {"keep_checkpoints_every_steps": config.take("save_steps", int, 500)}
    result.notes.append(
        "save_strategy, save_steps: training can resume, but keeps no earlier models. "
        "To keep whole models: --set keep_checkpoints_every_steps=N"
    )
    return {}


def _convert_length(result: Conversion, trainer: str, num_gpus: int) -> dict[str, Any]:
    """Convert the batch size and the length of training, in steps or epochs."""
    config = result.config
    config.require(dataloader_drop_last=False, group_by_length=False, auto_find_batch_size=False)
    per_gpu = config.take_positive("per_device_train_batch_size", 8)
    accumulation_steps = config.take_positive("gradient_accumulation_steps", 1)
    batch_size = num_gpus * per_gpu * accumulation_steps
    result.notes.append(
        f"The global batch size is {batch_size}: {num_gpus} GPUs x {per_gpu} per GPU x {accumulation_steps} "
        "accumulation steps."
    )
    if trainer == "grpo":
        num_samples = config.take_positive("num_generations", 8)
        if batch_size % num_samples:
            raise ConfigError(
                f"the batch of {batch_size} answers is not a multiple of num_generations, {num_samples}",
                where=f"--gpus {num_gpus}",
                fix="count only the GPUs that train, without those of vLLM",
            )
    options = {"batch_size": batch_size}
    config.ignore("packing_strategy")
    if trainer == "sft" and config.take("packing", bool, False):
        options = _convert_packing(result, batch_size)
    if trainer == "grpo":
        options["drop_last_batch"] = True
    else:
        options["last_batch_multiple"] = num_gpus * per_gpu if num_gpus > 1 else 1
    if (num_steps := config.take("max_steps", int, -1)) > 0:
        config.ignore("num_train_epochs")
        return options | {"num_steps": num_steps}
    return options | {"num_epochs": config.take_positive("num_train_epochs", 3.0, float)}


def _convert_packing(result: Conversion, size: int) -> dict[str, Any]:
    config = result.config
    # ffd is an older name of best fit. wrapped and bfd_split cut a row into several, and are not converted.
    config.choose("packing_strategy", dict.fromkeys(("bfd", "ffd")), "bfd")
    result.jobs["examples"]["config"]["truncation"] = "keep_start"  # packing ignores truncation_mode
    is_mixed = bool(config.values.get("dataset_mixture") or config.values.get("dataset_mixer"))
    return {
        "batch_sequences": size,
        "packing_shuffle": config.take("shuffle_dataset", bool, False) or is_mixed,  # the handbook shuffles
        "packing_parts": config.take("dataset_num_proc", int, 1) or 1,
    }


def _convert_schedule(config: Section, default_rate: float) -> dict[str, Any]:
    rate = config.take_positive("learning_rate", default_rate, float)
    options = {
        "learning_rate": rate,
        "schedule": config.choose("lr_scheduler_type", TRL_VALUES["schedule"], "linear"),
        "schedule_from_zero": True,
        "min_ratio": 0.0,
    }
    name = config.values.get("lr_scheduler_type")
    arguments = config.enter("lr_scheduler_kwargs")
    if name == "cosine_with_min_lr":
        floor = arguments.take("min_lr", float, None)
        options["min_ratio"] = arguments.take("min_lr_rate", float) if floor is None else floor / rate
    config.ignore("warmup_steps warmup_ratio")
    if name == "constant":
        return options | {"warmup_share": 0.0}
    warmup = config.take("warmup_steps", float, 0)
    if warmup >= 1:
        return options | {"num_warmup_steps": int(warmup)}
    return options | {"warmup_share": warmup or config.take("warmup_ratio", float, 0.0)}


def _convert_optimizer(result: Conversion) -> dict[str, Any]:
    config = result.config
    options = {"kind": config.choose("optim", TRL_VALUES["optimizer"], "adamw_torch")}
    config.ignore("adam_beta1 adam_beta2 adam_epsilon")
    if options["kind"] == "adamw_8bit":
        result.to_do.append("Install the package bitsandbytes, which provides the 8-bit optimizer")
    if str(config.values.get("optim")).startswith("paged_"):
        result.notes.append(NOT_PAGED)
    if options["kind"] in ("adamw", "adamw_8bit"):
        options |= {
            "beta1": config.take("adam_beta1", float, 0.9),
            "beta2": config.take("adam_beta2", float, 0.999),
            "eps": config.take("adam_epsilon", float, 1e-8),
        }
    # An explicit null turns clipping off, while a missing key means 1.0.
    norm = config.take("max_grad_norm", float, 0 if "max_grad_norm" in config.values else 1.0)
    return options | {
        "weight_decay": config.take("weight_decay", float, 0.0),
        "max_gradient_norm": norm if norm > 0 else NO_CLIPPING,
    }


def _convert_lora(result: Conversion, trainer: str) -> dict[str, Any]:
    config = result.config
    config.ignore("lora_r lora_alpha lora_dropout lora_target_modules lora_modules_to_save lora_task_type")
    config.require(use_rslora=False, use_dora=False)
    has_dropout = trainer == "sft" or not config.take("disable_dropout", bool, trainer != "grpo")
    if not config.take("use_peft", bool, False):
        return {}
    targets = config.take_list("lora_target_modules")
    selection = {"target_modules": targets} if targets else {"layers": ["query", "value"]}
    if not targets:
        result.notes.append(
            "LoRA adapts the query and value projections, as PEFT does by default for Llama-like models."
        )
    dropout = config.take("lora_dropout", float, 0.05) if has_dropout else 0.0
    if dropout and trainer == "grpo":
        config.lose("lora_dropout", "tokenmill uses no dropout in reinforcement learning")
        dropout = 0.0
    lora = {
        "rank": config.take_positive("lora_r", 16),
        "alpha": config.take("lora_alpha", float, 32.0),
        "dropout": dropout,
        **selection,
        "modules_to_save": _translate_module_names(
            config, "lora_modules_to_save", {"embed_tokens": "embed", "lm_head": "head"}
        ),
    }
    return {"lora": lora}


def _translate_module_names(config: Section, key: str, names: Mapping[str, str]) -> list[str]:
    """Translate a list of module names by ``names``. If a name is unknown, the key is recorded as lost."""
    module_names = config.take_list(key)
    if unknown_names := [name for name in module_names if name not in names]:
        config.lose(key, f"{', '.join(unknown_names)}: only {', '.join(names)} are converted")
    return [names[name] for name in module_names if name in names]


def _convert_loss(result: Conversion, trainer: str) -> dict[str, Any]:
    config = result.config
    config.require(average_tokens_across_devices=True, label_smoothing_factor=0.0, sync_ref_model=False)
    if trainer == "sft":
        config.choose("loss_type", dict.fromkeys(("nll", "chunked_nll")), "nll")
        if "torch_dtype" in config.values and "average_tokens_across_devices" not in config.values:
            result.notes.append(
                "The config predates TRL 1.20, which averages the loss over all tokens of a step. TRL 0.18, "
                "which open-r1 pins, averaged on each GPU first, and counted one extra token per row."
            )
        return {}
    if trainer == "grpo":
        return convert_policy(result)
    beta = config.take("beta", float, 0.1)
    if trainer == "orpo":
        config.lose("chat_template", "ORPOTrainer adds BOS and EOS tokens where the template has none")
        config.lose(
            "per_device_train_batch_size",
            "the likelihood loss is averaged over all tokens of a step, not over those of each GPU",
        )
        return {"loss": "orpo", "beta": beta}
    config.require(f_divergence_type="reverse_kl", reference_free=False, use_weighting=False)
    losses = {name: name for name in ("sigmoid", "hinge", "ipo", "robust", "apo_zero")}
    options = {"loss": config.choose("loss_type", losses, "sigmoid"), "beta": beta}
    if options["loss"] == "robust":
        return options | {"label_smoothing": config.take("label_smoothing", float, 0.0)}
    config.require(label_smoothing=0.0)  # its effect on sigmoid depends on the version of TRL
    return options
