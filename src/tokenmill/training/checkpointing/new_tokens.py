"""The job that adds tokens to a model: it grows the tokenizer and every tensor with a row per token.

    checkpoint, tokenizer ──run──▶ checkpoint, tokenizer

The row of a new token is the mean of the rows of its *pieces*, the tokens into which the old tokenizer split
its text. If the model has padded its vocabulary, those spare rows are used before any row is appended. The
result is an ordinary checkpoint, so no later job and no parallel layout needs to know about the change.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import ConfigError, IdentityError
from tokenmill.executors.planning.estimate import (
    EstimateRequest,
    EstimateTable,
    Findings,
    JobEstimate,
    checker,
    estimator,
)
from tokenmill.models.carried import Carried
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.checkpoint.views import CheckpointView
from tokenmill.models.huggingface.convert import MULTIMODAL_KEY, shapes_of
from tokenmill.models.origins import check_model_inputs, config_at, model_at
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import (
    CONTEXT_KEY,
    LAYER_CODE_KEY,
    MERGE_KEY,
    NEW_TOKENS_KEY,
    ORIGIN_KEY,
    TUNING_KEY,
    State,
)
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.new_tokens import GrownTokenizer, NewTokens, add_tokens, show_tokens
from tokenmill.tokens.origins import grown_tokenizer_at
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.importing import publish_weights
from tokenmill.training.checkpointing.masters import exact_name
from tokenmill.training.checkpointing.pretrained_config import files_of

SHARD_BYTES = 1_000_000_000
"""Bytes of weights per file of the grown checkpoint. This much is held in memory at a time."""
_KEPT_KEYS = ("config", CONTEXT_KEY, LAYER_CODE_KEY, MERGE_KEY, MULTIMODAL_KEY, ORIGIN_KEY)
"""Keys of a checkpoint's metadata that are copied unchanged to the checkpoint with new tokens."""
_MAX_SHOWN = 20


def grow_model(
    source: Checkpoint, old: Tokenizer, grown: GrownTokenizer
) -> tuple[Iterator[tuple[str, Tensor]], State]:
    """Return the weights and the metadata of a checkpoint that has a row added for each new token.

    Raises:
        IdentityError: ``old`` is not the model's tokenizer.
    """
    sizes = TransformerConfig(**source.state.model)
    trained_sha256 = source.state.extra.get("tokenizer_sha256") or old.sha256
    num_old_ids = min(grown.pieces, default=old.vocab_size)
    if trained_sha256 != old.sha256 or sizes.vocab_size < num_old_ids:
        raise IdentityError(
            "the model was trained with another tokenizer",
            where=source.url,
            expected=f"at most {sizes.vocab_size} ids, sha256 {trained_sha256}",
            got=f"{num_old_ids} ids, sha256 {old.sha256}",
            fix="use the model's own tokenizer, and list every token that it lacks in new_tokens",
        )
    vocab_size = max(sizes.vocab_size, grown.tokenizer.vocab_size)
    check_whole_tables(sizes)
    extra = {key: value for key, value in source.state.extra.items() if key in _KEPT_KEYS}
    extra["tokenizer_sha256"] = grown.tokenizer.sha256
    extra["vocabulary_sha256"] = grown.tokenizer.vocabulary_sha256
    extra[NEW_TOKENS_KEY] = [*source.state.extra.get(NEW_TOKENS_KEY, ()), *_describe_tokens(grown)]
    state = replace(source.state, model={**source.state.model, "vocab_size": vocab_size}, extra=extra)
    return _grow_weights(source, _find_tables(sizes), grown.pieces, vocab_size), state


def mark_new_tokens(source: Checkpoint) -> Checkpoint:
    """Return a view of a checkpoint whose carried tensors are recorded as lacking the model's new tokens."""
    state = replace(Carried.from_state(source.state), has_new_tokens=True).add_to(source.state)
    return CheckpointView(source, state, {name: name for name in source.names})


def _describe_tokens(grown: GrownTokenizer) -> list[dict[str, Any]]:
    """Return the records of the new tokens and new stop tokens, for the checkpoint's metadata."""
    added = grown.tokenizer.added_tokens()
    stop_ids = grown.tokenizer.special.stop_ids
    return [
        {
            "id": token_id,
            "content": added[token_id].content,
            "special": added[token_id].special,
            "stop": token_id in stop_ids,
        }
        for token_id in sorted({*grown.pieces, *grown.new_stop_ids})
    ]


def _find_tables(sizes: TransformerConfig) -> set[str]:
    """Return the names of the tensors whose shape depends on the vocabulary size.

    A tied head is included, since a checkpoint may store it too.
    """
    untied = replace(sizes, tied_embeddings=False)
    larger = shapes_of(replace(untied, vocab_size=sizes.vocab_size + 1))
    return {f"model.{name}" for name, shape in shapes_of(untied).items() if shape != larger[name]}


def check_whole_tables(sizes: TransformerConfig) -> None:
    """Raise ConfigError if rows cannot be added to the per-token tables of a custom or transformers model.

    Each such table must be floating-point and have exactly one row per token of the vocabulary.
    """
    if sizes.whole is None:  # a built-in model
        return
    with torch.device("meta"):
        tensors = Transformer(replace(sizes, tied_embeddings=False)).state_dict()
    growing_names = _find_tables(sizes)
    for name, value in tensors.items():
        grows_with_vocabulary = f"model.{name}" in growing_names
        if sizes.module is not None and not grows_with_vocabulary:
            continue  # its shape is the same for two vocabulary sizes, so an equal length is a coincidence
        has_row_per_token = len(value) == sizes.vocab_size
        is_integer_table = has_row_per_token and not value.is_floating_point()
        if grows_with_vocabulary != has_row_per_token or is_integer_table:
            raise ConfigError(
                f"{sizes.whole.title} has a per-token table to which tokenmill cannot add rows",
                where="new_tokens",
                got=f"{name} {list(value.shape)}",
                fix="remove new_tokens, and use the tokenizer's reserved tokens instead",
            )


def _grow_weights(
    source: Checkpoint, tables: set[str], pieces: Mapping[int, Sequence[int]], vocab_size: int
) -> Iterator[tuple[str, Tensor]]:
    """Yield the model's weights, with a row for each new token in the tensors named in ``tables``.

    ``pieces`` maps each new token's id to the ids into which the old tokenizer split its text.
    """
    for name in [name for name in source.names if name.startswith("model.")]:
        weight = source.read(exact_name(source, name))
        source.close()  # otherwise the mapped pages would double the resident memory
        if name in tables:
            weight = torch.cat([weight, weight.new_empty(vocab_size - len(weight), *weight.shape[1:])])
            for token_id, piece_ids in pieces.items():
                weight[token_id] = weight[list(piece_ids)].double().mean(0)
        yield name, weight


def _describe_growth(grown: GrownTokenizer, num_rows: int) -> str:
    """Describe the new tokens and the change of the vocabulary size, for the log and the plan."""
    if not grown.pieces:
        stop_tokens = " ".join(map(grown.tokenizer.token, grown.new_stop_ids))
        return f"no new tokens; generation also ends at {stop_tokens}"
    vocab_size = max(num_rows, grown.tokenizer.vocab_size)
    rows = f"grows from {num_rows:,} to {vocab_size:,}"
    if vocab_size == num_rows:
        rows = f"stays {num_rows:,}, since it was padded"
    added = grown.tokenizer.added_tokens()
    shown = show_tokens(added[token_id].content for token_id in grown.pieces)
    return (
        f"{len(grown.pieces):,} new ({shown}), from id {min(grown.pieces):,}; the model's vocab_size {rows}"
    )


def _plan_tokenizer(config: NewTokens, request: EstimateRequest) -> GrownTokenizer | None:
    """Predict the tokenizer that the job will write, or return None if it is not known yet.

    The tokenizer of a GGUF file is known only through the imported model.
    """
    origin = request.origins.get("tokenizer")
    if grown := grown_tokenizer_at(origin, config):
        return grown
    model = model_at(origin) if origin and origin.role.name == "import" else None
    model_tokenizer = model.tokenizer if model else None
    return add_tokens(model_tokenizer.load(), config) if model_tokenizer and model_tokenizer.load else None


def _check(config: NewTokens, request: EstimateRequest) -> Findings:
    check_model_inputs(config, request)
    if (sizes := config_at(request.origins.get("checkpoint"))) is not None:
        check_whole_tables(sizes)
    grown = _plan_tokenizer(config, request)
    return Findings(warnings=grown.warnings if grown else ())


def _estimate(config: NewTokens, request: EstimateRequest) -> JobEstimate:
    model = model_at(request.origins.get("checkpoint"))
    grown = _plan_tokenizer(config, request)
    if grown is None or model is None or "vocab_size" not in model.sizes:
        return JobEstimate.unknown("the model or the tokenizer is not known yet")
    num_rows = model.sizes["vocab_size"]
    text = _describe_growth(grown, num_rows)
    table = EstimateTable(title="vocabulary", columns=("what", "value"), rows=(("tokens", text),))
    values = {"num_new_tokens": len(grown.pieces), "vocab_size": max(num_rows, grown.tokenizer.vocab_size)}
    return JobEstimate(tables=(table,), values=values, summary=f"tokens: {text}")


@role("new_tokens", model_from="checkpoint", tokenizer_from="tokenizer")
@checker(_check)
@estimator(_estimate)
@ports(lambda _: Ports(needs=("checkpoint", "tokenizer"), gives=("checkpoint", "tokenizer")))
def run(config: NewTokens, task: Task) -> None:
    """Add tokens to a model and its tokenizer.

    Raises the errors of ``add_tokens`` and ``grow_model``.
    """
    source = tensor_files.open_pieces(task.inputs("checkpoint"))
    old = load_tokenizer(task.inputs("tokenizer"))
    grown = add_tokens(old, config)
    weights, state = grow_model(source, old, grown)
    if TUNING_KEY in source.state.extra:
        state = replace(state, extra={**state.extra, TUNING_KEY: source.state.extra[TUNING_KEY]})

    # Write the two outputs.
    publish_weights(task, weights, state, shard_bytes=SHARD_BYTES, carried_from=mark_new_tokens(source))
    for name, data in files_of(grown.tokenizer).items():
        with task.output(f"tokenizer/{name}") as file:
            file.write(data)

    # Report what has changed.
    task.counters.add("new_tokens", len(grown.pieces))
    text = _describe_growth(grown, source.state.model["vocab_size"])
    task.log.info("tokens: %s", text)
    task.report.note(f"Tokens of {task.job.name}", text)
    task.warn(*(f"{warning[0].upper()}{warning[1:]}." for warning in grown.warnings))
    rows = [
        [token_id, repr(grown.tokenizer.token(token_id)), " ".join(map(old.token, ids))]
        for token_id, ids in list(grown.pieces.items())[:_MAX_SHOWN]
    ]
    task.report.table("First new tokens", columns=["id", "token", "old pieces"], rows=rows)
