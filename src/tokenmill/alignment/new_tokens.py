"""Support for LoRA adapters of a model to which new tokens were added.

The embedding rows of the new tokens must be trained, and the adapter must record the tokens. An adapter is
used with the published base model, which lacks them. The adapter's folder therefore lists the tokens in
``new_tokens.json``, and a merge adds them to the model first.

In this module, ``own`` is the tokenizer that was saved with the adapter.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.alignment.configs import LoraConfig
from tokenmill.errors import ConfigError, FormatError, IdentityError
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.tokens.new_tokens import NewTokens, add_tokens, show_tokens
from tokenmill.tokens.special import GENERATION_NAME, TEMPLATE_NAME
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.importing import write_checkpoint
from tokenmill.training.checkpointing.new_tokens import SHARD_BYTES, grow_model, mark_new_tokens

TOKENS_NAME = "new_tokens.json"


def check_new_rows(sizes: TransformerConfig, lora: LoraConfig, *, job: str, has_head: bool = True) -> None:
    """Raise ConfigError unless LoRA training also trains the embedding rows of the new tokens."""
    needed = {"embed.weight", "head.weight"} if has_head else {"embed.weight"}
    if not needed <= set(lora.saved_weights(is_tied=sizes.tied_embeddings)):
        raise ConfigError(
            "the model has new tokens, and LoRA alone would leave their embeddings untrained",
            where=f"job {job}, lora.modules_to_save",
            expected="[embed, head]",
            got=f"[{', '.join(lora.modules_to_save)}]",
            fix=f"--set 'jobs.{job}.config.lora.modules_to_save=[embed, head]'",
        )


def with_tokens_of_adapter(
    source: Checkpoint, tokenizer: Tokenizer, url: str, folder: str
) -> tuple[Checkpoint, Tokenizer]:
    """Return the model and its tokenizer with an adapter's new tokens added, if they lack them.

    Args:
        source: the model.
        tokenizer: the model's tokenizer.
        url: the adapter's ``new_tokens.json``.
        folder: receives the checkpoint with the larger vocabulary.

    Raises:
        FormatError: the file is damaged.
        IdentityError: the tokens would get other ids than the adapter was trained with.
    """
    listed = _read_listed(url)
    grown = tokenizer
    for group in _split_in_order([token for token in listed if token["id"] >= tokenizer.vocab_size]):
        addition = add_tokens(grown, group)
        weights, state = grow_model(source, grown, addition)
        target = storage.join(folder, str(min(addition.pieces)))
        source = write_checkpoint(target, weights, state, SHARD_BYTES, carried_from=mark_new_tokens(source))
        grown = addition.tokenizer
    if misplaced := _find_misplaced(grown, listed):
        raise IdentityError(
            "the adapter's new tokens would get different ids in this model's tokenizer",
            where=url,
            expected=f"the id {misplaced['id']} for {misplaced['content']!r}",
            got=f"a tokenizer of {tokenizer.vocab_size} ids",
            fix="pass the model that the adapter was trained on",
        )
    stops = [
        token["content"] for token in listed if token["stop"] and token["id"] not in grown.special.stop_ids
    ]
    if stops:
        grown = add_tokens(grown, NewTokens(stop_tokens=tuple(stops))).tokenizer
    return source, grown


def choose_tokenizer(base: Tokenizer, own: Tokenizer | None, num_rows: int) -> tuple[Tokenizer, list[str]]:
    """Choose the tokenizer of a merged model, and return it with any warnings.

    ``own`` is the adapter's tokenizer, and ``num_rows`` the number of the merged model's embeddings. The base
    model's tokenizer file is kept unless the tokens differ, since token shards refer to it by its digest.

    Raises:
        IdentityError: the merged model would lack a stop token of the adapter, or a token of its template.
    """
    if own is None:
        return base, []
    if own.vocab_size <= num_rows and own.vocabulary_sha256 != base.vocabulary_sha256:
        # An adapter's folder lacks the sampling defaults and further stop tokens, and may lack a template.
        inherited = base.companions()
        generation = json.loads(inherited[GENERATION_NAME]) | {"eos_token_id": list(own.special.stop_ids)}
        files = own.companions() | {GENERATION_NAME: storage.dump_json(generation)}
        base = with_chat_format_of_adapter(Tokenizer(own.data, files=files), base)
    if lost := find_lost_stops(base, own):
        raise IdentityError(
            "the model's tokenizer lacks the adapter's stop tokens, so the merged model would not stop",
            expected=f"{show_tokens(lost)}, at the ids that they have in the adapter's tokenizer",
            fix="pass the model that the adapter was trained on; or, to keep the model's own stop tokens, "
            "remove the tokenizer's files from the adapter's folder",
        )
    warnings = []
    if own.vocab_size > base.vocab_size:
        omitted = [own.token(token_id) for token_id in range(base.vocab_size, own.vocab_size)]
        if markers := [token for token in omitted if token in own.special.chat_template]:
            raise IdentityError(
                "the adapter has no embeddings for tokens that its chat template writes",
                got=show_tokens(markers),
                fix="pass the model that the adapter was trained on; or, to keep the model's own template, "
                "remove the tokenizer's files from the adapter's folder",
            )
        added = show_tokens(omitted)
        warnings.append(f"the adapter has no embeddings for its added tokens {added}, so they are omitted")
    return with_chat_format_of_adapter(base, own), warnings


def find_lost_stops(tokenizer: Tokenizer, own: Tokenizer) -> list[str]:
    """Return the stop tokens of an adapter's tokenizer that the model's lacks under the same id.

    ``own`` is the adapter's tokenizer.
    """
    backend = tokenizer.backend()
    return [
        own.token(stop_id)
        for stop_id in own.special.stop_ids
        if backend.id_to_token(stop_id) != own.token(stop_id)
    ]


def with_chat_format_of_adapter(tokenizer: Tokenizer, own: Tokenizer) -> Tokenizer:
    """Return ``tokenizer`` with the chat template and the stop tokens of an adapter's tokenizer.

    ``own`` is the adapter's tokenizer. A stop token is skipped if ``tokenizer`` lacks it under the same id.
    """
    files = tokenizer.companions()
    # Other training frameworks often add a padding token, so only the ids of the stop tokens must agree.
    lost = find_lost_stops(tokenizer, own)
    stops = [stop_id for stop_id in own.special.stop_ids if own.token(stop_id) not in lost]
    generation = json.loads(files[GENERATION_NAME]) | {"eos_token_id": [*tokenizer.special.stop_ids, *stops]}
    files[GENERATION_NAME] = storage.dump_json(generation)
    if own.special.chat_template not in ("", tokenizer.special.chat_template):
        files[TEMPLATE_NAME] = own.special.chat_template.encode()
    return Tokenizer(tokenizer.data, files=files)


def _read_listed(url: str) -> list[dict[str, Any]]:
    """Read and validate the list of tokens in ``new_tokens.json``."""
    kinds = {"id": int, "content": str, "special": bool, "stop": bool}
    try:
        listed = json.loads(storage.read_bytes(url))
        return [{key: kind(token[key]) for key, kind in kinds.items()} for token in listed]
    except (ValueError, TypeError, KeyError) as error:
        raise FormatError(
            "the adapter's list of tokens is damaged",
            where=url,
            expected=f"a list of objects with {', '.join(kinds)}",
            got=repr(error),
            fix="export the adapter again",
        ) from error


def _find_misplaced(tokenizer: Tokenizer, listed: Sequence[Mapping[str, Any]]) -> Mapping[str, Any] | None:
    """Return the first listed token that the tokenizer lacks or has under another id, or None."""
    backend = tokenizer.backend()
    return next((token for token in listed if backend.token_to_id(token["content"]) != token["id"]), None)


def _split_in_order(listed: Sequence[Mapping[str, Any]]) -> list[NewTokens]:
    """Group the tokens into successive additions that reproduce their original ids.

    One addition puts ordinary tokens before special ones, so an ordinary token after a special token starts a
    new group.
    """
    groups: list[list[Mapping[str, Any]]] = []
    for token in listed:
        if not groups or (groups[-1][-1]["special"] and not token["special"]):
            groups.append([])
        groups[-1].append(token)
    return [
        NewTokens(
            tokens=tuple(token["content"] for token in group if not token["special"]),
            special_tokens=tuple(token["content"] for token in group if token["special"]),
            stop_tokens=tuple(token["content"] for token in group if token["stop"]),
        )
        for group in groups
    ]
