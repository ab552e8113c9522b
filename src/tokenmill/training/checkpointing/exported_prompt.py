"""Make other programs prompt an exported model in the same way as its fine-tuning did.

The *prompt defaults* are the system prompt and the chat template options that the fine-tuning used. The
exporter writes them into a few lines at the start of the chat template (the *prelude*), or into Ollama's
Modelfile. This module chooses the defaults and builds the tokenizer files that contain them.
"""

import json
import re
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.models.tuning import Tuning
from tokenmill.tokens.chat.defaults import TOOLS_WARNING, PromptDefaults
from tokenmill.tokens.chat.modelfile import render_turns
from tokenmill.tokens.chat.prelude import DATE, THINKING, add_prelude, has_edited_prelude, split_prelude
from tokenmill.tokens.special import CONFIG_NAME, MULTIMODAL_NAME, TOKENIZER_NAME, dump_config
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.pretrained_config import files_of
from tokenmill.training.checkpointing.processor import list_processor_templates
from tokenmill.training.checkpointing.tokenizer_class import with_begin_tokens, with_exact_class

_UNKNOWN_SYSTEM = (
    "The system prompt used in training is not recorded, or differs between rows. The export uses the chat "
    "template's default; if the model needs another one, send it with each request."
)
_UNKNOWN_OPTIONS = (
    "The chat template options used in training, such as enable_thinking, are not recorded, or differ "
    "between rows. The export uses the template's defaults."
)
_SYSTEM_HAS_SPECIAL_TEXT = (
    "The system prompt contains the text of a special token. tokenmill reads it as plain text, but other "
    "programs do not."
)


@dataclass(frozen=True, kw_only=True)
class ExportedPrompt:
    """The prompt defaults of an exported model, with warnings about their limits."""

    defaults: PromptDefaults = field(default_factory=PromptDefaults)
    warnings: tuple[str, ...] = ()
    """Reasons why other programs may still build a different prompt than the fine-tuning did."""


def choose_prompt(tokenizer: Tokenizer | None, tuning: Tuning, *, is_tuned: bool) -> ExportedPrompt:
    """Return the defaults that let other programs reproduce the prompts of a model's last fine-tuning."""
    if tokenizer is None or not tokenizer.special.chat_template or not is_tuned:
        return ExportedPrompt()
    defaults = PromptDefaults(
        system_prompt=tuning.system_prompt or "",
        options=tuning.chat_template_kwargs or {},
        expects_tools=tuning.has_tools,
        columns=tuning.columns or {},
    )
    warnings = [_UNKNOWN_SYSTEM] if tuning.system_prompt is None else []
    if tuning.chat_template_kwargs is None:
        warnings.append(_UNKNOWN_OPTIONS)
    else:
        defaults = replace(
            defaults, options={**_find_implied_options(tokenizer, defaults), **defaults.options}
        )
    if any(
        token.special and token.content in defaults.system_prompt
        for token in tokenizer.added_tokens().values()
    ):
        warnings.append(_SYSTEM_HAS_SPECIAL_TEXT)
    if tuning.has_tools:
        warnings.append(TOOLS_WARNING)
    return ExportedPrompt(defaults=defaults, warnings=tuple(warnings))


def has_edited_defaults(tokenizer: Tokenizer) -> bool:
    """Return whether a chat template has defaults from an earlier export that a user has since edited."""
    special = tokenizer.special
    templates = [special.chat_template, special.tool_template, *list_processor_templates(tokenizer)]
    return any(map(has_edited_prelude, templates))


def refuse_edited_defaults(tokenizer: Tokenizer) -> None:
    """Raise FormatError if a chat template has edited defaults, which an export cannot remove."""
    if has_edited_defaults(tokenizer):
        raise FormatError(
            "the system prompt and template options from training cannot be removed from the export",
            where="the model's chat template",
            expected="its first lines as tokenmill exported them",
            got="an edited template",
            fix="delete the lines from 'tokenmill: defaults' to 'tokenmill: end of the defaults'; or export "
            "them too: --trained-prompt, or prompt_defaults: template in a job",
        )


def _find_implied_options(tokenizer: Tokenizer, defaults: PromptDefaults) -> dict[str, Any]:
    """Return the template's implicit values of the options that llama.cpp and Ollama would override.

    These are the thinking switch and the date. They are found by rendering a short conversation with and
    without each option.
    """

    def render(extra_options: dict[str, Any]) -> str:
        options = {**defaults.options, **extra_options}
        return render_turns(tokenizer, options, ["Hello."], defaults.system_prompt)

    template = tokenizer.special.chat_template
    implied: dict[str, Any] = {}
    # Thinking is off by default if omitting the switch gives the same text as False, and True changes it.
    if THINKING in template and render({}) == render({THINKING: False}) != render({THINKING: True}):
        implied[THINKING] = False
    if DATE in template and "strftime_now" not in template:  # a fixed date, as in Llama 3.1
        # Render with a marker as the date, and then see which text takes the marker's place by default.
        texts_around_date = render({DATE: "MarkerDateText"}).split("MarkerDateText")
        pattern = "(.*)".join(map(re.escape, texts_around_date))
        match = re.fullmatch(pattern, render({}))
        if match and match.groups():
            implied[DATE] = match[1]
    return implied


def describe_defaults(tokenizer: Tokenizer | None, defaults: PromptDefaults) -> str:
    """Describe the defaults in an exported chat template for the user, or return "" if it has none."""
    template = tokenizer.special.chat_template if tokenizer else ""
    _, written = split_prelude(add_prelude(template, defaults))  # the defaults as the prelude stores them
    lines = [f"As in training, the chat template defaults to {written.describe()}."] if written else []
    if not written.options.get(THINKING, True):
        lines.append(
            "In llama.cpp and Ollama, a request that turns thinking on must name a reasoning effort too."
        )
    return "\n".join(lines)


def build_tokenizer_files(
    tokenizer: Tokenizer | None, defaults: PromptDefaults, *, is_exact: bool = False
) -> dict[str, bytes]:
    """Return the contents of an export's tokenizer files by name, with the defaults in the chat templates.

    With ``is_exact``, the tokenizer's class is replaced if transformers might tokenize differently with it.
    """
    files = files_of(tokenizer)
    files.pop(MULTIMODAL_NAME, None)
    if files:
        config = json.loads(files[CONFIG_NAME])
        if is_exact and tokenizer is not None:
            if str(config["tokenizer_class"]).startswith("Llama"):
                files[TOKENIZER_NAME] = with_begin_tokens(tokenizer)
            config = with_exact_class(config, files[TOKENIZER_NAME])
        files[CONFIG_NAME] = dump_config(config, defaults)
    return files
