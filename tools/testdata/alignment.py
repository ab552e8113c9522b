"""Short conversations and preferences. AlpacaEval's answers are model-written and model-labelled."""

import json
from collections import defaultdict
from collections.abc import Iterator

from tools.testdata.records import Files, Row, from_lines, stable_hash, to_lines
from tools.testdata.sources import Sources

MAX_PROMPT_CHARACTERS = 400
MAX_ANSWER_CHARACTERS = 600
PAIRS_PER_PROMPT = 12


def make_alignment(sources: Sources) -> Files:
    """Yield pairs of answers, and conversations of a preferred answer or of a task of Self-Instruct."""
    by_prompt = defaultdict(list)
    for pair in _shuffle(list(_read_preferences(sources))):
        by_prompt[pair["prompt"]].append(pair)
    preferences = [pair for pairs in by_prompt.values() for pair in pairs[:PAIRS_PER_PROMPT]]
    yield "alignment/preferences.jsonl.gz", to_lines(_shuffle(preferences))

    answers = [(prompt, pairs[0]["chosen"]) for prompt, pairs in by_prompt.items()]
    conversations = [
        {"messages": [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]}
        for prompt, answer in [*answers, *_read_tasks(sources)]
    ]
    yield "alignment/conversations.jsonl.gz", to_lines(_shuffle(conversations))


def _read_preferences(sources: Sources) -> Iterator[Row]:
    repository = sources.repository("tatsu-lab/alpaca_eval")
    for path in repository.find("results/*/alpaca_eval_gpt4/annotations.json"):
        if "xwinlm" in path:  # not in the measured sample either
            continue
        for row in json.loads(repository.read(path)):
            if row["preference"] not in (1, 2):  # a tie, or no verdict
                continue
            winner = int(row["preference"])
            chosen = row[f"output_{winner}"].strip()
            rejected = row[f"output_{3 - winner}"].strip()
            if chosen != rejected and _is_taken(row["instruction"], chosen, rejected):
                yield {"prompt": row["instruction"], "chosen": chosen, "rejected": rejected}


def _read_tasks(sources: Sources) -> Iterator[tuple[str, str]]:
    repository = sources.repository("yizhongw/self-instruct")
    for path in ("data/seed_tasks.jsonl", "human_eval/user_oriented_instructions.jsonl"):
        for task in from_lines(repository.read(path)):
            instance = task["instances"][0]
            prompt = f"{task['instruction']}\n\n{instance['input']}".strip()
            if _is_taken(prompt, instance["output"]):
                yield prompt, instance["output"].strip()


def _is_taken(prompt: str, *answers: str) -> bool:
    if stable_hash(prompt) % 4 == 0:  # kept for a second test set
        return False
    return len(prompt) <= MAX_PROMPT_CHARACTERS and all(
        0 < len(answer) <= MAX_ANSWER_CHARACTERS for answer in answers
    )


def _shuffle(rows: list[Row]) -> list[Row]:
    return sorted(rows, key=lambda row: stable_hash(json.dumps(row)))
