"""Check, before a job is queued, that its models, examples and tokenizer fit together.

Alignment jobs register ``check_alignment`` as their checker, so that planning a run reports these problems.
"""

from dataclasses import replace

from tokenmill.alignment.configs import ModelOptions, OfflineConfig, TuningConfig, check_cut_prompts
from tokenmill.alignment.examples import tokenizer_sha256_of
from tokenmill.alignment.reinforcement.reward_trial import read_rows_at, try_rewards
from tokenmill.executors.planning.estimate import EstimateRequest, Findings, InputOrigin
from tokenmill.models.continued import check_mtp_depth, describe_new_mtp
from tokenmill.models.origins import check_ids, config_at, model_at, naming_job
from tokenmill.tokens.origins import Vocabulary, check_same, tokenizer_at
from tokenmill.training.optimization.optimizer_config import VECTORS_DO_NOT_DECAY
from tokenmill.training.optimization.rules import RuleMatcher
from tokenmill.training.optimization.table import check_optimizer
from tokenmill.training.parallel_config import check


def check_alignment(config: object, request: EstimateRequest) -> Findings:
    """Check an alignment job's options, and that its models and examples use its ``tokenizer`` input.

    A tokenizer that is not trained yet may turn out equal to an existing one, so it causes only a warning.

    Raises:
        ConfigError: the inputs belong to several tokenizers, or the tokenizer has ids that a model lacks.
        FormatError: the tokenizer or a file of examples is damaged, or the model can have no adapter.
        InputError: the job's rewards cannot read the first rows.
    """
    _check_whole_models(config, request)
    mtp_warnings = _check_mtp(config, request)
    examples = request.origins.get("examples")
    if examples and examples.role.name == "examples" and examples.option("max_prompt_tokens", 0):
        check_cut_prompts(config, request.job)
    with naming_job(request.job):
        try_rewards(config, read_rows_at(examples), is_plan=True)
    warnings = [*_check_lora(config, request), *_check_rules(config, request), *_check_batch(config)]
    warnings += _check_generation_blocks(examples) + _check_reference_experts(config, examples) + mtp_warnings
    with naming_job(request.job):
        warnings += check_optimizer(config.optimizer) if isinstance(config, TuningConfig) else ()
    # Compare the job's tokenizer with those that its models and examples were made with.
    tokenizer = tokenizer_at(request.origins.get("tokenizer"))
    if tokenizer is None:
        return Findings(warnings=tuple(warnings))
    models = {name: model_at(request.origins.get(name)) for name in _model_inputs(config, request)}
    input_tokenizers = {name: model.tokenizer for name, model in models.items() if model}
    input_tokenizers["examples"] = _find_tokenizer_of_examples(examples)
    for name, input_tokenizer in input_tokenizers.items():
        if input_tokenizer is None or not input_tokenizer.differs(tokenizer):
            continue
        # A teacher reads only ids, so the same vocabulary is enough.
        if name == "teacher" and input_tokenizer.has_same_ids(tokenizer):
            continue
        if input_tokenizer.sha256 and tokenizer.sha256:
            check_same([(name, input_tokenizer), ("tokenizer", tokenizer)], job=request.job)
        warnings.append(
            f"the input {name} needs {input_tokenizer}, but the input tokenizer is {tokenizer}; "
            "the job will stop unless the two are equal"
        )
    for model in models.values():
        if model is not None and tokenizer.sha256:
            check_ids(model, tokenizer, where=f"job {request.job}, input tokenizer")
    return Findings(warnings=tuple(warnings))


def _check_whole_models(config: object, request: EstimateRequest) -> None:
    """Reject parallelism that is not supported for a model that transformers or a custom module computes.

    Such a model has ``is_whole`` set. On a CPU, no memory estimate would make this check.
    """
    if not isinstance(config, ModelOptions):
        return
    for held in config.work(request.origins.keys()).models:
        sizes = config_at(request.origins.get(held.input))
        if sizes is not None and sizes.is_whole:
            with naming_job(request.job):
                check(config.parallel, sizes, seq_len=1, num_microbatches=())


def _check_mtp(config: object, request: EstimateRequest) -> list[str]:
    """Reject multi-token prediction for a model that cannot have it, or that has more MTP layers.

    Returns a warning if the job will add MTP layers to the model.
    """
    if not isinstance(config, OfflineConfig) or not config.mtp_depth:
        return []
    origin = request.origins.get("checkpoint")
    model = model_at(origin)
    sizes = config_at(origin)
    with naming_job(request.job):
        if model:
            check_mtp_depth(model.num_mtp_layers, config.mtp_depth, where="mtp_depth")
        if sizes:
            replace(sizes, num_mtp_layers=config.mtp_depth)  # the new config checks itself
    new_layers = describe_new_mtp(model.num_mtp_layers, config.mtp_depth) if model and sizes else ""
    return [new_layers] if new_layers else []


def _check_batch(config: object) -> list[str]:
    """Return a warning for each batch option that has no effect."""
    if not isinstance(config, OfflineConfig):
        return []
    warnings = []
    option = config.batch_option
    if option != "batch_size" and config.batch_size != "auto":
        warnings.append(
            f"batch_size has no effect, since {option} is {getattr(config, option)}; "
            f"set batch_size to auto, or {option} to 0"
        )
    warnings += [
        f"{name} has no effect, since batch_tokens is {config.batch_tokens}; set one of them to 0"
        for name in ("batch_sequences", "last_batch_multiple")
        if config.batch_tokens and getattr(config, name)
    ]
    if not config.batch_sequences and (config.packing_parts > 1 or not config.packing_shuffle):
        warnings.append("packing_parts and packing_shuffle have no effect, since batch_sequences is 0")
    return warnings


def _check_generation_blocks(examples: InputOrigin | None) -> list[str]:
    """Warn if ``loss_on: generation`` is set but the chat template has no generation blocks."""
    if not examples or examples.role.name != "examples" or examples.option("loss_on", "") != "generation":
        return []
    # deferred: this option is rarely used
    from tokenmill.alignment.preparing.templates import NO_BLOCKS_WARNING, has_generation_blocks

    if template := examples.option("chat_template", ""):  # or the name of a built-in one, which has none
        return [] if has_generation_blocks(template) else [NO_BLOCKS_WARNING]
    tokenizer = tokenizer_at(examples.inputs.get("tokenizer"))
    if tokenizer is None or tokenizer.load is None:
        return []
    special = tokenizer.load().special
    return [] if has_generation_blocks(special.chat_template, special.tool_template) else [NO_BLOCKS_WARNING]


def _check_reference_experts(config: object, examples: InputOrigin | None) -> list[str]:
    """Warn if QLoRA quantizes the policy's experts, but the quantized reference model has exact experts."""
    if not (isinstance(config, ModelOptions) and config.quantizes_experts):
        return []
    if not examples or examples.role.name != "reference":
        return []
    if not examples.option("nf4", False) or examples.option("nf4_experts", False):
        return []
    return [
        "the routed experts are in NF4 in training but not in the reference model, so the two differ at "
        f"step 0; add --set jobs.{examples.job}.config.nf4_experts=true"
    ]


def _check_lora(config: object, request: EstimateRequest) -> tuple[str, ...]:
    """Raise the errors that the job would raise for its LoRA options, and return its warnings."""
    if not isinstance(config, TuningConfig) or config.lora is None:
        return ()
    from tokenmill.alignment.adapters import check_layers  # they import torch
    from tokenmill.alignment.lora import with_default_layers
    from tokenmill.alignment.new_tokens import check_new_rows

    sizes = config_at(request.origins.get("checkpoint"), is_tuned=True)
    model = model_at(request.origins.get("checkpoint"))
    if sizes is not None and model is not None and model.has_new_tokens:
        has_head = any(held.learns and not held.has_score for held in config.work(request.origins).models)
        check_new_rows(sizes, config.lora, job=request.job, has_head=has_head)
    with naming_job(request.job):
        return () if sizes is None else check_layers(sizes, with_default_layers(config.lora, sizes))


def _check_rules(config: object, request: EstimateRequest) -> list[str]:
    """Reject an optimizer rule that is ambiguous or matches nothing, and return any warnings."""
    if not isinstance(config, TuningConfig) or config.optimizer.rules == VECTORS_DO_NOT_DECAY:
        return []
    sizes = config_at(request.origins.get("checkpoint"), is_tuned=True)
    model = model_at(request.origins.get("checkpoint"))
    if sizes is None or model is None:
        return []
    matcher = RuleMatcher(config.optimizer.rules, sizes, takes_published=True)
    warnings = matcher.review(has_new_tokens=model.has_new_tokens, prefix=f"jobs.{request.job}.config")
    with naming_job(request.job):
        matcher.check_tuning(has_adapters=config.lora is not None)
    return warnings


def _model_inputs(config: object, request: EstimateRequest) -> list[str]:
    """Return the inputs whose models must use the job's tokenizer. A reward model may have its own."""
    if not isinstance(config, ModelOptions):
        return ["checkpoint"]
    models = config.work(request.origins.keys()).models
    return list(dict.fromkeys(held.input for held in models if held.learns or not held.has_score))


def _find_tokenizer_of_examples(origin: InputOrigin | None) -> Vocabulary | None:
    """Return the tokenizer that the examples were or will be made with, or None if it is unknown."""
    if origin is None:
        return None
    for name, url in origin.files().items():
        if name.rpartition("/")[2].startswith("train"):  # as the job chooses its files
            return Vocabulary(where=url, sha256=tokenizer_sha256_of(url))
    if origin.role.name in ("examples", "reference"):
        return tokenizer_at(origin.inputs.get("tokenizer"))
    return None
