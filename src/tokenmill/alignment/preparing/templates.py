"""The built-in chat templates, and the choice of a template for ``alignment.prepare``."""

import re

from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.alignment.rows import LossOn
from tokenmill.alignment.tokenized_rows import is_tokenized
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.formats.account import Account
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.chat.turns import find_unstopped_ending
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.special import TEMPLATE_NAME
from tokenmill.tokens.tokenizer import Tokenizer

_TOOLS = (
    "You can call these functions:\n<tools>\n{% for tool in tools %}{{ tool | tojson }}\n{% endfor %}"
    "</tools>\n"
    'Write each call as\n<tool_call>\n{"name": NAME, "arguments": OBJECT}\n</tool_call>'
)
_CONTENT = (
    "{% if message.reasoning_content %}<think>\n{{ message.reasoning_content }}\n</think>\n\n{% endif %}"
    "{% if message.role == 'tool' %}<tool_response>\n{{ message.content }}\n</tool_response>"
    "{% else %}{{ message.content }}{% endif %}"
    "{% for call in message.tool_calls or () %}{{ '\n' if message.content or not loop.first else '' }}"
    "<tool_call>\n{{ {'name': call.function.name, 'arguments': call.function.arguments} | tojson }}\n"
    "</tool_call>{% endfor %}"
)
"""Jinja for one message, with reasoning, tool calls and results in the tags of Hermes and Qwen."""
PLAIN_TEMPLATE = (
    "{% if tools %}System:\n" + _TOOLS + "\n\n{% endif %}"
    "{% for message in messages %}{{ message.role | capitalize }}:\n" + _CONTENT + "{{ eos_token "
    "if message.role == 'assistant' else '\n\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:\n{% endif %}"
)
"""A chat template that needs no special token other than the end-of-text token."""
CHATML_TEMPLATE = (
    "{% if tools %}<|im_start|>system\n" + _TOOLS + "<|im_end|>\n{% endif %}"
    "{% for message in messages %}<|im_start|>{{ message.role }}\n" + _CONTENT + "<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
"""ChatML with tools and reasoning, for models that have ChatML's tokens but no such template."""
_TEMPLATES = {"plain": PLAIN_TEMPLATE, "chatml": CHATML_TEMPLATE}
_MAX_LAZY_BYTES = 500_000
"""A larger shard will need the fast encoder anyway, so its first rows are not left to the slow one."""
NO_BLOCKS_WARNING = (
    "The chat template has no {% generation %} blocks, so loss_on: generation learns each answer up to its "
    "end token, as loss_on: assistant does"
)


def apply_template(config: PrepareConfig, task: Task, given: Tokenizer | None = None) -> Tokenizer:
    """Return the job's tokenizer with the chat template that the config chooses.

    If the tokenizer ``given`` is None, the job's input ``tokenizer`` is loaded.

    Raises:
        ConfigError: the template does not suit the tokenizer, or a template is needed and there is none.
    """
    template = config.chat_template
    is_small = sum(piece.num_bytes for piece in task.inputs("rows")) <= _MAX_LAZY_BYTES
    # With another template, a second tokenizer does the encoding.
    tokenizer = given or load_tokenizer(task.inputs("tokenizer"), is_lazy=is_small or bool(template))
    stops = [tokenizer.token(stop_id) for stop_id in tokenizer.special.stop_ids]
    if template == "chatml" and "<|im_end|>" not in stops:
        raise ConfigError(
            "the model does not end its turns as ChatML does",
            where=f"job {task.job.name}, chat_template",
            expected="<|im_end|> among the tokens that end generation",
            got=" ".join(stops),
            fix="--set 'new_tokens.stop_tokens=[<|im_end|>]', or "
            f"--set jobs.{task.job.name}.config.chat_template=plain",
        )
    if template in _TEMPLATES:
        template = ("{{ bos_token }}" if tokenizer.special.begin else "") + _TEMPLATES[template]
    if template:
        return Tokenizer(tokenizer.data, files={**tokenizer.companions(), TEMPLATE_NAME: template.encode()})
    if config.as_chat and not tokenizer.special.chat_template and not has_tokenized_rows(config, task):
        raise ConfigError(
            "the model has no chat template",
            where=f"job {task.job.name}, input tokenizer",
            expected="chat_template in its tokenizer_config.json",
            fix="choose one: --set jobs.JOB.config.chat_template=plain; or train on plain text: "
            "--set jobs.JOB.config.as_chat=false",
        )
    return tokenizer


def has_generation_blocks(template: str, tool_template: str = "") -> bool:
    """Return whether the template, and the tool template if any, have ``{% generation %}`` blocks."""
    sources = (template, tool_template or template)
    return all(re.search(r"\{%[-+]?\s*generation\s*[-+]?%\}", source) for source in sources)


def choose_loss_on(config: PrepareConfig, tokenizer: Tokenizer) -> LossOn:
    """Return the effective ``loss_on``, the option that selects the tokens to train on.

    "generation" falls back to "assistant" if the template has no ``{% generation %}`` blocks.
    """
    if config.loss_on != "generation":
        return config.loss_on
    special = tokenizer.special
    is_marked = has_generation_blocks(special.chat_template, special.tool_template)
    return "generation" if is_marked else "assistant"


def describe_turn_end(config: PrepareConfig, tokenizer: Tokenizer) -> str:
    """Return a warning if the template ends a turn with text at which generation would not stop.

    Returns an empty string if there is nothing to warn about.
    """
    uses_template = config.as_chat and tokenizer.special.chat_template
    ending = find_unstopped_ending(tokenizer) if uses_template else None
    if ending is None:
        return ""
    fix = "Write {{ eos_token }} after each answer in the template, or use --chat-template plain"
    if re.fullmatch(r"<[\w|/]+>", ending):
        fix = f"To stop there: --set 'new_tokens.stop_tokens=[{ending}]'"
    if choose_loss_on(config, tokenizer) != "assistant":  # only "assistant" appends an end token
        return (
            f"The chat template ends an answer with {ending or 'nothing'}, so generation will not stop "
            f"there. {fix}"
        )
    return (
        f"The chat template ends an answer with {ending or 'nothing'}, at which the model does not stop. So "
        f"{tokenizer.token(tokenizer.end_id)} is appended to each answer for training, and each turn of a "
        f"conversation becomes a separate example. {fix}"
    )


def report_date(config: PrepareConfig, task: Task, tokenizer: Tokenizer) -> None:
    """Report the date that the template inserted, or warn that it ignores ``template_date``."""
    key = f"jobs.{task.job.name}.config.template_date"
    if tokenizer.template_time:
        note = f"The chat template's date is {tokenizer.template_time:%Y-%m-%d}; {key} sets it"
        task.log.info("%s", note)
        task.report.note(f"Options of {task.job.name}", note)
    elif config.template_date:
        task.warn(f"{key} has no effect, since the chat template does not call strftime_now")


def has_tokenized_rows(config: PrepareConfig, task: Task) -> bool:
    """Return whether the shard's first row is tokenized (has ``input_ids`` and no text).

    If such a shard has no chat template, a later row of messages counts as malformed.
    """
    rows = read_chat_rows(task.inputs("rows"), config.reader, config.columns, Account(), config.only_columns)
    _, first = next(rows, ("", {}))
    return config.kind == "conversations" and is_tokenized(first)
