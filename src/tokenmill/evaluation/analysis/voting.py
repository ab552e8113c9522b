"""LLM-as-a-judge: a served model compares two answers to a problem and votes for the better one.

    details of several models ── problem by problem ──▶ pairs of answers ══ Endpoint ══▶ votes ──▶ ratings.run

Judges have a position bias, so every pair is judged in both orders, and an answer must win both; otherwise it
is a tie (arXiv 2306.05685, section 3.4). Judgements are journaled, so a retry does not repeat them.
"""

import hashlib
import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field

from tokenmill import storage
from tokenmill.config.values import added, check_range, plain
from tokenmill.errors import InputError
from tokenmill.evaluation.analysis.leaderboard import model_of
from tokenmill.evaluation.analysis.pairs import pair
from tokenmill.evaluation.journal import Journal
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import read_details
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint import Endpoint, GeneratedText, TextPrompt
from tokenmill.inference.endpoint.faults import MAX_JUDGE_REFUSED_SHARE, check_refused_share
from tokenmill.inference.endpoint.fields import identify_endpoint, report_adaptations
from tokenmill.inference.endpoint.served_model import watch_served_model
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.chat.parsing import final_answer

INSTRUCTIONS = """Below are a question and two answers to it. Which answer helps the asker more? What is right
and complete counts; length, style and the order of the answers do not. Give your reasons in a few sentences.
Then end with one line: "Verdict: 1", "Verdict: 2", or "Verdict: tie" if neither is better."""
_VERDICT = re.compile(r"verdict\W*(1|2|tie)\b", re.IGNORECASE)
_WINNERS: Mapping[tuple[str | None, ...], str] = {("1", "2"): "first", ("2", "1"): "second"}
"""The winner for each pair of verdicts, in original and swapped order. Any other pair is a tie."""
_BATCH_PER_CONNECTION = 8
"""Pairs per connection that are judged, and then journaled, as one batch."""
_OUTCOMES = ("first", "second", "tie", "unclear")


@dataclass(frozen=True, kw_only=True)
class VotingConfig:
    """The judge and the models to compare."""

    endpoint: EndpointConfig
    """The endpoint that serves the judge model."""
    models: Mapping[str, str] = field(default_factory=dict)
    """For each model name, the input with its details. If empty, the input ``details`` holds all models."""
    instructions: str = INSTRUCTIONS
    """The prompt that precedes the question and the answers.

    It must ask for a verdict in the same format as the default prompt.
    """
    num_problems: int = 0
    """Number of problems per pair of models, the same for all pairs. 0 takes all problems."""
    max_new_tokens: int = 512
    """Maximum tokens of a judgement."""
    sampling: SamplingConfig = field(default_factory=SamplingConfig)
    """Sampling options of the judge."""
    max_refused_share: float = added(MAX_JUDGE_REFUSED_SHARE)
    """Maximum share of the pairs that may be unclear.

    A pair is unclear if a reply has no verdict, or if the judge's server refuses it, as a filter might.
    """

    def __post_init__(self) -> None:
        self.sampling.check()
        check_range(self, "max_refused_share", at_least=0, at_most=1)


@dataclass(frozen=True, kw_only=True)
class _AnswerPair:
    """Two models' answers to one problem."""

    first: str
    second: str
    problem: Record
    answers: tuple[str, str]

    @property
    def name(self) -> str:
        return f"{self.problem['task']}/{self.problem['id']}, {self.first} and {self.second}"

    @property
    def key(self) -> str:
        """A digest of the two models, the problem and the answers, which identifies the judgement."""
        shown = [self.first, self.second, self.problem["digest"], *self.answers]
        return hashlib.sha256(storage.dump_json(shown)).hexdigest()


@role("evaluation_part")
@ports(lambda config: Ports(needs=tuple(config.models.values()) or ("details",), gives=("votes", "unclear")))
def run(config: VotingConfig, task: Task) -> None:
    """Judge the generated answers of every pair of models. The job runs as one shard (``mode: whole``).

    The votes go to ``votes/votes.jsonl``, which ``ratings.run`` reads. Pairs on which the judge gave no
    verdict go to ``unclear/unclear.jsonl``.

    Raises:
        EndpointError: the judge does not answer.
        IdentityError: a problem has different prompts in two evaluations.
        InputError: no two models have answered the same problem, or too many pairs get no verdict.
    """
    pairs = list(_answer_pairs(_answers(config, task), config.num_problems))
    with (
        Journal(task, _make_journal_key(config)) as journal,
        Endpoint(config.endpoint) as judge,
        watch_served_model(judge, task),
    ):
        record_by_key = {record["key"]: record for record in journal.read()}
        task.counters.add("kept_judgements", len(record_by_key))
        unjudged_pairs = [answer_pair for answer_pair in pairs if answer_pair.key not in record_by_key]
        refused: list[Record] = []
        for record in _judge_pairs(unjudged_pairs, judge, config):
            record_by_key[record["key"]] = record
            if "refusal" in record:  # not journaled, since the server may be repaired
                refused.append(record)
                _check_refusals(refused, len(pairs), config)
            else:
                journal.add(record)
    report_adaptations(judge.adapted_fields, task)
    if refused:
        task.warn(
            f"the judge refused {len(refused)} of {len(pairs)} pairs; "
            f"the first refusal: {refused[0]['refusal']}"
        )
    _write([record_by_key[answer_pair.key] for answer_pair in pairs], task, config.max_refused_share)


def _make_journal_key(config: VotingConfig) -> str:
    """Return a digest of the options, so that journaled judgements are reused only with the same options."""
    # `plain` omits newer sampling fields at their defaults, so that older journals stay valid.
    settings = asdict(config) | {"sampling": plain(config.sampling)}
    settings["endpoint"] = identify_endpoint(config.endpoint)
    del settings["max_refused_share"]
    return hashlib.sha256(storage.dump_json(settings)).hexdigest()


def _check_refusals(refused: Sequence[Record], num_pairs: int, config: VotingConfig) -> None:
    check_refused_share(
        len(refused),
        num_pairs,
        config.max_refused_share,
        where=f"{refused[0]['task']}/{refused[0]['id']}",
        got=refused[0]["refusal"],
        way_out="count refused pairs as unclear: --set jobs.JOB.config.max_refused_share=1",
    )


def _answers(config: VotingConfig, task: Task) -> dict[str, list[Record]]:
    """Read the records of generated answers, by model name. There must be at least two models."""
    answers: dict[str, list[Record]] = {}
    for name, source in (config.models or {"": "details"}).items():
        for piece in task.inputs(source):
            header, records = read_details(piece)
            generated = [record for record in records if record["kind"] == "answer"]
            answers.setdefault(name or model_of(header), []).extend(generated)
    if len(answers) < 2:
        raise InputError(
            "a judge needs the answers of at least two models to compare",
            where="inputs",
            got=", ".join(answers) or "no details",
            fix="pass the details of several models; if they have the same name, name them in config.models",
        )
    return answers


def _answer_pairs(answers: Mapping[str, Sequence[Record]], num_problems: int) -> Iterator[_AnswerPair]:
    """Yield the answers to be judged: for each pair of models, their first samples on the shared problems."""
    for first, second in itertools.combinations(answers, 2):
        pairs_by_task, _ = pair(answers[first], answers[second], f"written answers of {first} and {second}")
        # Sort by the problem's hash, so that a limit on the number of problems favours no task.
        record_pairs = sorted(
            itertools.chain.from_iterable(pairs_by_task.values()),
            key=lambda records: str(records[0]["digest"]),
        )
        for first_record, second_record in record_pairs[: num_problems or None]:
            yield _AnswerPair(
                first=first,
                second=second,
                problem=first_record,
                answers=(final_answer(first_record["written"][0]), final_answer(second_record["written"][0])),
            )


def _judge_pairs(matches: Sequence[_AnswerPair], judge: Endpoint, config: VotingConfig) -> Iterator[Record]:
    """Yield the judgement of each pair. Identical answers are a tie without a request."""
    batch_size = _BATCH_PER_CONNECTION * config.endpoint.num_connections
    is_chat = config.endpoint.api == "chat"
    for start in range(0, len(matches), batch_size):
        batch = matches[start : start + batch_size]
        differing = [match for match in batch if match.answers[0].strip() != match.answers[1].strip()]
        prompts = [
            prompt for match in differing for prompt in _prompts(match, config.instructions, is_chat=is_chat)
        ]
        outputs = judge.generate(
            prompts,
            max_new_tokens=config.max_new_tokens,
            sampling=config.sampling,
            stops=() if is_chat else ("\n",),
            may_refuse=True,
        )
        # Each pair has two consecutive replies, one for each order of its answers.
        replies = [sample for (sample,) in outputs]
        replies_by_key = {
            match.key: replies[2 * index : 2 * index + 2] for index, match in enumerate(differing)
        }
        yield from (_record(match, replies_by_key.get(match.key, []), is_chat=is_chat) for match in batch)


def _prompts(match: _AnswerPair, instructions: str, *, is_chat: bool) -> Iterator[TextPrompt]:
    """Yield the judge's two prompts for a pair, with the answers in original and in swapped order."""
    for order, (one, other) in enumerate((match.answers, match.answers[::-1])):
        parts = {"Question": match.problem["prompt"], "Answer 1": one, "Answer 2": other}
        text = "\n\n".join([instructions, *(f"[{name}]\n{part.strip()}" for name, part in parts.items())])
        # A completion model is primed to give its verdict right away.
        yield TextPrompt(name=f"{match.name}, order {order}", text=text if is_chat else f"{text}\n\nVerdict:")


def _record(match: _AnswerPair, outputs: Sequence[GeneratedText], *, is_chat: bool) -> Record:
    """Build the judgement of a pair from the judge's two replies, or a tie if there are no replies.

    The winner is None if a reply has no verdict.
    """
    replies = [output.text for output in outputs]
    verdicts = tuple(verdict_of(final_answer(text) if is_chat else f"Verdict: {text}") for text in replies)
    record: Record = {
        "first": match.first,
        "second": match.second,
        "winner": None if None in verdicts else _WINNERS.get(verdicts, "tie"),
        "task": match.problem["task"],
        "id": match.problem["id"],
        "said": replies,
    }
    refusals = [output.refusal for output in outputs if output.refusal]
    if refusals:
        record["refusal"] = refusals[0]
    record["key"] = match.key
    return record


def verdict_of(text: str) -> str | None:
    """Return the last verdict in a text (``1``, ``2`` or ``tie``), or None if there is none.

    >>> verdict_of("The first is wrong. **Verdict: 2**"), verdict_of("Both are fine.")
    ('2', None)
    """
    verdicts = _VERDICT.findall(text)
    return verdicts[-1].lower() if verdicts else None


def _write(records: Sequence[Record], task: Task, max_unclear_share: float) -> None:
    """Write the votes and the unclear pairs, and report the counts for each pair of models."""
    clear = [record for record in records if record["winner"]]
    unclear = [record for record in records if not record["winner"]]
    if not clear or len(unclear) > max_unclear_share * len(records):
        fix = "use a model that follows instructions, with api: chat if it can; or raise max_new_tokens"
        if clear:
            fix += f"; or rate the models on the rest: --set jobs.{task.job.name}.config.max_refused_share=1"
        raise InputError(
            f"the judge gave no clear verdict for {len(unclear):,} of {len(records):,} pairs of answers",
            where="endpoint",
            expected='judgements that end with "Verdict: 1", "Verdict: 2" or "Verdict: tie"',
            got=unclear[0].get("refusal") or repr(unclear[0]["said"][0][-200:]),
            fix=fix,
        )
    for port, group in (("votes", clear), ("unclear", unclear)):
        with task.output(f"{port}/{port}.jsonl") as file:
            for record in group:
                file.write(storage.dump_json({key: value for key, value in record.items() if key != "key"}))
        task.counters.add(port, len(group))
    counts_by_models: dict[tuple[str, str], dict[str, int]] = {}
    for record in records:
        counts = counts_by_models.setdefault((record["first"], record["second"]), dict.fromkeys(_OUTCOMES, 0))
        counts[record["winner"] or "unclear"] += 1
    task.report.table(
        "Votes",
        columns=["first", "second", "first wins", "second wins", "tie", "unclear"],
        rows=[[*models, *counts.values()] for models, counts in counts_by_models.items()],
    )
