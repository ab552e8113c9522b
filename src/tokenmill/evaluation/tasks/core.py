"""The 22 tasks of DCLM's CORE suite (arXiv 2406.11794), with the prompts of nanochat's scorer.

Files, numbers of shots and delimiters come from eval/mmlu_and_lowvar.yaml in mlfoundations/dclm. The
baselines come from its eval/eval_meta_data.csv and eval_meta_data_v1.csv. The rows are llm-foundry's, in
three formats:

    {"query", "choices", "gold"}                   multiple choice
    {"context_options", "continuation", "gold"}    schema
    {"context", "continuation"}                    language modelling

>>> row = {"context_options": ["So Ann", "So Bea"], "continuation": "won.", "gold": 1}
>>> CORE_BENCHMARKS["core_winogrande"].ask(row).choices
('So Ann won.', 'So Bea won.')
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Literal

from tokenmill.evaluation.tasks.questions import Benchmark, Publication, Question, Row, spaced, table

Span = Literal["", "after_prefix", "suffix", "continuation"]
"""The rule for which tokens of an item's choices are scored, after each text is tokenized as a whole.

``after_prefix`` scores the tokens after the choices' common prefix, ``suffix`` their common suffix, and
``continuation`` the tokens after the query. The empty string selects the usual rule of
``scoring.encode_choices``.
"""

CORE_METRIC = "accuracy_per_token"
CORE_PROMPTS = "nanochat-1"
"""The prompt version of all CORE tasks."""
_URL = "https://raw.githubusercontent.com/mosaicml/llm-foundry/{commit}/scripts/eval/local_data/{path}.jsonl"
_COMMIT = "8c8dd48f72168c5d51e2f7b151595892a8fba43d"
_SHORT_COMMIT = "8c8dd48f7"
"""The short commit in the cache key. Stored runs refer to the copies under that key."""
_SHA256: Mapping[str, str] = json.loads(Path(__file__).with_name("core_sha256.json").read_bytes())
"""The checksum of each file by ``CoreTask.path``. HellaSwag, SQuAD and CoQA are pinned only by the commit."""


@dataclass(frozen=True)
class CoreTask:
    """A task of CORE."""

    path: str
    """File in llm-foundry's scripts/eval/local_data, without ``.jsonl``."""
    num_rows: int
    """Number of rows in the file."""
    span: Span
    """The rule for which tokens are scored. It also determines the format of the rows."""
    num_shots: int
    baseline: float = 0.0
    """The accuracy that counts as a centered score of 0, in version 2 of DCLM's baselines."""
    baseline_v1: float | None = None
    """The baseline in version 1, if it differs from ``baseline``."""
    cue: str = ""
    """Text between the context and the space before the answer."""

    def question(self, row: Row) -> Question:
        """Build the question for a row of this task."""
        if self.span == "after_prefix":
            return Question(query=row["query"] + self.cue, choices=spaced(row["choices"]), gold=row["gold"])
        end = f" {row['continuation']}"
        if self.span == "continuation":
            return Question(query=row["context"].strip() + self.cue, choices=(end,), gold=0)
        choices = tuple(option + end for option in row["context_options"])
        return Question(query="", choices=choices, gold=row["gold"], common_end=end)


# The span of each row format: multiple choice, schema, and language modelling.
_CHOICE: Span = "after_prefix"
_SCHEMA: Span = "suffix"
_GREEDY: Span = "continuation"
_CUE = "\nAnswer:"
# llm-foundry's folders.
_SENSE = "commonsense_reasoning"
_LANGUAGE = "language_understanding"
_READING = "reading_comprehension"
_SYMBOLIC = "symbolic_problem_solving"
_WORLD = "world_knowledge"
_TASKS = {
    "agi_eval_lsat_ar": CoreTask(f"{_SYMBOLIC}/agi_eval_lsat_ar", 230, _CHOICE, 3, 0.25, 0.2),
    "arc_challenge": CoreTask(f"{_WORLD}/arc_challenge", 1172, _CHOICE, 10, 0.25, cue=_CUE),
    "arc_easy": CoreTask(f"{_WORLD}/arc_easy", 2376, _CHOICE, 10, 0.25, cue=_CUE),
    "bigbench_cs_algorithms": CoreTask(f"{_SYMBOLIC}/bigbench_cs_algorithms", 1320, _GREEDY, 10),
    "bigbench_dyck_languages": CoreTask(f"{_SYMBOLIC}/bigbench_dyck_languages", 1000, _GREEDY, 10),
    "bigbench_language_identification": CoreTask(
        f"{_LANGUAGE}/bigbench_language_identification", 10000, _CHOICE, 10, 0.25, 0.091
    ),
    "bigbench_operators": CoreTask(f"{_SYMBOLIC}/bigbench_operators", 210, _GREEDY, 10),
    "bigbench_qa_wikidata": CoreTask(f"{_WORLD}/bigbench_qa_wikidata", 20321, _GREEDY, 10),
    "bigbench_repeat_copy_logic": CoreTask(f"{_SYMBOLIC}/bigbench_repeat_copy_logic", 32, _GREEDY, 10),
    "boolq": CoreTask(f"{_READING}/boolq", 3270, _CHOICE, 10, 0.62, cue=_CUE),
    "commonsense_qa": CoreTask(f"{_SENSE}/commonsense_qa", 1221, _CHOICE, 10, 0.403, 0.2),
    "copa": CoreTask(f"{_SENSE}/copa", 100, _CHOICE, 0, 0.5),
    "coqa": CoreTask(f"{_READING}/coqa", 7983, _GREEDY, 0),
    "hellaswag": CoreTask(f"{_LANGUAGE}/hellaswag", 10042, _CHOICE, 10, 0.25),
    "hellaswag_zeroshot": CoreTask(f"{_LANGUAGE}/hellaswag", 10042, _CHOICE, 0, 0.25),
    "jeopardy": CoreTask(f"{_WORLD}/jeopardy_all", 2117, _GREEDY, 10, cue=_CUE),
    "lambada_openai": CoreTask(f"{_LANGUAGE}/lambada_openai", 5153, _GREEDY, 0),
    "openbook_qa": CoreTask(f"{_SENSE}/openbook_qa", 500, _CHOICE, 0, 0.25),
    "piqa": CoreTask(f"{_SENSE}/piqa", 1838, _CHOICE, 10, 0.5, cue=_CUE),
    "squad": CoreTask(f"{_READING}/squad", 10570, _GREEDY, 10),
    "winograd": CoreTask(f"{_LANGUAGE}/winograd_wsc", 273, _SCHEMA, 0, 0.5),
    "winogrande": CoreTask(f"{_LANGUAGE}/winogrande", 1267, _SCHEMA, 0, 0.5),
}

CORE_TASKS: Mapping[str, CoreTask] = MappingProxyType({f"core_{name}": task for name, task in _TASKS.items()})
"""The CORE tasks by benchmark name, which is ``core_`` followed by DCLM's label."""

CORE_BENCHMARKS = table(
    *(
        Benchmark(
            name=name,
            prompt_version=CORE_PROMPTS,
            ask=task.question,
            source="mosaicml/llm-foundry, arXiv 2406.11794",
            licence="that of the original benchmark",
            rows=Publication(
                url=_URL.format(commit=_COMMIT, path=task.path),
                split="all",
                sha256=_SHA256.get(task.path, ""),
                cache_key=_URL.format(commit=_SHORT_COMMIT, path=task.path),
            ),
            num_shots=task.num_shots,
            metric=CORE_METRIC,
            min_choices=1 if task.span == _GREEDY else 2,
        )
        for name, task in CORE_TASKS.items()
    )
)


def core_tasks_of(file_name: str) -> list[str]:
    """Return the CORE tasks whose published file has this name. A compression suffix is ignored.

    >>> core_tasks_of("hellaswag.jsonl.gz"), core_tasks_of("hellaswag.validation.jsonl")
    (['core_hellaswag', 'core_hellaswag_zeroshot'], [])
    """
    match = re.fullmatch(r"(\w+)\.jsonl(\.\w+)?", file_name)
    return [name for name, task in CORE_TASKS.items() if match and task.path.endswith(f"/{match[1]}")]
