"""The nine benchmarks of FineWeb's early-signal suite, with the functions that build their questions.

The benchmarks are zero-shot. Answers are scored as text, not as letters, which gives a signal earlier for
small models. The prompts and splits come from arXiv 2406.17557 (FineWeb), section 3.1, and its published task
file. Any change to a prompt needs a new prompt version.

A query may end in a space, which moves to the choices before tokenization. HellaSwag's choices therefore
begin with two spaces, as they did in the published runs.
"""

import re
from types import MappingProxyType

from tokenmill.evaluation.tasks.questions import Benchmark, Listing, Question, Row, hub_splits, spaced, table


def _labelled(row: Row, query: str, question: str) -> Question:
    """Build a question from a row whose choices have labels, and whose ``answerKey`` is one of them."""
    labels = row["choices"]["label"]
    texts = tuple(row["choices"]["text"])
    return Question(
        query=query,
        choices=spaced(texts),
        gold=labels.index(row["answerKey"].strip()),
        listing=Listing(question=f"Question: {question}", answers=texts),
    )


def _arc(row: Row) -> Question:
    return _labelled(row, f"Question: {row['question']}\nAnswer:", row["question"])


def _commonsense_qa(row: Row) -> Question:
    return _labelled(row, row["question"], row["question"])


def _openbookqa(row: Row) -> Question:
    return _labelled(row, row["question_stem"], row["question_stem"])


def _hellaswag(row: Row) -> Question:
    query = _without_brackets(f"{row['activity_label']}: {row['ctx_a']} {row['ctx_b'].capitalize()} ")
    endings = [_without_brackets(ending) for ending in row["endings"]]
    listing = Listing(
        question=f"{query.rstrip()}\nQuestion: What comes next?",
        answers=tuple(ending.strip() for ending in endings),
    )
    return Question(query=query, choices=spaced(endings), gold=int(row["label"]), listing=listing)


def _without_brackets(text: str) -> str:
    """Remove the bracketed markers, such as ``[title]``, that HellaSwag's WikiHow rows contain."""
    text = re.sub(r"\[.*?\]", "", text.replace(" [title]", ". "))
    return text.replace("  ", " ")


def _piqa(row: Row) -> Question:
    answers = (row["sol1"], row["sol2"])
    return Question(
        query=f"Question: {row['goal']}\nAnswer:",
        choices=spaced(answers),
        gold=int(row["label"]),
        listing=Listing(question=f"Question: {row['goal']}", answers=answers),
    )


def _siqa(row: Row) -> Question:
    query = f"{row['context']} {row['question']}"
    answers = (row["answerA"], row["answerB"], row["answerC"])
    return Question(
        query=query,
        choices=spaced(answers),
        gold=int(row["label"]) - 1,
        listing=Listing(question=f"Question: {query}", answers=answers),
    )


def _winogrande(row: Row) -> Question:
    before, after = row["sentence"].split("_")
    options = (row["option1"], row["option2"])
    rest = f" {after.strip()}"
    return Question(
        query=before,
        choices=tuple(option + rest for option in options),
        common_end=rest,
        gold=int(row["answer"]) - 1,
        listing=Listing(question=f"{row['sentence']}\nQuestion: Who or what is _?", answers=options),
    )


def _mmlu(row: Row) -> Question:
    subject = row["subject"].replace("_", " ")
    answers = tuple(row["choices"])
    listing = Listing(
        instruction=f"The following are multiple choice questions (with answers) about {subject}.\n\n",
        question=row["question"],
        answers=answers,
    )
    return Question(
        instruction=f"The following are questions about {subject}.\n",
        query=f"Question: {row['question']}\nAnswer:",
        choices=spaced(answers),
        gold=int(row["answer"]),
        listing=listing,
    )


_VERSION = "fineweb-1"
_ARC = "allenai/ai2_arc@210d026faf9955653af8916fad021475a3f00453"
_CONVERTED = "refs/convert/parquet"
"""The Hub's branch with Parquet conversions, for data sets whose main branch has only a script."""

EARLY_SIGNAL = table(
    Benchmark(
        name="arc_challenge",
        prompt_version=_VERSION,
        ask=_arc,
        source="allenai/ai2_arc, arXiv 1803.05457",
        licence="CC-BY-SA-4.0",
        **hub_splits(_ARC + "/ARC-Challenge/{}-*.parquet", "test", "train"),
    ),
    Benchmark(
        name="arc_easy",
        prompt_version=_VERSION,
        ask=_arc,
        source="allenai/ai2_arc, arXiv 1803.05457",
        licence="CC-BY-SA-4.0",
        **hub_splits(_ARC + "/ARC-Easy/{}-*.parquet", "test", "train"),
    ),
    Benchmark(
        name="commonsense_qa",
        prompt_version=_VERSION,
        ask=_commonsense_qa,
        source="tau/commonsense_qa, arXiv 1811.00937",
        licence="MIT",
        **hub_splits(
            "tau/commonsense_qa@94630fe30dad47192a8546eb75f094926d47e155/data/{}-*.parquet",
            "validation",
            "train",
        ),
    ),
    Benchmark(
        name="hellaswag",
        prompt_version=_VERSION,
        ask=_hellaswag,
        source="Rowan/hellaswag, arXiv 1905.07830",
        licence="MIT",
        **hub_splits(
            "Rowan/hellaswag@218ec52e09a7e7462a5400043bb9a69a41d06b76/data/{}-*.parquet",
            "validation",
            "train",
        ),
    ),
    Benchmark(
        name="mmlu",
        prompt_version=_VERSION,
        ask=_mmlu,
        source="cais/mmlu, arXiv 2009.03300",
        licence="MIT",
        subtask_key="subject",
        **hub_splits("cais/mmlu@c30699e8356da336a370243923dbaf21066bb9fe/all/{}-*.parquet", "test", "dev"),
    ),
    Benchmark(
        name="openbookqa",
        prompt_version=_VERSION,
        ask=_openbookqa,
        source="allenai/openbookqa, arXiv 1809.02789",
        licence="Apache-2.0",
        **hub_splits(
            "allenai/openbookqa@388097ea7776314e93a529163e0fea805b8a6454/main/{}-*.parquet",
            "validation",
            "train",
        ),
    ),
    Benchmark(
        name="piqa",
        prompt_version=_VERSION,
        ask=_piqa,
        source="ybisk/piqa, arXiv 1911.11641",
        licence="AFL-3.0",
        **hub_splits(
            "ybisk/piqa@142c51238b3ca2bc61e9a075913871b8b600e8e1/plain_text/{}/*.parquet",
            "validation",
            "train",
            branch=_CONVERTED,
        ),
    ),
    Benchmark(
        name="siqa",
        prompt_version=_VERSION,
        ask=_siqa,
        source="allenai/social_i_qa, arXiv 1904.09728",
        licence="unknown",
        **hub_splits(
            "allenai/social_i_qa@537a2ec8ec565adc0b70b70752893e59e024df26/default/{}/*.parquet",
            "validation",
            "train",
            branch=_CONVERTED,
        ),
    ),
    Benchmark(
        name="winogrande",
        prompt_version=_VERSION,
        ask=_winogrande,
        source="allenai/winogrande, arXiv 1907.10641",
        licence="CC-BY",
        **hub_splits(
            "allenai/winogrande@01e74176c63542e6b0bcb004dcdea22d94fb67b5/winogrande_xl/{}-*.parquet",
            "validation",
            "train",
        ),
    ),
)

GROUPS = MappingProxyType(
    {
        "arc": ("arc_challenge", "arc_easy"),
        "early_signal": (
            "arc",
            "commonsense_qa",
            "hellaswag",
            "mmlu",
            "openbookqa",
            "piqa",
            "siqa",
            "winogrande",
        ),
    }
)
"""The members of each group, which are tasks or earlier groups. A group's score is their mean."""
