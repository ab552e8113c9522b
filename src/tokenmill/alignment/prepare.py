"""The job that makes examples of rows.

rows, tokenizer ──run──▶ examples, tokenizer with its chat template

All rows of the optional input ``heldout_rows`` are held out. Their near-copies among the training rows are
counted, and kept. ``heldout`` chooses the held-out rows otherwise.
"""

import contextlib
import functools
import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from tokenmill import paths
from tokenmill.alignment.examples import (
    PROMPT_SETTINGS,
    Answer,
    Example,
    GroupedExample,
    Kind,
    marked_texts,
    open_output,
)
from tokenmill.alignment.heldout.files import RowFiles
from tokenmill.alignment.heldout.fingerprints import RowQuestion
from tokenmill.alignment.heldout.groups import HeldoutAmount, RowSide, find_side
from tokenmill.alignment.heldout.survey import Questions, split_job, split_questions
from tokenmill.alignment.rows import (
    EMPTY_QUESTION_WARNING,
    UNUSED_LABEL_WARNING,
    RowEncoder,
    RowError,
    read_question,
)
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.document import Document
from tokenmill.data.readers import Account, ReaderConfig, account_of, report_reading
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.models.tuning import HISTORY_REVISION, Tuning
from tokenmill.run_folder.jobs.job import Piece, Shard, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.run_folder.reading import find_output_revision
from tokenmill.tokens.chat.begun import keep_begun_prompts
from tokenmill.tokens.chat.row_formats import NAMES, Row, has_column, renamed, renaming
from tokenmill.tokens.chat.turns import find_unstopped_ending
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.special import TEMPLATE_NAME, TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.values import added, check_range

__all__ = ["PrepareConfig", "run"]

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
"""A message with reasoning, calls and results in the tags of Hermes and Qwen."""
PLAIN_TEMPLATE = (
    "{% if tools %}System:\n" + _TOOLS + "\n\n{% endif %}"
    "{% for message in messages %}{{ message.role | capitalize }}:\n" + _CONTENT + "{{ eos_token "
    "if message.role == 'assistant' else '\n\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:\n{% endif %}"
)
"""A chat template that needs no token beside the one that ends a text."""
CHATML_TEMPLATE = (
    "{% if tools %}<|im_start|>system\n" + _TOOLS + "<|im_end|>\n{% endif %}"
    "{% for message in messages %}<|im_start|>{{ message.role }}\n" + _CONTENT + "<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
"""ChatML with tools and reasoning, for models whose own template has its tokens but neither of these."""
_TEMPLATES = {"plain": PLAIN_TEMPLATE, "chatml": CHATML_TEMPLATE}
_FILTERS = ("too_long", "equal_answers", "empty_answer", "undesirable", "unfinished_reasoning")
"""Reasons that published data have too; any other one counts against the job's tolerance."""
_COLUMN_OPTIONS = {
    "conversations": "--prompt-column NAME --completion-column NAME",
    "prompts": "--prompt-column NAME",
    "labelled": "--set 'jobs.JOB.config.columns={prompt: NAME, completion: NAME, label: NAME}'",
    "preferences": "--set 'jobs.JOB.config.columns={prompt: NAME, chosen: NAME, rejected: NAME}'",
}
_FIXES = {
    "template_without_tools": "take a template with tools: --set jobs.JOB.config.chat_template=chatml if the "
    "model has <|im_start|>, else plain",
}
OVERLAP_COUNTER = "rows_also_in_eval_data"
OVERLAP_WARNING = (
    "Some training rows are near-copies of a row of --eval-data or the validation split, so the validation "
    "may look better than the model is. Remove them from one of the two, or use --validation-share instead"
)
_OTHER_PROMPT_WARNINGS = {
    "system_prompt": "Some validation rows differ from the training rows in their system prompt, so the "
    "verdict measures a prompt that chat and exports do not use. Give both the same column system",
    "chat_template_kwargs": "Some validation rows differ from the training rows in their template options, "
    "so the verdict measures a prompt that chat and exports do not use. Give both the same "
    "chat_template_kwargs",
}
ROW_WARNINGS = {
    **{f"heldout_rows_with_other_{name}": text for name, text in _OTHER_PROMPT_WARNINGS.items()},
    OVERLAP_COUNTER: OVERLAP_WARNING,
    "rows_with_unused_label": UNUSED_LABEL_WARNING,
    "rows_with_empty_question": EMPTY_QUESTION_WARNING,
}
"""Counter -> the note on its rows, which is also printed before a run."""
_MAX_BUFFERED_BYTES = 2_000_000
"""A smaller input is encoded before it is split, so that dropped rows cannot empty one of its sides."""
_SURVEYED_CHARACTERS = 32
"""Read for the split for each token of ``max_total_tokens``: several times what the examples need."""
_NUM_SHOWN, _MAX_SHOWN_CHARACTERS, _MAX_NAMES = 3, 1800, 50


@dataclass(frozen=True, kw_only=True)
class PrepareConfig:
    """Config of ``run``."""

    kind: Kind = "conversations"
    """Use of the rows: conversations for SFT, preferences for DPO and reward models, labelled for KTO,
    prompts for on-policy learning."""
    max_tokens: int = 2048
    """Longest prompt with an answer; longer rows are dropped and counted, never cut."""
    heldout_share: float = 0.05
    """Share of prompts that are held out, chosen by a hash of their text."""
    as_chat: bool = True
    """Plain prompts and answers are turns of a conversation; false: the answer continues the prompt."""
    chat_template: str = ""
    """Template in place of the model's: Jinja; ``plain``, which suits any model; or ``chatml``, for a model
    whose turns end with ``<|im_end|>``. Both have tools and reasoning."""
    columns: Mapping[str, str] = field(default_factory=dict)
    """Usual name of a column -> its name in rows that lack the usual one, as in ``{prompt: task.text}``."""
    chat_template_kwargs: Mapping[str, Any] | None = added(None)
    """Options for the chat template, such as ``{enable_thinking: false}``; those of a row override them."""
    all_splits: bool = added(False)
    """Also read the files of a test or validation split that are beside those of a training split."""
    max_total_tokens: int = added(0)
    """Tokens of all training examples; each shard stops reading at its part of them. 0: no limit."""
    heldout_column: str = added("")
    """Column by whose value rows are held out, for tasks that differ in more than their question."""
    heldout_by: Literal["first_question", "near_copies"] = added("first_question")
    """Rows that stay on one side of the split. New runs have ``near_copies``: questions that are nearly equal
    beside a shared template, or that have one answer and differ by a greeting, a typo or some words. Neither
    side is then left empty. ``first_question``: rows whose first question is exactly the same."""
    min_heldout_questions: int = added(0)
    """Groups of near-copies that are held out even if ``heldout_share`` chooses fewer: at most a sixth of
    all, but 6 if there are 24. New runs have 50, unless you set the share."""
    use_validation_split: bool = added(False)
    """Hold out the files of a validation split that are beside those of a training split, in place of
    ``heldout_share``. New runs do so, unless you set the share."""
    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Format and encoding of the files."""

    def __post_init__(self) -> None:
        check_range(self, "max_tokens", above=0, finite=True)
        check_range(self, "max_total_tokens", "min_heldout_questions", at_least=0, finite=True)
        check_range(self, "heldout_share", at_least=0, at_most=1)
        if self.min_heldout_questions and self.heldout_by != "near_copies":
            raise ConfigError(
                "a minimum of held-out questions needs groups of near-copies",
                where="min_heldout_questions",
                expected="heldout_by: near_copies",
                got=self.heldout_by,
                fix="--set jobs.JOB.config.heldout_by=near_copies",
            )
        if self.chat_template not in ("", *_TEMPLATES) and "messages" not in self.chat_template:
            raise ConfigError(
                "not a chat template",
                where="chat_template",
                expected="plain, chatml, or Jinja that reads messages",
                got=self.chat_template[:80],
            )


class _EncodedRow(NamedTuple):
    question: RowQuestion
    examples: list[Example]
    prompt_settings: Mapping[str, Any]


@role("examples", tokenizer_from="tokenizer")
@ports(
    lambda _: Ports(
        needs=("rows", "tokenizer"),
        takes=("heldout_rows",),
        gives=("examples", "tokenizer"),
        packages=("jinja2",),
    )
)
@workload(lambda _: Workload(over="rows", max_shard_bytes=16_000_000, outputs={"tokenizer": 0}))
def run(config: PrepareConfig, task: Task) -> None:
    """Tokenize the shard's rows.

    Raises:
        ConfigError: the model has no chat template.
        InputError: more rows are malformed than the job tolerates.
    """
    tokenizer = keep_begun_prompts(_tokenizer(config, task), task)
    shown = list[Example]()
    origin: dict[str, Any] = dict.fromkeys(PROMPT_SETTINGS)
    examples = _examples(config, task, tokenizer, origin)
    if config.kind == "labelled":
        examples = _with_mismatched(list(examples), config.max_tokens)
    heldout_lines: list[bytes] = []  # they wait for their header, which needs all rows
    with open_output(task, "train", config.kind, tokenizer.sha256, config.max_tokens) as train:
        for is_heldout, example in examples:
            (heldout_lines.append if is_heldout else train.write)(example.line())
            task.counters.add("heldout_examples" if is_heldout else "train_examples")
            if not is_heldout and len(shown) < _NUM_SHOWN:
                shown.append(example)
        if origin.get("has_tools") is False or find_output_revision(task) < HISTORY_REVISION:
            origin.pop("has_tools", None)  # such files keep the bytes of earlier releases
        with open_output(task, "heldout", config.kind, tokenizer.sha256, config.max_tokens, origin) as file:
            file.writelines(heldout_lines)
    if task.shard.index < _NUM_SHOWN:
        _show(task, shown, config.kind, tokenizer)
    if task.shard.index == 0:
        write_tokenizer(task, tokenizer)
        if warning := _describe_turn_end(config, tokenizer):
            task.log.warning("%s", warning)
            task.report.note(f"Warnings of {task.job.name}", warning)


def try_rows(config: PrepareConfig, task: Task, tokenizer: Tokenizer) -> tuple[int, Tuning]:
    """Return the number of different held-out questions, and the prompt that the training rows share.

    It raises what ``run`` would, and writes nothing.
    """
    origin: dict[str, Any] = dict.fromkeys(PROMPT_SETTINGS)
    examples = _examples(config, task, _tokenizer(config, task, tokenizer), origin)
    questions = {example.question_key for is_heldout, example in examples if is_heldout}
    return len(questions), Tuning.from_record(origin)


def list_warnings(config: PrepareConfig, task: Task, tokenizer: Tokenizer) -> list[str]:
    """Return the warnings about the template, and about the rows that ``try_rows`` has read."""
    warnings = [text for name, text in ROW_WARNINGS.items() if task.counters.values.get(name)]
    turn_end = _describe_turn_end(config, _tokenizer(config, task, tokenizer))
    return [turn_end, *warnings] if turn_end else warnings


def _describe_turn_end(config: PrepareConfig, tokenizer: Tokenizer) -> str:
    """Return a warning if generation would not stop where the template, whatever its source, ends a turn."""
    ending = find_unstopped_ending(tokenizer) if config.as_chat else None
    if ending is None:
        return ""
    fix = "Write {{ eos_token }} after each answer in the template, or use --chat-template plain"
    if re.fullmatch(r"<[\w|/]+>", ending):
        fix = f"To stop there: --set 'new_tokens.stop_tokens=[{ending}]'"
    return (
        f"The chat template ends an answer with {ending or 'nothing'}, at which the model does not stop. So "
        f"answers are learned with {tokenizer.token(tokenizer.end_id)} added, and each turn of a "
        f"conversation becomes an example of its own. {fix}"
    )


def find_absent_columns(config: PrepareConfig, task: Task) -> list[str]:
    """Return the columns that are named as prompt or completion, and that no row of the shard has."""
    named = {usual: config.columns.get(usual, usual) for usual in ("prompt", "completion")}
    # Recipes give usual names, such as question, only as a preference.
    absent = [own for usual, own in named.items() if own not in NAMES[usual]]
    pieces = (*task.inputs("rows"), *task.inputs("heldout_rows"))
    for _, row in read_chat_rows(pieces, config.reader, config.columns, Account()):
        with contextlib.suppress(RowError):  # the job reports malformed rows
            absent = [name for name in absent if not has_column(row, name)]
        if not absent:
            break
    return absent


def write_tokenizer(task: Task, tokenizer: Tokenizer) -> None:
    """Write the port ``tokenizer``, where ``tokenmill chat RUN`` finds it."""
    for name, data in {TOKENIZER_NAME: tokenizer.data, **tokenizer.companions()}.items():
        with task.output(f"tokenizer/{name}") as file:
            file.write(data)


def _tokenizer(config: PrepareConfig, task: Task, given: Tokenizer | None = None) -> Tokenizer:
    tokenizer = given or load_tokenizer(task.inputs("tokenizer"), is_lazy=True)
    template = config.chat_template
    stops = [tokenizer.token(each) for each in tokenizer.special.stop_ids]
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
    if config.as_chat and not tokenizer.special.chat_template:
        raise ConfigError(
            "the model has no chat template",
            where=f"job {task.job.name}, input tokenizer",
            expected="chat_template in its tokenizer_config.json",
            fix="give it one: --set jobs.JOB.config.chat_template=plain; or train on plain text: "
            "--set jobs.JOB.config.as_chat=false",
        )
    return tokenizer


def _examples(
    config: PrepareConfig, task: Task, tokenizer: Tokenizer, origin: dict[str, Any]
) -> Iterator[tuple[bool, Example]]:
    """Examples of the shard, each with whether it is held out; it fills in ``origin`` on the way."""
    files = RowFiles(task, all_splits=config.all_splits, use_validation_split=config.use_validation_split)
    if task.shard.index == 0:
        files.report()
    pieces = files.list_training(task.shard)
    origin["files"] = sorted({piece.name for piece in pieces if not paths.is_description(piece.name)})
    if files.has_given and find_output_revision(task) >= HISTORY_REVISION:
        origin["has_eval_data"] = True
    if files.validation:
        config = replace(config, heldout_share=0.0)
    notes = Counter[str]()
    heldout_settings = []
    for row, side in _split_rows(config, task, tokenizer, files):
        if not side.is_heldout:
            _keep_shared(origin, row.prompt_settings)
            notes[OVERLAP_WARNING] += side.is_copied
            yield from ((False, example) for example in row.examples)
            continue
        if files.has_given:
            heldout_settings.append(row.prompt_settings)
        if side.is_copied:
            origin["num_copied"] = origin.get("num_copied", 0) + len(row.examples)
        for each in row.examples:
            yield True, each if side.group is None else GroupedExample(**vars(each), group=side.group)
    for name, text in _OTHER_PROMPT_WARNINGS.items():
        if origin.get(name) is not None:  # only what all training rows share becomes a default
            notes[text] = sum(each[name] != origin[name] for each in heldout_settings)
    _report_notes(task, "Notes on the rows", +notes)


def _split_rows(
    config: PrepareConfig, task: Task, tokenizer: Tokenizer, files: RowFiles
) -> Iterator[tuple[_EncodedRow, RowSide]]:
    """Yield the shard's rows that give examples, each with its side of the split."""
    room = config.max_total_tokens / task.num_shards or math.inf
    encode = functools.partial(_encode_rows, config, task, tokenizer)
    rows: Iterable[_EncodedRow] = encode(files.list_training(task.shard), is_full=lambda: room <= 0)
    pieces = files.list_given(task.shard)
    given: Iterable[_EncodedRow] = encode(pieces, is_given=True) if pieces else ()
    is_grouped = config.heldout_by == "near_copies"
    amount = HeldoutAmount(config.heldout_share if is_grouped else 0.0, config.min_heldout_questions)
    num_bytes = sum(piece.num_bytes for piece in (*files.list_training(task.shard), *pieces))
    if not (amount.share or files.has_given):
        sides = None
    elif task.num_shards == 1 and num_bytes <= _MAX_BUFFERED_BYTES and not config.max_total_tokens:
        rows = list(rows)
        given = list(given)
        questions = [(row.question, False) for row in rows] + [(row.question, True) for row in given]
        if is_removed := account_of(task, progress="none").is_removed:
            # Removed rows keep their places, or a repair would move other rows across the split.
            questions += _survey_shard(config, task, files, task.shard, lambda each: not is_removed(each))
        sides = split_questions(questions, amount)
    else:
        sides = split_job(task, functools.partial(_survey_shard, config, task, files), amount)
    for row in rows:
        side = RowSide() if sides is None else find_side(sides, row.question.spelling)
        if not is_grouped and row.question.rank < config.heldout_share * 2**64:
            side = RowSide(is_heldout=True)
        room -= 0 if side.is_heldout else sum(example.num_tokens for example in row.examples)
        yield row, side
    for row in given:
        side = find_side(sides, row.question.spelling) if is_grouped and sides is not None else RowSide()
        yield row, side._replace(is_heldout=True)


def _survey_shard(
    config: PrepareConfig,
    task: Task,
    files: RowFiles,
    shard: Shard,
    is_skipped: Callable[[Document], bool] | None = None,
) -> Questions:
    """Yield the questions of any shard. Its own task reports its bad rows and files, and fails for them."""
    for is_given, pieces in ((False, files.list_training(shard)), (True, files.list_given(shard))):
        with contextlib.suppress(FormatError, InputError):
            yield from _read_questions(
                config, task, pieces, Account(is_removed=is_skipped), is_given=is_given
            )


def _read_questions(
    config: PrepareConfig, task: Task, pieces: tuple[Piece, ...], account: Account, *, is_given: bool
) -> Questions:
    room = _SURVEYED_CHARACTERS * config.max_total_tokens / task.num_shards
    for _, row in read_chat_rows(pieces, config.reader, config.columns, account):
        task.signs += 1
        with contextlib.suppress(RowError):
            yield _find_question(config, renamed(row, config.columns), is_given=is_given), is_given
        if config.max_total_tokens and not is_given:
            room -= min(len(str(row)), config.max_tokens) * (1 - config.heldout_share)
        if room < 0:
            break


def _encode_rows(
    config: PrepareConfig,
    task: Task,
    tokenizer: Tokenizer,
    pieces: tuple[Piece, ...],
    *,
    is_given: bool = False,
    is_full: Callable[[], bool] = lambda: False,
) -> Iterator[_EncodedRow]:
    encoder = RowEncoder(
        tokenizer, as_chat=config.as_chat, max_tokens=config.max_tokens, options=config.chat_template_kwargs
    )
    encode, counts, firsts = getattr(encoder, config.kind), Counter[str](), dict[str, str]()
    for place, published in _rows(config, task, pieces):
        if is_full():
            _note_limit(config, task)
            break
        try:
            with renaming(published, config.columns) as row:
                encoder.prompt_settings = {
                    "system_prompt": "",
                    "chat_template_kwargs": {},
                    "has_tools": False,
                }
                found = encode(_without_learned_label(config, row))
                question = _find_question(config, row, is_given=is_given)
        except RowError as error:
            reason, detail = error.args
            counts[reason] += 1
            firsts.setdefault(reason, f"row {counts.total()} of the shard ({place}): {detail}")
            continue
        counts["kept"] += 1
        yield _EncodedRow(question, found, encoder.prompt_settings)
    for own in config.columns.values():
        if "." in own:  # a part of this column was read
            del encoder.unused[f"column {own.partition('.')[0]}"]
    _report_notes(task, "Not used in the rows", encoder.unused)
    _report_notes(task, "Notes on the rows", encoder.notes)
    _report(task, config.kind, counts, firsts)


def _without_learned_label(config: PrepareConfig, row: Row) -> Row:
    """A label that is the answer does not rate its row, or the class "false" would be dropped."""
    is_answer = config.columns.get("completion", "").lower() == "label" and "label" not in config.columns
    return {**row, "label": None} if is_answer and config.kind == "conversations" else row


def _report_notes(task: Task, title: str, notes: Counter[str]) -> None:
    task.counters.merge({name: notes[text] for name, text in ROW_WARNINGS.items() if text in notes})
    if notes:
        task.report.bars(title, unit="rows", rows=notes.most_common(_MAX_NAMES), by_value=True)
        task.log.warning("%s: %s", title, "; ".join(name for name, _ in notes.most_common(_MAX_NAMES)))


def _find_question(config: PrepareConfig, row: Row, *, is_given: bool) -> RowQuestion:
    if config.heldout_column and config.heldout_column in row:
        return RowQuestion(str(row[config.heldout_column]), is_exact=True)
    if config.heldout_column and not is_given:
        raise RowError("no_column", f"no column {config.heldout_column}, which heldout_column names")
    return read_question(row)


def _keep_shared(origin: dict[str, Any], settings: Mapping[str, Any]) -> None:
    """Record the first row's settings in place of None, and remove each one in which a later row differs."""
    for name, value in settings.items():
        if name in origin and origin[name] in (None, value):
            origin[name] = value
        else:
            origin.pop(name, None)


def _note_limit(config: PrepareConfig, task: Task) -> None:
    note = (
        f"Further rows were not read: those before them have the {config.max_total_tokens:,} tokens of "
        f"jobs.{task.job.name}.config.max_total_tokens"
    )
    task.log.info("%s", note)
    task.counters.add("shards_at_token_limit")
    task.report.note(f"Options of {task.job.name}", note)


def _rows(config: PrepareConfig, task: Task, pieces: tuple[Piece, ...]) -> Iterator[tuple[str, Row]]:
    """Rows of the shard, each with its place in its file."""
    account = account_of(task)
    yield from read_chat_rows(pieces, config.reader, config.columns, account)
    report_reading(task, account)


def _show(task: Task, examples: list[Example], kind: Kind, tokenizer: Tokenizer) -> None:
    """Add examples to the report, as the model sees them."""
    items = [
        {
            "title": f"Example {number} of shard {task.shard.index} {each['name']}".strip(),
            "note": f"{each['tokens']:,} tokens, {each['labels']:,} learned",
            "text": each["text"],
        }
        for number, example in enumerate(examples)
        for each in marked_texts(example, kind, tokenizer, _MAX_SHOWN_CHARACTERS)
    ]
    if items:
        task.report.texts("Examples as the model sees them, learned tokens within ⟦ ⟧", items=items)


def _report(task: Task, kind: Kind, counts: Counter[str], firsts: Mapping[str, str]) -> None:
    """Count dropped rows, and refuse a shard with too many malformed ones."""
    for reason, first in firsts.items():
        task.counters.add(f"rows_dropped/{reason}", counts[reason])
        task.log.warning("%d rows dropped, %s; the first is %s", counts[reason], reason, first)
    task.report.bars("Rows", unit="rows", rows=counts.most_common(), by_value=True)
    malformed = Counter({reason: counts[reason] for reason in firsts if reason not in _FILTERS})
    share = task.job.tolerance.broken_share
    if malformed.total() > share * counts.total():
        [(reason, count)] = malformed.most_common(1)
        fix = _FIXES.get(reason, "fix them")
        if reason == "no_column":
            fix = f"name the columns: {_COLUMN_OPTIONS[kind]}"
        if counts["kept"] or task.num_shards > 1:  # otherwise no row would be left
            fix += "; or continue without these rows: --set jobs.JOB.tolerance.broken_share=1"
        raise InputError(
            "too many rows are malformed",
            where=firsts[reason],
            expected=f"at most {share:.3g} of {counts.total():,} rows",
            got=f"{malformed.total():,}, of them {count:,} {reason}",
            fix=fix,
        )


def _with_mismatched(found: list[tuple[bool, Example]], max_tokens: int) -> Iterator[tuple[bool, Example]]:
    """Add to each example the answer of a distant one, by which KTO estimates the KL divergence."""
    for place, (is_heldout, example) in enumerate(found):
        _, other = found[place - len(found) // 2]
        answer, room = other.answers[0], max_tokens - len(example.prompt)
        mismatched = Answer(answer.ids[:room], answer.mask[:room])
        yield is_heldout, replace(example, answers=[example.answers[0], mismatched])
