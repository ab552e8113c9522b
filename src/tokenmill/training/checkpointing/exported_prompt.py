"""The prompt defaults that an export hands to other programs, and the tokenizer's files with them."""

import json
from dataclasses import dataclass, field, replace

from tokenmill.models.tuning import Tuning
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.chat.modelfile import render_turns
from tokenmill.tokens.chat.prelude import THINKING, add_prelude, split_prelude
from tokenmill.tokens.special import CONFIG_NAME, MULTIMODAL_NAME, dump_config
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.pretrained_config import files_of

__all__: list[str] = []

_UNKNOWN_SYSTEM = (
    "The training's system prompt is not recorded, or differs among its rows. The export uses the chat "
    "template's default; if the model needs another one, send it with each request."
)
_UNKNOWN_OPTIONS = (
    "The training's options of the chat template, such as enable_thinking, are not recorded, or differ among "
    "its rows. The export uses the template's defaults."
)
_SPELLS_SPECIAL = "The system prompt spells a special token, which only tokenmill reads as plain text."


@dataclass(frozen=True, kw_only=True)
class ExportedPrompt:
    """Result of ``choose_prompt``."""

    defaults: PromptDefaults = field(default_factory=PromptDefaults)
    warnings: tuple[str, ...] = ()
    """The reasons why other programs may still build another prompt than the training did."""


def choose_prompt(tokenizer: Tokenizer | None, tuning: Tuning, *, is_tuned: bool) -> ExportedPrompt:
    """Return the defaults with which other programs build the prompts of a model's last fine-tuning."""
    if tokenizer is None or not tokenizer.special.chat_template or not is_tuned:
        return ExportedPrompt()
    defaults = PromptDefaults(
        system_prompt=tuning.system_prompt or "", options=tuning.chat_template_kwargs or {}
    )
    warnings = [_UNKNOWN_SYSTEM] if tuning.system_prompt is None else []
    if tuning.chat_template_kwargs is None:
        warnings.append(_UNKNOWN_OPTIONS)
    elif _thinks_only_on_request(tokenizer, defaults):  # llama.cpp and Ollama would request it
        defaults = replace(defaults, options={**defaults.options, THINKING: False})
    if any(
        each.special and each.content in defaults.system_prompt for each in tokenizer.added_tokens().values()
    ):
        warnings.append(_SPELLS_SPECIAL)
    return ExportedPrompt(defaults=defaults, warnings=tuple(warnings))


def _thinks_only_on_request(tokenizer: Tokenizer, defaults: PromptDefaults) -> bool:
    if THINKING in defaults.options or THINKING not in tokenizer.special.chat_template:
        return False
    unset, off, on = (
        render_turns(tokenizer, {**defaults.options, **more}, ["Hello."], defaults.system_prompt)
        for more in ({}, {THINKING: False}, {THINKING: True})
    )
    return unset == off != on


def describe_defaults(tokenizer: Tokenizer | None, defaults: PromptDefaults) -> str:
    """Return the lines that say which defaults an exported template has; empty if it has none."""
    _, written = split_prelude(add_prelude(tokenizer.special.chat_template if tokenizer else "", defaults))
    lines = [f"As in the training, the chat template defaults to {written.describe()}."] if written else []
    if not written.options.get(THINKING, True):
        lines.append(
            "In llama.cpp and Ollama, a request that turns thinking on must name a reasoning effort too."
        )
    return "\n".join(lines)


def build_tokenizer_files(tokenizer: Tokenizer | None, defaults: PromptDefaults) -> dict[str, bytes]:
    """Return name -> content of an export's tokenizer, whose chat templates apply the defaults."""
    files = files_of(tokenizer)
    files.pop(MULTIMODAL_NAME, None)
    if files:
        files[CONFIG_NAME] = dump_config(json.loads(files[CONFIG_NAME]), defaults)
    return files
