"""``tokenmill generate``: continue or answer prompts with a model.

Prompts come from the arguments, from standard input, or from a file that has one prompt per line or per table
row. The module also defines the arguments that ``chat``, ``serve`` and ``export`` share with this command.
"""

import contextlib
import gc
import json
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.model_options import ModelLoadOptions, TextOptions, print_activity
from tokenmill.api.options import Output
from tokenmill.cli.command import command
from tokenmill.cli.conversation.screen import print_note
from tokenmill.errors import InputError
from tokenmill.inference.trained_prompt import PromptChoice
from tokenmill.run_folder.listing.file_types import ROW_FORMATS, find_type
from tokenmill.run_folder.secrets.streams import data_stream
from tokenmill.tokens.chat.row_formats import NAMES
from tokenmill.tokens.prompts import Conversation

if TYPE_CHECKING:  # imports that need an extra are inside the functions, so that --help works without it
    from tokenmill.api.model import Model
    from tokenmill.inference.generation.batching import Batcher
    from tokenmill.inference.generation.sequences import SequenceState


ModelArgument = Annotated[
    str,
    typer.Argument(
        metavar="MODEL",
        help="A run, RUN@STEP, a checkpoint, a Hugging Face folder, a GGUF file, or OWNER/NAME on the Hub.",
    ),
]
TemplateOption = Annotated[
    str,
    typer.Option(
        "--chat-template-kwargs",
        metavar="JSON",
        help='Pass options to the chat template, such as {"enable_thinking": false}.',
    ),
]
NoTrainedPromptOption = Annotated[
    bool,
    typer.Option(
        "--no-trained-prompt",
        help="Do not apply the system prompt and template options that the model was trained with.",
    ),
]
_MAX_NAMED = 8
"""Maximum number of truncated answers that are listed by number."""


@dataclass(frozen=True, kw_only=True)
class GenerateOptions(TextOptions):
    """The options of ``tokenmill generate`` for prompts, answers and files."""

    system: Annotated[
        str | None,
        typer.Option(
            "--system",
            metavar="TEXT",
            help='Begin each chat with this system prompt, or use "" for none. A system prompt implies '
            "--chat. The default is the prompt that the model was trained with.",
        ),
    ] = None
    chat_template_kwargs: TemplateOption = ""
    no_trained_prompt: NoTrainedPromptOption = False
    output_file: Annotated[
        str,
        typer.Option(
            "--output",
            "-o",
            metavar="FILE",
            help="Also write prompts and answers to a new file: a .csv, .tsv, .xlsx or .parquet "
            "table, or else JSON lines.",
        ),
    ] = ""
    prompt_column: Annotated[
        str,
        typer.Option("--prompt-column", metavar="NAME", help="Read the prompts from this column of --file."),
    ] = ""
    sheet: Annotated[str, typer.Option("--sheet", metavar="NAME", help="Read this sheet of a workbook.")] = ""
    encoding: Annotated[
        str, typer.Option("--encoding", metavar="NAME", help="Read --file in this encoding, such as cp1252.")
    ] = ""


@command
def generate(
    model: ModelArgument,
    prompts: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[PROMPT]...",
            help="The texts to continue. Without any, the prompt is read from standard input.",
        ),
    ] = None,
    file: Annotated[
        str,
        typer.Option(
            "--file",
            metavar="FILE",
            help="Read prompts from a text file with one prompt per line, or from the rows of a JSON, CSV, "
            "Excel or Parquet file.",
        ),
    ] = "",
    chat: Annotated[
        bool,
        typer.Option(
            "--chat", help="Treat each prompt as a user's message, and apply the model's chat template."
        ),
    ] = False,
    *,
    model_options: ModelLoadOptions,
    text_options: GenerateOptions,
    output: Output,
) -> None:
    """Continue or answer prompts with a model."""
    options = text_options
    output_path = options.output_file
    if output_path:
        _check_output_path(output_path)
    if prompts and file:
        raise InputError(
            "prompts are given both as arguments and with --file",
            where=f"--file {file}",
            fix="omit the arguments, or omit --file; to put an instruction before each prompt: --system TEXT",
        )
    if not prompts:
        options = _use_trained_column(model, file, options)
    rows = _read_rows(file, options)
    inputs: list[str | Conversation] = list(prompts or _take_prompts(rows, file, options))
    inputs, choice = _choose_prompts(inputs, options, is_chat=chat)
    with importing_engine(output):
        from tokenmill.api.model import Model

    with model_options.open(model, output, max_rows=len(inputs), prompt=choice) as (loaded, batcher):
        is_plain = all(isinstance(prompt, str) for prompt in inputs)
        if is_plain and loaded.tokenizer.prompt_defaults and not output.quiet:
            print_note(
                "the prompts are sent as plain text, without the chat settings from training; "
                "to apply them, add --chat"
            )
        sequences, results = _print_answers(inputs, Model(loaded, batcher), text_options, output)
        if output_path:
            _write_answers(output_path, rows, results, file)
        sys.stdout.flush()  # so that the notes follow the answers, even if both streams go to one file
        _print_truncated(sequences, batcher.max_tokens)
        has_empty_answer = not all(result["text"].strip() for result in results)
        if is_plain and has_empty_answer and loaded.tokenizer.special.chat_template:
            print_note(
                "[the model gave an empty answer to plain text; to ask it with its chat template, add --chat]"
            )
        if not (output.quiet or output.json):
            print_note(_describe_sampling(text_options), is_dim=True)
        print_accepted(batcher, model_options)


def _check_output_path(path: str) -> None:
    """Raise an error before any answer is generated, unless ``path`` is a new file that can be written."""
    from tokenmill.api.output_file import check_writable

    if storage.exists(path):
        raise InputError(
            "the output file already exists", where=path, fix="choose another name, or remove it"
        )
    check_writable(path, "--output")


def _write_answers(
    output_path: str, rows: Sequence[dict[str, Any]], results: Sequence[dict[str, Any]], file: str
) -> None:
    """Write the results to a file, as JSON lines or as the input table with an added answer column."""
    from tokenmill.data.flat_tables.writing import SHEET_FORMATS, find_format, write_rows
    from tokenmill.data.row_layout import RowLayout, find_free_name

    if find_format(output_path) not in (*SHEET_FORMATS, "parquet"):
        write_rows(output_path, [(result, RowLayout()) for result in results])
        return
    source_format = find_type(file).format if rows else ""
    rows = rows or [{"prompt": result["prompt"]} for result in results]
    column = find_free_name("answer", "model_", {name for row in rows for name in row})
    table = []
    for row, result in zip(rows, results, strict=True):
        text_columns = tuple(name for name, cell in row.items() if isinstance(cell, str))
        layout = RowLayout(
            columns=text_columns, source=source_format if source_format in SHEET_FORMATS else ""
        )
        table.append(({**row, column: result["text"]}, layout))
    _, notes = write_rows(output_path, table)
    for note in notes:
        print_note(note)


@contextlib.contextmanager
def importing_engine(output: Output) -> Iterator[None]:
    """Announce that torch is being imported in the block, and pause garbage collection meanwhile.

    The imported objects live until exit, so they are frozen to exclude them from later collections.
    """
    if "torch" in sys.modules:
        yield
        return
    print_activity(output, "loading PyTorch")
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def _print_answers(
    inputs: Sequence[str | Conversation], model: "Model", text_options: TextOptions, output: Output
) -> "tuple[list[SequenceState], list[dict[str, Any]]]":
    """Generate and print the answers, and return the sequences and their results.

    A single answer is streamed as it is generated.
    """
    sequences = [model.submit(prompt, text_options, str(index)) for index, prompt in enumerate(inputs)]
    is_streamed = len(inputs) == 1 and not (output.json or output.quiet)
    if is_streamed:
        if sys.stdout.isatty() and isinstance(inputs[0], str):
            print(inputs[0], end="", flush=True)
        streamed_text = ""
        for piece in model.follow(sequences[0], text_options):
            print(piece, file=data_stream(), end="", flush=True)
            streamed_text += piece
        print()
        texts = [streamed_text]
    else:
        texts = ["".join(model.follow(sequence, text_options)) for sequence in sequences]
    results = [
        {"prompt": prompt, "text": text, "finish_reason": sequence.finish_reason}
        for prompt, text, sequence in zip(inputs, texts, sequences, strict=True)
    ]
    if not is_streamed:
        output.show(results, lambda: _print_all(results), quiet="\n".join(texts))
    return sequences, results


def _print_truncated(sequences: "Sequence[SequenceState]", context_tokens: int) -> None:
    """Report the answers that were cut off by ``--max-new-tokens`` or by the context length."""
    by_cause: dict[str, list[str]] = {}
    for number, sequence in enumerate(sequences, start=1):
        if sequence.finish_reason != "length":
            continue
        cause = f"at --max-new-tokens {sequence.request.max_new_tokens}; raise it for more"
        if sequence.num_tokens >= context_tokens:
            cause = f"at the end of the context of {context_tokens:,} tokens"
        by_cause.setdefault(cause, []).append(str(number))
    for cause, numbers in by_cause.items():
        listed = ", ".join(numbers[:_MAX_NAMED])
        if len(numbers) > _MAX_NAMED:
            listed += ", ..."
        subject = ""
        if len(sequences) > 1:
            subject = f"{len(numbers):,} of {len(sequences):,} answers (no. {listed}) "
        print_note(f"[{subject}truncated {cause}]")


def _describe_sampling(options: TextOptions) -> str:
    """Return a hint on how to get a different output with these sampling options."""
    if options.top_k == 1:
        return "--top-k 1 always gives this text; for a sample: --top-k 0 --temperature 0.8"
    if not options.temperature:
        return "greedy decoding always gives this text; for a sample: --temperature 0.8"
    return f"sampled with seed {options.seed}; for another sample: --seed {options.seed + 1}"


def print_accepted(batcher: "Batcher", options: ModelLoadOptions) -> None:
    """Print how many draft tokens were accepted, if speculative decoding was used."""
    if not options.draft or not batcher.num_steps:
        return
    accepted = batcher.num_guessed / batcher.num_steps
    text = f"draft: {accepted:.2f} accepted tokens per step, so a step gives {1 + accepted:.2f} tokens"
    if batcher.acceptance_rate is not None:
        text += f"; acceptance rate {batcher.acceptance_rate:.0%} of {batcher.num_proposed:,} draft tokens"
    if batcher.num_paused:
        text += f"; drafting was paused in {batcher.num_paused:,} of {batcher.num_steps:,} steps"
    print(text, file=sys.stderr)


def _choose_prompts(
    inputs: list[str | Conversation], options: GenerateOptions, *, is_chat: bool
) -> tuple[list[str | Conversation], PromptChoice]:
    """Return the prompts, converted to chats if an option requires that, and the ``PromptChoice``."""
    system = options.system
    choice = PromptChoice.from_flags(
        system, options.chat_template_kwargs, no_trained_prompt=options.no_trained_prompt
    )
    if is_chat or system or choice.options:
        return [_build_chat(prompt, system or "") for prompt in inputs], choice
    return inputs, choice


def _use_trained_column(model: str, file: str, options: GenerateOptions) -> GenerateOptions:
    """Default ``--prompt-column`` to the column that the model was trained on, if the file has it."""
    if options.prompt_column or options.no_trained_prompt or find_type(file).format not in ROW_FORMATS:
        return options
    from tokenmill.recipes.given_inputs.prompt_column import find_trained_prompts, read_trained_columns

    column = find_trained_prompts(file, read_trained_columns(model), options.sheet, options.encoding)
    return replace(options, prompt_column=column)


def _build_chat(prompt: str | Conversation, system: str) -> Conversation:
    messages: Conversation = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
    if not system:
        return messages
    if any(message.get("role") == "system" for message in messages):
        raise InputError("a prompt already has a system message", where="--system", fix="omit --system")
    return [{"role": "system", "content": system}, *messages]


def _read_rows(file: str, options: GenerateOptions) -> list[dict[str, Any]]:
    """Return the rows of a JSON or table file, or an empty list for any other source of prompts.

    The list is also empty for a file that has a table's extension but holds one prompt per line.
    """
    if find_type(file).format not in ROW_FORMATS:
        if options.prompt_column or options.sheet:
            raise InputError("--prompt-column and --sheet need a file of rows", fix="--file prompts.csv")
        return []
    from tokenmill.data.formats.reading import ReaderConfig
    from tokenmill.data.rows import find_whole_piece, read_strictly

    config = ReaderConfig(
        encoding=options.encoding, sheet=options.sheet, known_columns=_list_columns(options)
    )
    records = read_strictly(find_whole_piece(storage.absolute(file)), config, "--{} {}")
    try:
        rows = [record if isinstance(record, dict) else {"prompt": record} for _, record in records]
    except InputError:
        if _accept_plain_list(file, options):
            return []
        raise
    if rows and _find_column(rows[0], options):
        return rows
    if _accept_plain_list(file, options):
        return []
    if not rows:
        raise InputError("the file contains no prompts", where=file)
    return rows


def _accept_plain_list(file: str, options: GenerateOptions) -> bool:
    """Return whether a file that is not a valid table can be read as one prompt per line.

    If it can, a warning is printed.
    """
    from tokenmill.data.rows import is_plain_list

    if options.prompt_column or options.sheet:
        return False
    if not is_plain_list(storage.absolute(file), _list_columns(options)):
        return False
    print_note(
        f"warning: each line of {file} is read as one prompt; if it has a header: --prompt-column NAME"
    )
    return True


def _find_column(row: dict[str, Any], options: GenerateOptions) -> str:
    """Return the name of a row's prompt column, ignoring case, or "" if there is none."""
    spellings = {name.lower(): name for name in row}
    found = [name if name in row else spellings.get(name.lower()) for name in _list_columns(options)]
    return next(filter(None, found), "")


def _list_columns(options: GenerateOptions) -> tuple[str, ...]:
    """Return the column names that may hold the prompt, in order of preference."""
    return (options.prompt_column,) if options.prompt_column else (*NAMES["prompt"], "text")


def _take_prompts(
    rows: Sequence[dict[str, Any]], file: str, options: GenerateOptions
) -> list[str | Conversation]:
    """Return the prompt of each row, or without rows the prompts of a text file or standard input."""
    if not rows:
        return _read_prompts(file, options.encoding)
    candidate_columns = _list_columns(options)
    column = _find_column(rows[0], options)
    if not column:
        raise InputError(
            "no prompt column was found",
            where=file,
            expected=" or ".join(candidate_columns),
            got=", ".join(rows[0]),
            fix="--prompt-column NAME; if each line is one prompt, rename the file to end in .txt",
        )
    if column != candidate_columns[0] and len(rows[0]) > 1:
        print_note(f"the model gets only the column {column}; to use another column: --prompt-column NAME")
    return [_check_prompt(row.get(column), f"{file}, row {number}") for number, row in enumerate(rows, 1)]


def _check_prompt(value: Any, where: str) -> str | Conversation:
    if isinstance(value, str):
        return value
    if isinstance(value, list) and all(isinstance(message, dict) for message in value):
        return tuple(value)
    raise InputError(
        "this row has no prompt", where=where, expected="text or a list of messages", got=f"{value!r:.80}"
    )


def _read_prompts(file: str, encoding: str = "") -> list[str | Conversation]:
    """Read one prompt per line from a text file, or a single prompt from standard input.

    Raises:
        InputError: there is no prompt, or a JSON line has no ``prompt`` field.
    """
    if not file:
        text = "" if sys.stdin.isatty() else sys.stdin.read()
        if not text:
            raise InputError(
                "no prompt was passed", expected="PROMPT, --file FILE, or text on standard input"
            )
        return [text.rstrip("\n")]
    lines = [(number, line) for number, line in enumerate(_lines_of(file, encoding), start=1) if line.strip()]
    if not lines:
        raise InputError("the file contains no prompts", where=file)
    return [_prompt_of(line, f"{file}:{number}") for number, line in lines]


def _lines_of(file: str, encoding: str) -> list[str]:
    """Read a file's lines in a Unicode encoding or the given ``encoding``, or raise InputError."""
    from tokenmill.data.formats.reading import ReaderConfig
    from tokenmill.data.formats.text_encoding import OtherEncodingError, form_of

    try:
        data = Path(file).read_bytes()
        form = form_of(data, ReaderConfig(encoding=encoding).encoding, file)  # the config checks the name
        return re.split(r"\r\n?|\n", data[form.mark_bytes :].decode(form.encoding))
    except OSError as error:
        raise InputError("the prompts cannot be read", where=file, got=str(error.strerror)) from error
    except OtherEncodingError as error:
        fix = "pass the file's encoding, such as --encoding utf-16-le; or save the file as UTF-8"
        raise InputError("the file contains text that is not valid UTF-8", where=file, fix=fix) from error
    except UnicodeDecodeError as error:
        raise InputError(
            "the file contains text that is not valid UTF-8",
            where=f"{file}, byte {error.start}",
            expected="UTF-8, a byte order mark, or a named encoding",
            fix="pass the file's encoding, such as --encoding cp1252; or save the file as UTF-8",
        ) from error


def _prompt_of(line: str, where: str) -> str | Conversation:
    """Return a line as a prompt, or its ``prompt`` field if the line is a JSON object."""
    if not line.lstrip().startswith("{"):
        return line
    try:
        return _check_prompt(json.loads(line)["prompt"], where)
    except (ValueError, KeyError, TypeError) as error:
        raise InputError(
            "this line starts with { but is not JSON with a prompt field",
            where=where,
            expected='{"prompt": …}',
            got=line[:80],
        ) from error


def _print_all(results: Sequence[dict[str, Any]]) -> None:
    for item in results:
        prompt = item["prompt"] if isinstance(item["prompt"], str) else item["prompt"][-1]["content"]
        print(f"--- {prompt}\n{item['text']}\n", file=data_stream())
