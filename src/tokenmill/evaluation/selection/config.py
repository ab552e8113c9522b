"""Config of the job that judges sampled answers."""

from dataclasses import dataclass, field
from typing import Literal

from tokenmill.config.user_functions import load_function, locate_function, names_function
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError
from tokenmill.evaluation.grading.answers import JUDGES, check_judge


@dataclass(frozen=True, kw_only=True)
class SampleSelectionConfig:
    """Options for judging sampled answers, and for keeping the best of them."""

    judge: str = ""
    """A checker such as ``number``, or a reward function as ``FILE.py:FUNCTION`` or ``MODULE.FUNCTION``.

    A checker compares a sample with the row's right answer, and gives the score 1 or 0.
    """
    folder: str = ""
    """Folder of the function's module, if that is not on ``PYTHONPATH``. ``FILE.py:FUNCTION`` sets it."""
    completion_column: str = ""
    """The column with the right answers, if it has no usual name such as ``answer``."""
    select: Literal["all", "best", "pairs"] = "all"
    """The rows to write.

    ``all``: every sample with its score. ``best``: the best answer of each prompt, as a row for ``sft``.
    ``pairs``: the best and the worst answer, as a row for ``dpo``, unless their scores are equal.
    """
    min_score: float | None = None
    """Leave out a prompt whose best answer has a lower score.

    If it is not set, a checker must have found the answer right, and any score of a function will do.
    """
    keep_cut_off: bool = False
    """Let an answer that was cut off be the best one, as for labels of a fixed number of tokens."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Writer options. Prompts that are left out go to the output for rejected rows, with the reason."""

    def __post_init__(self) -> None:
        """Import the judge, so that a mistake shows before any answer is sampled."""
        if not self.judge:
            raise ConfigError(
                "the samples need a judge",
                where="judge",
                fix="add --judge with a checker, such as number, or with FILE.py:FUNCTION",
            )
        if self.min_score is not None and self.select == "all":
            raise ConfigError(
                "a minimum score has no effect while all samples are kept",
                where="min_score",
                fix="add --keep best or --keep pairs",
            )
        if not names_function(self.judge):
            self._check_checker()
            return
        if ":" in self.judge or self.judge.endswith(".py"):
            # The run finds, freezes and watches a module by its dotted name.
            located = locate_function(self.judge, "--judge")
            object.__setattr__(self, "judge", located["function"])
            object.__setattr__(self, "folder", located.get("folder", ""))
        load_function(self.judge, self.folder)

    def _check_checker(self) -> None:
        if self.judge not in JUDGES:
            expected = f"{', '.join(JUDGES)}, or FILE.py:FUNCTION"
            raise ConfigError("unknown judge", where="judge", expected=expected, got=self.judge)
        check_judge(self.judge)
