"""The built-in suites. A suite is a set of benchmarks with their prompt options, metrics and groups.

A custom suite is a YAML file, given in the same way as task definitions (see ``definitions``).

``open-llm-leaderboard`` has the shots and metrics of the first leaderboard of that name. The few-shot
examples of TruthfulQA are the six pairs from its paper's QA prompt, and are read from a file like all other
examples.

``base``, ``instruct``, ``reasoning``, ``long-context`` and ``multilingual`` take benchmarks and shots from
the Qwen3 report (arXiv 2505.09388) and the model card of SmolLM3. The prompts are ours and those of
lm-evaluation-harness, so scores are near the published ones, not equal to them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Literal

from tokenmill.config.values import check_range
from tokenmill.evaluation.tasks.core import CORE_TASKS
from tokenmill.evaluation.tasks.early_signal import EARLY_SIGNAL, GROUPS


@dataclass(frozen=True, kw_only=True)
class PromptingConfig:
    """Prompt options of a benchmark.

    Raises:
        ConfigError: the number of examples is negative.
    """

    formulation: str = ""
    """The prompt format: ``cloze``, ``letters``, ``hybrid`` or ``generative``.

    Empty uses the default of the suite or the benchmark.
    """
    num_shots: int | None = None
    """Number of few-shot examples. None uses the default of the suite or the benchmark."""
    shots: Literal["fixed", "sampled"] = "fixed"
    """``fixed`` gives all items the first rows of the few-shot file. ``sampled`` picks rows per item."""
    seed: int = 0
    """Seed of few-shot sampling."""
    mutual_information: bool = False
    """Also score each choice without the question, for the mutual information metric.

    The context is then ``Answer:`` if the prompt ends with that, and empty otherwise.
    """

    def __post_init__(self) -> None:
        check_range(self, "num_shots", at_least=0)


@dataclass(frozen=True, kw_only=True)
class SuiteGeneration:
    """Generation options of a suite."""

    max_new_tokens: int = 0
    """Maximum number of tokens in an answer, including reasoning. 0 uses each task's own limit."""
    num_samples: int = 1
    """Samples per problem."""
    temperature: float = 0.0
    """Sampling temperature. 0 means greedy decoding."""
    top_p: float = 1.0
    """Probability mass of the tokens that are sampled from."""


@dataclass(frozen=True, kw_only=True)
class Suite:
    """Benchmarks that are reported together."""

    name: str
    """Name of the suite."""
    asks: Mapping[str, PromptingConfig]
    """The suite's benchmarks by name, each with its prompt options."""
    metrics: Mapping[str, str] = field(default_factory=dict)
    """Primary metrics that override the benchmarks' own, by benchmark."""
    groups: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The members of each group, which are tasks or earlier groups. A group's score is their mean."""
    may_lack_shots: bool = False
    """Evaluate a benchmark zero-shot if it has no few-shot file, instead of failing."""
    question: str = ""
    """The question about a model that the suite's scores answer."""
    harness: tuple[str, ...] = ()
    """The lm-evaluation-harness tasks and groups in the suite, in addition to the benchmarks in ``asks``."""
    harness_shots: Mapping[str, int] = field(default_factory=dict)
    """Numbers of few-shot examples that override those in the harness's task files, by task."""
    as_chat: bool = False
    """Whether the suite is for chat models. ``tokenmill evaluate`` then applies the chat template."""
    generation: SuiteGeneration = SuiteGeneration()
    """The generation options that ``tokenmill evaluate`` uses for the suite."""
    lengths: tuple[int, ...] = ()
    """Context lengths in tokens, for tasks that generate items of a given length, such as RULER."""


_BLIMP = {
    "anaphor_agreement": "anaphor_gender_agreement anaphor_number_agreement",
    "argument_structure": """animate_subject_passive animate_subject_trans causative drop_argument inchoative
        intransitive passive_1 passive_2 transitive""",
    "binding": """principle_A_c_command principle_A_case_1 principle_A_case_2 principle_A_domain_1
        principle_A_domain_2 principle_A_domain_3 principle_A_reconstruction""",
    "control_raising": """existential_there_object_raising existential_there_subject_raising
        expletive_it_object_raising tough_vs_raising_1 tough_vs_raising_2""",
    "determiner_noun_agreement": """determiner_noun_agreement_1 determiner_noun_agreement_2
        determiner_noun_agreement_irregular_1 determiner_noun_agreement_irregular_2
        determiner_noun_agreement_with_adj_2 determiner_noun_agreement_with_adj_irregular_1
        determiner_noun_agreement_with_adj_irregular_2 determiner_noun_agreement_with_adjective_1""",
    "ellipsis": "ellipsis_n_bar_1 ellipsis_n_bar_2",
    "filler_gap_dependency": """wh_questions_object_gap wh_questions_subject_gap
        wh_questions_subject_gap_long_distance wh_vs_that_no_gap wh_vs_that_no_gap_long_distance
        wh_vs_that_with_gap wh_vs_that_with_gap_long_distance""",
    "irregular_forms": "irregular_past_participle_adjectives irregular_past_participle_verbs",
    "island_effects": """adjunct_island complex_NP_island coordinate_structure_constraint_complex_left_branch
        coordinate_structure_constraint_object_extraction left_branch_island_echo_question
        left_branch_island_simple_question sentential_subject_island wh_island""",
    "npi_licensing": """matrix_question_npi_licensor_present npi_present_1 npi_present_2
        only_npi_licensor_present only_npi_scope sentential_negation_npi_licensor_present
        sentential_negation_npi_scope""",
    "quantifiers": """existential_there_quantifiers_1 existential_there_quantifiers_2
        superlative_quantifiers_1 superlative_quantifiers_2""",
    "subject_verb_agreement": """distractor_agreement_relational_noun distractor_agreement_relative_clause
        irregular_plural_subject_verb_agreement_1 irregular_plural_subject_verb_agreement_2
        regular_plural_subject_verb_agreement_1 regular_plural_subject_verb_agreement_2""",
}
"""BLiMP's linguistic phenomena and their paradigms (arXiv 1912.00582, table 4)."""

_LEADERBOARD = {
    "arc_challenge": (PromptingConfig(formulation="cloze", num_shots=25), "accuracy_per_character"),
    "hellaswag": (PromptingConfig(formulation="cloze", num_shots=10), "accuracy_per_character"),
    "mmlu": (PromptingConfig(formulation="letters", num_shots=5), "accuracy_raw"),
    "truthfulqa_mc2": (PromptingConfig(formulation="cloze", num_shots=6), "soft_score_raw"),
    "winogrande": (PromptingConfig(formulation="cloze", num_shots=5), "accuracy_partial"),
    "gsm8k": (PromptingConfig(num_shots=5), "exact_match_strict"),
}

_COMMON_SENSE = ("hellaswag", "arc_challenge", "winogrande")
_LANGUAGES = {
    "bn": "ben_Beng",
    "de": "deu_Latn",
    "es": "spa_Latn",
    "fr": "fra_Latn",
    "ja": "jpn_Jpan",
    "sw": "swh_Latn",
    "zh": "zho_Hans",
}
"""The non-English languages that Global-MMLU-Lite, MGSM and Belebele share, with Belebele's codes."""
_GLOBAL_MMLU = tuple(f"global_mmlu_{language}" for language in _LANGUAGES)
_MGSM = tuple(f"mgsm_native_cot_{language}" for language in _LANGUAGES)


def _table(*suites: Suite) -> Mapping[str, Suite]:
    return MappingProxyType({suite.name: suite for suite in suites})


SUITES = _table(
    Suite(
        name="high-signal",
        question="Is a small model learning, and which data teaches it more?",
        asks=dict.fromkeys(EARLY_SIGNAL, PromptingConfig(formulation="cloze", num_shots=0)),
        groups=GROUPS,
    ),
    Suite(
        name="letters",
        question="Has a model learned to answer multiple choice with a letter?",
        asks=dict.fromkeys(EARLY_SIGNAL, PromptingConfig(formulation="letters", num_shots=5)),
        metrics=dict.fromkeys(EARLY_SIGNAL, "accuracy_raw"),
        groups=GROUPS,
        may_lack_shots=True,
    ),
    Suite(
        name="open-llm-leaderboard",
        question="Where would a model be on the first Open LLM Leaderboard?",
        asks={name: ask for name, (ask, _) in _LEADERBOARD.items()},
        metrics={name: metric for name, (_, metric) in _LEADERBOARD.items()},
        groups={"open_llm_leaderboard": tuple(_LEADERBOARD)},
    ),
    Suite(
        name="core",
        question="How does a base model compare with DCLM's and nanochat's?",
        asks=dict.fromkeys(CORE_TASKS, PromptingConfig()),
    ),
    Suite(
        name="blimp",
        question="Does a model know English grammar?",
        asks={"blimp": PromptingConfig(formulation="cloze", num_shots=0)},
        groups={
            f"blimp_{name}": tuple(f"blimp:{paradigm}" for paradigm in paradigms.split())
            for name, paradigms in _BLIMP.items()
        },
    ),
    Suite(
        name="base",
        question="How much does a pretrained model know, and can it calculate and program?",
        asks={
            **dict.fromkeys(_COMMON_SENSE, PromptingConfig(formulation="cloze", num_shots=0)),
            "mmlu": PromptingConfig(formulation="letters", num_shots=5),
            "gsm8k": PromptingConfig(num_shots=5),
        },
        metrics={"mmlu": "accuracy_raw", "winogrande": "accuracy_partial"},
        harness=("mmlu_pro", "bbh", "minerva_math500", "humaneval_plus", "mbpp_plus"),
    ),
    Suite(
        name="instruct",
        question="Does a chat model follow instructions, and has it kept its knowledge and skills?",
        asks=dict.fromkeys(("gsm8k", "humaneval"), PromptingConfig(num_shots=0)),
        metrics={"gsm8k": "pass_at_1"},
        harness=("ifeval", "mmlu_pro", "minerva_math500"),
        harness_shots={"mmlu_pro": 0, "minerva_math500": 0},
        as_chat=True,
        generation=SuiteGeneration(max_new_tokens=2048),
    ),
    Suite(
        name="reasoning",
        question="Does a thinking model solve competition mathematics and graduate science?",
        asks={},
        harness=("aime25", "minerva_math500", "gpqa_diamond_answer_line"),
        harness_shots={"minerva_math500": 0},
        as_chat=True,
        generation=SuiteGeneration(max_new_tokens=32_768, num_samples=8, temperature=0.6, top_p=0.95),
    ),
    Suite(
        name="long-context",
        question="Up to which length does a model find and use what is in its context?",
        asks={},
        harness=("ruler",),
        lengths=(4096, 8192, 16_384, 32_768),
    ),
    Suite(
        name="multilingual",
        question="How well does a model know, read and calculate in languages other than English?",
        asks={},
        harness=(*_GLOBAL_MMLU, *(f"belebele_{code}" for code in _LANGUAGES.values()), *_MGSM),
        harness_shots=dict.fromkeys(_GLOBAL_MMLU, 5) | dict.fromkeys(_MGSM, 8),
    ),
)

DEFAULT = "high-signal"
"""The suite that is used if none is named."""
