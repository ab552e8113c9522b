"""Read a model's special tokens and chat template from the companion files of its ``tokenizer.json``.

    tokenizer_config.json     eos_token, bos_token, add_bos_token, chat_template, response_template
    special_tokens_map.json   the same tokens, in folders without tokenizer_config.json
    chat_template.jinja       the template, in newer folders
    generation_config.json    eos_token_id: every id that ends generation
    config.json               the same ids, in folders without generation_config.json

``Tokenizer`` calls ``read_special`` when it is loaded. The files are in Hugging Face's format (transformers,
``tokenization_utils_base.py``), so an export can copy them. If no file names the end token, it is
``<|endoftext|>``, or else the only one of ``END_TOKENS`` that the tokenizer has.

Gemma models begin every text with ``<bos>``, whatever these files say. The files of Gemma 4 ``-it`` leave
that token to the chat template, and without it the model degenerates
(github.com/ggml-org/llama.cpp/pull/21500).
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.errors import ConfigError, FormatError
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.chat.prelude import add_prelude, split_prelude

END_TOKEN = "<|endoftext|>"  # noqa: S105 - a token of text, no password
END_TOKENS = (END_TOKEN, "</s>", "<|end_of_text|>", "<eos>")
"""Names of the token that ends a document: GPT-2 and Qwen, Llama 2 and Mistral, Llama 3, Gemma."""
_CALL_ENDS = ("<|call|>", "<|eom_id|>")
"""Tokens that end a tool call in gpt-oss and Llama 3. Some of their folders omit them from the stop ids."""
_GEMMA_BEGIN = "<bos>"
_GEMMA4_TURN = "<|turn>"
"""Identifies a tokenizer.json of Gemma 4 that comes without its companion files."""

TOKENIZER_NAME = "tokenizer.json"
CONFIG_NAME = "tokenizer_config.json"
PIECES_NAME = "tokenizer.model"
"""SentencePiece's model file, which older folders have instead of a tokenizer.json."""
ADDED_NAME = "added_tokens.json"
"""The tokens that were added to a SentencePiece model."""
GENERATION_NAME = "generation_config.json"
TEMPLATE_NAME = "chat_template.jinja"
MAP_NAME = "special_tokens_map.json"
_MODEL_NAME = "config.json"
MULTIMODAL_NAME = "source_multimodal_config.json"
"""A JSON file with the text of a multimodal model's small files, by file name.

It is kept with the tokenizer from import to export.
"""
COMPANIONS = (CONFIG_NAME, GENERATION_NAME, TEMPLATE_NAME, MAP_NAME, _MODEL_NAME, MULTIMODAL_NAME)
"""The names of the config and chat template files that accompany a tokenizer.json."""


@dataclass(frozen=True, kw_only=True)
class SpecialTokens:
    """A model's BOS, EOS and stop token ids, and its chat templates."""

    end_id: int
    """The id that ends a document (EOS)."""
    stop_ids: tuple[int, ...]
    """The ids that end generation, including ``end_id``."""
    begin_id: int | None = None
    """The BOS id, or None if the model has no such token. Not every tokenizer prepends it."""
    begin: tuple[int, ...] = ()
    """Ids that the tokenizer puts before every text."""
    chat_template: str = ""
    """The Jinja chat template. Empty if the model has none."""
    tool_template: str = ""
    """The separate chat template for conversations with tools, if the model has one."""
    response_template: str = ""
    """The JSON description of the format of the model's replies. Empty if the model has none."""
    prompt_defaults: PromptDefaults = field(default_factory=PromptDefaults, compare=False)
    """The default system prompt and options that an export wrote into the chat template.

    They have been removed from ``chat_template`` and ``tool_template``.
    """

    @property
    def prefix(self) -> tuple[int, ...]:
        """Context for predicting the first token of a text.

        As in lm-evaluation-harness (``HFLM.prefix_token_id``): the begin token, or else the end token.
        """
        return self.begin or (self.end_id if self.begin_id is None else self.begin_id,)


def read_special(
    tokenizer: Any, files: Mapping[str, bytes], *, where: str, end_token: str = ""
) -> SpecialTokens:
    """Read a model's special tokens and chat templates from its companion files.

    Args:
        tokenizer: the model's ``tokenizers.Tokenizer``.
        files: the contents of any of the ``COMPANIONS``, by file name.
        where: the tokenizer's location, for messages.
        end_token: if not empty, overrides the end token that the files name.

    Raises:
        ConfigError: the end token is unknown, or the tokenizer lacks the requested one.
        FormatError: a file is damaged, or names a token that the tokenizer lacks.
    """
    configs = {
        name: parse_companion(name, data, where)
        for name, data in files.items()
        if name.endswith(".json") and name != TOKENIZER_NAME
    }
    settings = _tokenizer_settings(configs)
    generation = _generation_settings(configs)

    # Find the end token. Only added tokens can be stop ids: transformers writes a default of 2 into configs,
    # even if that id is an ordinary token.
    added_tokens = tokenizer.get_added_tokens_decoder()
    stop_ids = [stop_id for stop_id in _ids_of(generation.get("eos_token_id")) if stop_id in added_tokens]
    end_text = end_token or str(settings.get("eos_token") or "")
    if end_text:
        end_id = _id_of(tokenizer, end_text, where, is_requested=bool(end_token))
    elif stop_ids:
        end_id = stop_ids[0]
    else:
        end_id = _id_of(tokenizer, _default_end(tokenizer, where), where)

    # Find the BOS token, and the ids that are prepended to every text.
    prepended_ids = _added_begin(tokenizer)
    begin_id = prepended_ids[0] if prepended_ids else None
    if settings.get("bos_token"):
        begin_id = _id_of(tokenizer, str(settings["bos_token"]), where)
    elif CONFIG_NAME not in files and begin_id is None:
        begin_id = next(iter(_ids_of(generation.get("bos_token_id"))), None)
    adds_begin = settings.get("add_bos_token")  # Llama's class lets it override the tokenizer.json
    if adds_begin is not None and begin_id is not None:
        prepended_ids = (begin_id,) if adds_begin else ()
    if not prepended_ids:
        gemma_begin = _find_gemma_begin(tokenizer, configs)
        if gemma_begin is not None:
            begin_id = gemma_begin
            prepended_ids = (gemma_begin,)

    # Find the chat templates. A token that ends a tool call in the template also ends generation.
    config_templates = settings.get("chat_template")
    template, defaults = split_prelude(_template(config_templates, files.get(TEMPLATE_NAME), where))
    tool_template = "" if TEMPLATE_NAME in files else _named(config_templates, "tool_use")
    call_end_ids = [tokenizer.token_to_id(token) for token in _CALL_ENDS if token in template]
    stop_ids += [call_end_id for call_end_id in call_end_ids if call_end_id in added_tokens]
    return SpecialTokens(
        end_id=end_id,
        stop_ids=tuple(dict.fromkeys((end_id, *stop_ids))),
        begin_id=begin_id,
        begin=prepended_ids,
        chat_template=template,
        tool_template=split_prelude(tool_template)[0],
        prompt_defaults=defaults,
        response_template=_description(configs.get(CONFIG_NAME, {}).get("response_template")),
    )


def _generation_settings(configs: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the values of generation_config.json, filling those that it lacks from config.json."""
    settings = dict(configs.get(GENERATION_NAME, {}))
    for key, value in configs.get(_MODEL_NAME, {}).items():
        if settings.get(key) is None:
            settings[key] = value
    return settings


def _find_gemma_begin(tokenizer: Any, configs: Mapping[str, Mapping[str, Any]]) -> int | None:
    """Return the id of ``<bos>`` if the tokenizer belongs to one of Gemma's families, else None."""
    families = (
        configs.get(CONFIG_NAME, {}).get("tokenizer_class"),
        configs.get(_MODEL_NAME, {}).get("model_type"),
    )
    is_named = any(str(family).lower().startswith("gemma") for family in families)
    if not is_named and tokenizer.token_to_id(_GEMMA4_TURN) is None:
        return None
    begin_id: int | None = tokenizer.token_to_id(_GEMMA_BEGIN)
    return begin_id


def parse_companion(name: str, data: bytes, where: str) -> dict[str, Any]:
    """Parse a tokenizer's JSON config file, or raise ``FormatError`` if it is not a JSON object."""
    try:
        value = json.loads(data)
        json.dumps(value, ensure_ascii=False).encode()  # half a surrogate pair could not be written again
    except (ValueError, RecursionError) as error:
        raise FormatError(
            "the file is not valid JSON", where=f"{name} next to {where}", got=str(error)
        ) from error
    if not isinstance(value, dict):
        raise FormatError(
            "the file does not contain a JSON object",
            where=f"{name} next to {where}",
            got=type(value).__name__,
        )
    templates = value.get("chat_template")
    if isinstance(templates, list) and not all(isinstance(template, dict) for template in templates):
        raise FormatError(
            "a list of chat templates is damaged",
            where=f"{name} next to {where}, chat_template",
            expected="objects with a name and a template",
            got=str(templates)[:100],
        )
    return value


def _tokenizer_settings(configs: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the merged values of tokenizer_config.json and special_tokens_map.json.

    Tokens are returned as text, although older files wrap them in a mapping.
    """
    merged = {**configs.get(MAP_NAME, {}), **configs.get(CONFIG_NAME, {})}
    return {
        key: value["content"] if isinstance(value, Mapping) and "content" in value else value
        for key, value in merged.items()
    }


def _ids_of(value: Any) -> tuple[int, ...]:
    """Return the ids in a config value, which may be null, one id or a list."""
    values = value if isinstance(value, list) else [value]
    return tuple(item for item in values if type(item) is int)


def _id_of(tokenizer: Any, token: str, where: str, *, is_requested: bool = False) -> int:
    token_id = tokenizer.token_to_id(token)
    if token_id is None:
        special = [added.content for added in tokenizer.get_added_tokens_decoder().values()]
        error_type = ConfigError if is_requested else FormatError
        raise error_type(
            "the tokenizer has no such token", where=where, expected=token, got=", ".join(special)
        )
    return int(token_id)


def _default_end(tokenizer: Any, where: str) -> str:
    """Return the end token that has a conventional name, or raise ``ConfigError`` if that is unclear."""
    known = [token for token in END_TOKENS if tokenizer.token_to_id(token) is not None]
    if known[:1] == [END_TOKEN] or len(known) == 1:
        return known[0]
    special = [added.content for added in tokenizer.get_added_tokens_decoder().values()]
    raise ConfigError(
        "the end token is unknown: the tokenizer has no token with one of the usual end token names",
        where=where,
        expected=", ".join(END_TOKENS),
        got=", ".join(special) or "no special tokens",
        fix=f"pass the tokenizer's whole folder, since {CONFIG_NAME} names the token (eos_token)",
    )


def _added_begin(tokenizer: Any) -> tuple[int, ...]:
    """Return the ids that the tokenizer's post-processor puts before a text."""
    with_special = tokenizer.encode("a", add_special_tokens=True)
    num_plain = len(tokenizer.encode("a", add_special_tokens=False).ids)
    num_before = next(
        (index for index, special in enumerate(with_special.special_tokens_mask) if not special),
        len(with_special.ids),
    )
    return tuple(with_special.ids[:num_before]) if len(with_special.ids) > num_plain else ()


def _template(value: Any, file: bytes | None, where: str) -> str:
    """Return the chat template from its own file, or else from the config's ``value``.

    From a list of templates, the one named "default" is used.
    """
    if file is not None:
        try:
            return file.decode()
        except UnicodeDecodeError as error:
            place = f"{TEMPLATE_NAME} next to {where}"
            raise FormatError(
                "the file is not UTF-8 text", where=place, got=str(error), fix="save it as UTF-8"
            ) from error
    return _named(value, "default") if isinstance(value, list) else str(value or "")


def _named(templates: Any, name: str) -> str:
    """Return the template called ``name`` from a list of templates, or "" if there is none."""
    listed = templates if isinstance(templates, list) else []
    return str({str(entry.get("name")): entry.get("template") for entry in listed}.get(name) or "")


def _description(value: Any) -> str:
    return json.dumps(value) if value else ""


def companions(tokenizer: Any, special: SpecialTokens, files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Build config files that declare the special tokens to any version of transformers, by file name.

    ``tokenizer`` is a ``tokenizers.Tokenizer``. Other settings in the model's original ``files`` are kept.
    """
    config = {
        # without it, transformers 4 builds the family's own kind of tokenizer, with other ids
        "tokenizer_class": "PreTrainedTokenizerFast",
        "clean_up_tokenization_spaces": False,
        "model_input_names": ["input_ids", "attention_mask"],  # generate refuses token_type_ids
        **json.loads(files.get(CONFIG_NAME, b"{}")),
        "eos_token": tokenizer.id_to_token(special.end_id),
    }
    if special.begin_id is not None:
        config |= {
            "bos_token": tokenizer.id_to_token(special.begin_id),
            "add_bos_token": bool(special.begin),
        }
    if special.chat_template and (TEMPLATE_NAME in files or not config.get("chat_template")):
        config["chat_template"] = special.chat_template  # otherwise the config's templates stay
    original_generation = json.loads(files.get(GENERATION_NAME, b"{}"))
    ids = token_ids(special)
    generation = {**ids, **original_generation, "eos_token_id": ids["eos_token_id"]}
    multimodal_files = {MULTIMODAL_NAME: files[MULTIMODAL_NAME]} if MULTIMODAL_NAME in files else {}
    # The templates are written without prompt defaults. An import records an export's defaults in its
    # checkpoint instead, where the next fine-tuning replaces them.
    return {
        CONFIG_NAME: dump_config(config, PromptDefaults()),
        GENERATION_NAME: _dump(generation),
        **multimodal_files,
    }


def dump_config(config: Mapping[str, Any], defaults: PromptDefaults) -> bytes:
    """Serialize a tokenizer's or processor's config, with ``defaults`` written into its chat templates.

    Any defaults that the templates had before are replaced.
    """
    templates = config.get("chat_template")
    if isinstance(templates, str):
        return _dump({**config, "chat_template": add_prelude(templates, defaults)})
    if isinstance(templates, list):
        named = [
            {**entry, "template": add_prelude(str(entry.get("template") or ""), defaults)}
            for entry in templates
        ]
        return _dump({**config, "chat_template": named})
    return _dump(config)


def token_ids(special: SpecialTokens) -> dict[str, Any]:
    """Return the BOS and EOS ids as entries for ``config.json`` and ``generation_config.json``."""
    stops = special.stop_ids
    return {
        "bos_token_id": special.begin_id,
        "eos_token_id": stops[0] if len(stops) == 1 else list(stops),
    }


def _dump(content: Mapping[str, Any]) -> bytes:
    return (json.dumps(content, indent=2, ensure_ascii=False) + "\n").encode()
