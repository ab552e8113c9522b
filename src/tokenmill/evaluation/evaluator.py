"""The evaluation loop of one shard.

    read the questions ──► load the model ──► ask what the journal lacks ──► gather the records of all ranks

A question is an item, a problem or a held-out text (see ``runner``), and a record is its scored answer. The
backend answers questions with a checkpoint or through an endpoint. In a gang, the ranks form replicas of the
model, and each replica answers a share of the questions. The journal stores each record as it comes, so that
an interrupted evaluation resumes.

As in lm-evaluation-harness, ``question.task`` and ``record["task"]`` name a benchmark. The argument ``task``
is the worker's task, as everywhere else.
"""

import dataclasses
import hashlib
from collections.abc import Sequence

from tokenmill.evaluation.backend import ModelBackend, Question, open_backend
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.grading.answers import ONLY_REASONING, TIMEOUT
from tokenmill.evaluation.grading.diagnosis import check_refusals
from tokenmill.evaluation.journal import Journal
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.questions import (
    check_questions,
    check_template,
    find_own_tasks,
    make_task_manager,
    read_questions,
)
from tokenmill.evaluation.shard_header import make_header, make_journal_key
from tokenmill.evaluation.system_texts import find_system_texts
from tokenmill.inference.engine import task_engine
from tokenmill.run_folder.jobs.job import Task, TaskStopped

_CHUNK = 512
"""The number of questions that a replica answers between two checks for a stop request."""
_COUNTER_BY_RECORD_KIND = {"choice": "items", "text": "texts", "answer": "problems"}


def evaluate_shard(config: EvaluateConfig, task: Task) -> tuple[Record, list[Record]]:
    """Evaluate a shard, and return the header and the records for its details file.

    See ``runner.run`` for the inputs and errors.
    """
    if config.endpoint is None:  # choose this rank's device and dtype for the inference engine
        config = dataclasses.replace(config, engine=task_engine(config.engine, task))
    benchmarks = make_task_manager(config, task)
    questions = read_questions(config, task, benchmarks)
    check_questions(questions, config)  # before the backend opens, since loading a model is slow

    # `config.writing` has the options for generating answers. The job's own `as_chat` applies to them too.
    generation = dataclasses.replace(config.writing, as_chat=config.as_chat or config.writing.as_chat)
    with open_backend(task, config.engine, generation, config.endpoint, as_chat=config.as_chat) as opened:
        backend = dataclasses.replace(opened, own_tasks=find_own_tasks(questions))
        header = make_header(config, backend, benchmarks)
        check_template(backend, questions, task)
        records = evaluate_resumably(questions, backend, task, make_journal_key(header))
        # Added last, so that it is no part of the journal's key.
        if system_texts := find_system_texts(backend, questions):
            header["system_texts"] = system_texts
    if task.rank == 0:
        update_counters(records, task)
    return header, records


def evaluate_resumably(
    questions: Sequence[Question], backend: ModelBackend, task: Task, key: bytes
) -> list[Record]:
    """Return the records of all questions, in order, on every rank.

    ``key`` identifies the model and the options. Records of earlier attempts with the same key are reused.
    """
    ranks = backend.team
    with Journal(task, hashlib.sha256(key).hexdigest()) as journal:
        records = _read_reusable_records(journal, questions)
        remaining = [question for question in questions if (question.task, question.id) not in records]
        if records:
            task.log.info("%d of %d questions were already answered", len(records), len(questions))
        local_records = _answer_local_share(remaining, backend, task, journal, num_reused=len(records))
    for record in ranks.gather(local_records):
        records[record["task"], record["id"]] = record
    return [records[question.task, question.id] for question in questions]


def _read_reusable_records(journal: Journal, questions: Sequence[Question]) -> dict[tuple[str, str], Record]:
    """Return the journal's records of questions whose content has not changed, by benchmark and id."""
    digests = {(question.task, question.id): question.digest for question in questions}
    records = {}
    for record in journal.read():
        question_key = (record["task"], record["id"])
        # A prompt that an endpoint has refused is sent again, since the server may have been repaired.
        if digests.get(question_key) == record["digest"] and "refusal" not in record:
            records[question_key] = record
    return records


def _answer_local_share(
    questions: Sequence[Question], backend: ModelBackend, task: Task, journal: Journal, num_reused: int
) -> list[Record]:
    """Answer this replica's share of the questions, chunk by chunk, and return the records."""
    ranks = backend.team
    chunk_size = _CHUNK * ranks.num_replicas
    progress = _Progress(task, backend, questions, num_reused)
    # The job fails if an endpoint refuses too large a share of all its questions. This shard knows only its
    # own, so it uses an upper bound: if they are dealt out in turn, each other shard has at most one more.
    num_in_shard = num_reused + len(questions)
    max_job_questions = num_in_shard + (task.num_shards - 1) * (num_in_shard + 1)

    records: list[Record] = []
    refused: list[Record] = []
    for start in range(0, len(questions), chunk_size):
        chunk = questions[start : start + chunk_size]
        for record in backend.ask(ranks.share(chunk)):
            records.append(record)
            progress.add(record)
            if ranks.is_leader:  # all ranks of a replica get the record, and one stores it
                journal.add(record)
            if "refusal" in record:
                refused.append(record)
                check_refusals(refused, max_job_questions, backend.writing.max_refused_share)
        num_answered = num_reused + start + len(chunk)
        task.log.info("%d of %d answered", num_answered, num_in_shard)
        should_stop = ranks.any_rank(task.stop_requested())  # a collective, so that all ranks stop together
        if should_stop and num_answered < num_in_shard:
            raise TaskStopped
    return records


class _Progress:
    """Reports the number of answers and the remaining time.

    The backend answers the longest questions first, so the time is estimated from their sizes in characters.
    """

    def __init__(
        self, task: Task, backend: ModelBackend, questions: Sequence[Question], num_reused: int
    ) -> None:
        ranks = backend.team
        self._sizes = {
            (question.task, question.id): backend.estimate_size(question)
            for question in ranks.share(questions)
        }
        self._num_replicas = ranks.num_replicas
        self._num_answered = num_reused
        self._num_questions = num_reused + len(questions)
        remaining_size = sum(self._sizes.values())
        # Assume that the reused questions were on average as large as the remaining ones.
        self._done_size = num_reused * remaining_size / max(1, len(questions))
        self._total_size = self._done_size + remaining_size
        self._meter = task.progress_meter(self._done_size)
        task.log.info("answering %d of %d questions", len(questions), self._num_questions)

    def add(self, record: Record) -> None:
        """Count an answer of this replica, and assume that the other replicas are equally far."""
        self._done_size += self._sizes[record["task"], record["id"]]
        self._num_answered = min(self._num_questions, self._num_answered + self._num_replicas)
        text = f"{self._num_answered:,} of {self._num_questions:,} answered, now {record['task']}"
        self._meter.update(text, self._done_size, self._total_size)


def update_counters(records: Sequence[Record], task: Task) -> None:
    """Count the records, and warn of answers that could not be judged and of truncated prompts."""
    truncated = [record for record in records if record.get("dropped_tokens", 0) > 0]
    task.counters.add("items", 0)  # so that these counters exist even if they stay zero
    task.counters.add("texts", 0)
    task.counters.add("truncated_items", len(truncated))
    for record in records:
        tokens = record["num_tokens"]  # one number, or a list such as one number for each choice
        task.counters.add("scored_tokens", sum(tokens) if isinstance(tokens, list) else tokens)
        task.counters.add(_COUNTER_BY_RECORD_KIND[record["kind"]])
    _report_unjudged_answers(records, task)
    if truncated:
        worst = max(truncated, key=lambda record: int(record["dropped_tokens"]))
        task.log.warning(
            "%d of %d prompts were left-truncated to fit the model's context; %s of %s lost the "
            "most, %d tokens. Use fewer few-shot examples or fewer new tokens",
            len(truncated),
            len(records),
            worst["id"],
            worst["task"],
            worst["dropped_tokens"],
        )


def _report_unjudged_answers(records: Sequence[Record], task: Task) -> None:
    """Count the generated answers that the judge could not score, and log a warning for each reason."""
    explanations = {
        ONLY_REASONING: "end before their reasoning is finished; raise writing.max_new_tokens",
        TIMEOUT: "could not be compared with the correct answer in time",
    }
    remarks = [remark for record in records for remark in record.get("remarks", ())]
    for remark, why in explanations.items():
        if count := remarks.count(remark):
            task.counters.add(remark, count)
            task.log.warning("%d of %d answers count as wrong because they %s", count, len(remarks), why)
