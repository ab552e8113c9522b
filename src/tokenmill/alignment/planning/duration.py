"""Estimate the wall time of a job on stored answers, for ``tokenmill plan``.

The number of tokens is estimated from the size of the files with the rows. The time is their FLOPs divided by
a typical speed of the hardware.
"""

import math
from collections.abc import Sequence

from tokenmill import storage
from tokenmill.alignment.configs import ModelOptions, OfflineConfig, TuningConfig
from tokenmill.alignment.heldout.groups import HeldoutAmount
from tokenmill.alignment.planning.memory import Setup
from tokenmill.errors import TokenmillError
from tokenmill.executors.planning.estimate import Duration, EstimateRequest, InputOrigin
from tokenmill.tokens.usual_sizes import BYTES_PER_TOKEN
from tokenmill.training.planning.size_choice import typical_flops
from tokenmill.training.planning.text_size import estimate_file_tokens

_ROW_TOKENS = 400.0
"""Assumed tokens per row for formats whose rows are not lines.

It affects the number of steps in an epoch, but not the number of tokens.
"""
_TEMPLATE_TOKENS = 25
"""Tokens that a chat template adds to each row, often with a system prompt. They dominate short rows."""
_NUM_VERDICT_PASSES = 3
"""Extra passes over the held-out rows: one at step 0, and two with swapped questions."""
_SAMPLE_BYTES = 1_000_000
_PASS_SHARE = 1 / 3
"""Share of a step's FLOPs for each of: forward pass, activation gradients, weight gradients."""


def estimate_duration(
    config: ModelOptions,
    setup: Setup,
    request: EstimateRequest,
    sources: Sequence[tuple[float, list[str]]] = (),
) -> Duration | None:
    """Estimate the job's duration at a typical speed of its hardware.

    ``sources`` has the weight and the URLs of each source, if the rows are weighted. Returns None if the job
    samples answers, or if the amount of data or the speed is unknown.
    """
    preparer = find_preparer(request.origins.get("examples"))
    flops_per_second = typical_flops(request.hardware, setup.dtype, config.num_threads, is_gpu=setup.is_gpu)
    if setup.work.max_new_tokens or preparer is None or "rows" not in preparer.inputs or not flops_per_second:
        return None
    # Estimate the tokens of all rows from the file sizes, and add those of the chat template.
    urls = list(preparer.inputs["rows"].files().values())
    sizes = [
        (weight, estimate_file_tokens(source_urls) or 0) for weight, source_urls in sources or [(1.0, urls)]
    ]
    stored_tokens = sum(weight * size for weight, size in sizes)
    if not stored_tokens:
        return None
    text_tokens = _estimate_row_tokens(urls[0])
    row_tokens = text_tokens + (_TEMPLATE_TOKENS if preparer.option("as_chat", True) else 0)
    num_tokens = min(
        stored_tokens * row_tokens / text_tokens, preparer.option("max_total_tokens", 0) or math.inf
    )
    model = setup.sizes["checkpoint"]
    # A job that does not train makes one forward pass over the tokens. For a training job, count the tokens
    # of its steps and the held-out rows that it scores.
    flops_share = _PASS_SHARE
    num_steps = 0
    num_scored = 0.0
    num_epochs = 0.0
    if isinstance(config, TuningConfig):
        mean_copies = stored_tokens / sum(min(weight, 1) * size for weight, size in sizes)
        num_rows, num_heldout = _estimate_split(
            preparer, stored_tokens / text_tokens, mean_copies, num_tokens / row_tokens
        )
        if isinstance(config, OfflineConfig):
            config = config.within_tokens(num_rows, row_tokens, setup.max_tokens)
        chosen = config.chosen(num_rows, model.hidden_size)
        num_steps = chosen.steps_for(num_rows)
        num_tokens = num_steps * chosen.batch_size * row_tokens
        num_epochs = num_steps * chosen.batch_size / num_rows
        # LoRA skips the gradients of the frozen weights.
        flops_share = 1 - _PASS_SHARE if config.lora else 1.0
        num_passes = math.ceil(num_steps / chosen.find_heldout_interval(num_steps)) + _NUM_VERDICT_PASSES
        num_scored = num_passes * min(config.heldout_examples, num_heldout)
    per_token = model.flops_per_token(min(setup.text_tokens, round(row_tokens)), is_causal=True)
    flops = (flops_share * num_tokens + _PASS_SHARE * num_scored * row_tokens) * per_token
    seconds = flops / (flops_per_second * request.num_tasks)
    return Duration(
        seconds=seconds, num_threads=config.num_threads, num_steps=num_steps, num_epochs=num_epochs
    )


def find_preparer(origin: InputOrigin | None) -> InputOrigin | None:
    """Return the job that tokenizes the examples.

    Returns None if a job between it and this one may change the examples' number or length.
    """
    if origin is not None and origin.role.name == "reference":
        return find_preparer(origin.inputs.get("examples"))
    return origin if origin is not None and origin.role.name == "examples" else None


def _estimate_split(
    preparer: InputOrigin, num_weighted: float, mean_copies: float, max_trained: float
) -> tuple[int, float]:
    """Estimate the numbers of training rows and of held-out rows.

    ``mean_copies`` is how often source weights repeat a row on average. A held-out row takes its copies with
    it.
    """
    num_rows = round(num_weighted / mean_copies)

    # Rows that the user supplied for validation come on top of those that are split off.
    heldout_input = preparer.inputs.get("heldout_rows")
    urls = list(heldout_input.files().values()) if heldout_input else []
    num_supplied = (estimate_file_tokens(urls) or 0) / _estimate_row_tokens(urls[0]) if urls else 0

    # The split holds out a share of the rows, but at least ``min_heldout``.
    amount = HeldoutAmount(preparer.option("heldout_share", 0.0), preparer.option("min_heldout_questions", 0))
    num_single: int = 0 if urls else min(preparer.option("num_heldout_rows", 0), num_rows // 2)
    min_heldout = max(num_single, amount.count_minimum(num_rows))
    num_left = max(1.0, (num_rows - max(min_heldout, num_rows * amount.share)) * mean_copies)

    # The preparer's token limit counts only training rows, and it reads no further.
    share_read = min(1.0, max_trained / num_left)
    num_trained = max(1, round(share_read * num_left))
    if share_read < 1:
        min_heldout = max(min(num_single, num_trained), amount.count_minimum(num_trained))
    return num_trained, num_supplied + max(min_heldout, share_read * num_rows * amount.share)


def _estimate_row_tokens(url: str) -> float:
    """Estimate the mean tokens per row from the start of a file, without those of a chat template."""
    if not url.lower().endswith((".jsonl", ".ndjson", ".csv", ".tsv")):
        return _ROW_TOKENS
    try:
        with storage.open_input(url) as file:
            head = file.read(_SAMPLE_BYTES)
    except (TokenmillError, OSError):  # the job that reads the file reports it in full
        return _ROW_TOKENS
    num_rows = sum(1 for line in head.splitlines() if line.strip())
    return max(1.0, len(head) / num_rows / BYTES_PER_TOKEN) if num_rows else _ROW_TOKENS
