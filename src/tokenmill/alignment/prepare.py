"""The job that makes examples of rows.

rows, tokenizer ──run──▶ examples, tokenizer with its chat template
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

from tokenmill.alignment.configs import check_ranges
from tokenmill.alignment.examples import Answer, Example, Kind, open_output
from tokenmill.alignment.rows import COLUMNS, RowEncoder, RowError, first_question
from tokenmill.data.readers import ReaderConfig, account_of, read_documents, report_reading
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.job import Task
from tokenmill.executors.ports import Ports, ports
from tokenmill.executors.workload import Workload, workload
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.special import TEMPLATE_NAME, TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer

PLAIN_TEMPLATE = (
    "{% for message in messages %}{{ message.role | capitalize }}:\n{{ message.content }}"
    "{{ eos_token if message.role == 'assistant' else '\n\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:\n{% endif %}"
)
"""A chat template that needs no token beside the one that ends a text."""
_FILTERS = ("too_long", "equal_answers", "empty_answer", "undesirable")
"""Reasons that published data have too; any other one counts against the job's tolerance."""


@dataclass(frozen=True, kw_only=True)
class PrepareConfig:
    """Config of ``run``."""

    kind: Kind = "conversations"
    """Use of the rows: conversations for SFT, preferences for DPO and reward models, labelled for KTO,
    prompts for on-policy learning."""
    max_tokens: int = 2048
    """Longest prompt with an answer; longer rows are dropped and counted, never cut."""
    heldout_share: float = 0.05
    """Share of prompts that are held out, chosen by their text: the same ones in all data."""
    as_chat: bool = True
    """Plain prompts and answers are turns of a conversation; false: the answer continues the prompt."""
    chat_template: str = ""
    """Template in place of the model's: Jinja, or ``plain``, which suits any model without one."""
    columns: Mapping[str, str] = field(default_factory=dict)
    """Usual name of a column -> its name in rows that lack the usual one, as in ``{prompt: question}``."""
    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Format and encoding of the files."""

    def __post_init__(self) -> None:
        check_ranges(self, positive=("max_tokens",), shares=("heldout_share",))
        if self.chat_template not in ("", "plain") and "messages" not in self.chat_template:
            raise ConfigError(
                "not a chat template",
                where="chat_template",
                expected="plain, or Jinja that reads messages",
                got=self.chat_template[:80],
            )


@ports(lambda _: Ports(needs=("rows", "tokenizer"), gives=("examples", "tokenizer"), packages=("jinja2",)))
@workload(lambda _: Workload(over="rows", max_shard_bytes=16_000_000, outputs={"tokenizer": 0}))
def run(config: PrepareConfig, task: Task) -> None:
    """Entry: tokenize the shard's rows.

    Raises:
        ConfigError: the model has no chat template.
        InputError: more rows are malformed than the job tolerates.
    """
    tokenizer = _tokenizer(config, task)
    examples = _examples(config, task, tokenizer)
    if config.kind == "labelled":
        examples = _with_mismatched(list(examples), config.max_tokens)
    with (
        open_output(task, "train", config.kind, tokenizer.sha256, config.max_tokens) as train,
        open_output(task, "heldout", config.kind, tokenizer.sha256, config.max_tokens) as heldout,
    ):
        for is_heldout, example in examples:
            (heldout if is_heldout else train).write(example.line())
            task.counters.add("heldout_examples" if is_heldout else "train_examples")
    if task.shard.index == 0:
        write_tokenizer(task, tokenizer)


def write_tokenizer(task: Task, tokenizer: Tokenizer) -> None:
    """Write the port ``tokenizer``, where ``tokenmill chat RUN`` finds it."""
    for name, data in {TOKENIZER_NAME: tokenizer.data, **tokenizer.companions()}.items():
        with task.output(f"tokenizer/{name}") as file:
            file.write(data)


def _tokenizer(config: PrepareConfig, task: Task) -> Tokenizer:
    tokenizer, template = load_tokenizer(task.inputs("tokenizer")), config.chat_template
    if template == "plain":
        template = "{{ bos_token }}" * bool(tokenizer.special.begin) + PLAIN_TEMPLATE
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


def _examples(config: PrepareConfig, task: Task, tokenizer: Tokenizer) -> Iterator[tuple[bool, Example]]:
    """Examples of the shard, each with whether it is held out."""
    encode = getattr(RowEncoder(tokenizer, as_chat=config.as_chat, max_tokens=config.max_tokens), config.kind)
    account, counts, firsts = account_of(task), Counter[str](), dict[str, str]()
    reader = replace(config.reader, text_key="", id_key="", url_key="")  # all columns become metadata
    for document in read_documents(task.inputs("rows"), reader, account):
        row = {"text": document.text} if document.text else document.metadata
        row = {name.lower() if name.lower() in COLUMNS else name: value for name, value in row.items()}
        row = {usual: row[own] for usual, own in config.columns.items() if own in row} | row
        try:
            found = encode(row)
            digest = hashlib.sha256(first_question(row).encode()).digest()
        except RowError as error:
            reason, detail = error.args
            counts[reason] += 1
            firsts.setdefault(reason, f"row {counts.total()} of the shard ({document.id}): {detail}")
            continue
        counts["kept"] += 1
        is_heldout = int.from_bytes(digest[:8], "big") < config.heldout_share * 2**64
        yield from ((is_heldout, example) for example in found)
    report_reading(task, account)
    _report(task, counts, firsts)


def _report(task: Task, counts: Counter[str], firsts: Mapping[str, str]) -> None:
    """Count dropped rows, and refuse a shard with too many malformed ones."""
    for reason, first in firsts.items():
        task.counters.add(f"rows_dropped/{reason}", counts[reason])
        task.log.warning("%d rows dropped, %s; the first is %s", counts[reason], reason, first)
    task.report.bars("Rows", unit="rows", rows=counts.most_common(), by_value=True)
    malformed = Counter({reason: counts[reason] for reason in firsts if reason not in _FILTERS})
    share = task.job.tolerance.broken_share
    if malformed.total() > share * counts.total():
        [(reason, count)] = malformed.most_common(1)
        rename = "name the columns: --set 'jobs.JOB.config.columns={prompt: NAME, completion: NAME}'"
        raise InputError(
            "too many rows are malformed",
            where=firsts[reason],
            expected=f"at most {share:.3g} of {counts.total():,} rows",
            got=f"{malformed.total():,}, of them {count:,} {reason}",
            fix=f"{rename if reason == 'no_column' else 'fix them'}; or continue without these rows: "
            "--set jobs.JOB.tolerance.broken_share=1",
        )


def _with_mismatched(found: list[tuple[bool, Example]], max_tokens: int) -> Iterator[tuple[bool, Example]]:
    """Add to each example the answer of a distant one, by which KTO estimates the KL divergence."""
    for place, (is_heldout, example) in enumerate(found):
        _, other = found[place - len(found) // 2]
        mismatched = Answer(other.answers[0].ids[: max_tokens - len(example.prompt)])
        yield is_heldout, replace(example, answers=[example.answers[0], mismatched])
