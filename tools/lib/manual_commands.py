"""The shell commands and files that the manual's pages show, and the changes that make the commands small."""

import itertools
import re
import shlex
import tomllib
from pathlib import Path

from markdown_it import MarkdownIt

__all__ = ["changes_shell", "list_guide", "read_commands", "read_files", "shrink", "split_command"]

_REAL_RUN = r"tokenmill run (?!.*--(dry-run|help))"
_SHRINKING = (
    (
        r"tokenmill (run|doctor|evaluate|serve) (?!.*--(dry-run|smoke-test)).*--gpus",
        ["--dry-run"],
        "it needs GPUs",
    ),
    (r"tokenmill doctor (?!.*--site).*--gpus", ["--site mine"], "even its dry run counts the local GPUs"),
    (r"tokenmill doctor (?!.*--dry-run)", ["--gpus-per-node 0"], "the cluster only pretends to have GPUs"),
    (_REAL_RUN + "own-model", ["--minutes 0.02", "--max-heldout-documents 2"], "a shorter training and test"),
    (
        _REAL_RUN + "own-model .*sample://pages.* (-o|--run-dir) ",
        ["--data my-texts"],
        "an earlier run reads the sample",
    ),
    (_REAL_RUN + "(sft|dpo|reward-model) (?!.*--stop-at-step)", ["--steps 2"], "a shorter training"),
    (_REAL_RUN + "evaluate .*sample://items", ["--set evaluate.max_items=2"], "fewer items"),
    (
        _REAL_RUN + "batch .*sample://maths",
        ["--max-new-tokens 4", "--set jobs.answer.tolerance.broken_share=1"],
        "the small model writes only spaces",
    ),
    (
        _REAL_RUN + "llama-10m .*--steps",
        ["--steps 3", "--warmup-steps 1", "--seq-len 16"],
        "a shorter training",
    ),
    (_REAL_RUN + "continue-pretraining", ["--budget-tokens 2048", "--seq-len 64"], "a shorter training"),
    (
        _REAL_RUN + "(grpo|environments) (?!.*--reward )",
        ["--dry-run"],
        "the small model solves no problem, and a training refuses rewards that are all equal",
    ),
    (
        _REAL_RUN + "(grpo|distill)",
        ["--steps 2", "--batch-size 4", "--num-generations 2", "--max-new-tokens 4"],
        "fewer and shorter completions",
    ),
    (_REAL_RUN + "batch .*--samples", ["--samples 2", "--max-new-tokens 4"], "fewer and shorter samples"),
    (_REAL_RUN + "batch .*--samples", ["--temperature 2"], "the small model would write only spaces"),
    (_REAL_RUN + "batch .*--keep ", ["--set score.keep_cut_off=true"], "the short samples are cut off"),
    (_REAL_RUN + "batch .*--min-score", ["--min-score -1"], "the small model gets no answer right"),
    (r"tokenmill evaluate .*--limit", ["--limit 2"], "fewer items"),
    (
        r"tokenmill evaluate .*(gsm8k|\.csv|test\.jsonl|additions\.jsonl)",
        ["--max-new-tokens 8"],
        "the small model never ends an answer",
    ),
    (r"tokenmill chat ", ["--max-new-tokens 8"], "a shorter answer, to one message from a pipe"),
    (r"tokenmill (serve|ui)\b(?!.*--dry-run)", ["--port 0"], "the usual port may be taken"),
    (r"tools/quickstart\b", ["--help"], "it only starts, since it has a check of its own"),
    (r"tools/test\b", ["--list"], "it only lists its steps, of which this check is one"),
)
"""Pattern, options to set, and reason. Each pattern sees the changes of those before it."""
_QUOTE_OR_COMMENT = re.compile(r"""("[^"]*"|'[^']*')|(?:^|\s)#.*""")
_SHOWN_FILE = re.compile(r"`([\w/-]+\.\w+)`:\n\n```(?!sh\n)\w+\n(.*?)^```", re.DOTALL | re.MULTILINE)


def list_guide(root: Path) -> list[Path]:
    """Return the pages of a checkout's guide, in the order of the navigation."""
    navigation = tomllib.loads((root / "zensical.toml").read_text(encoding="utf-8"))["project"]["nav"]
    names = re.findall(r"guide/[\w-]+\.md", str(navigation))
    return [root / "docs" / name for name in names]


def read_commands(page: str) -> list[str]:
    """Return the commands of a page's ``sh`` blocks, each on one line and without its comment."""
    blocks = [token.content for token in MarkdownIt().parse(page) if token.info.strip() == "sh"]
    lines = re.sub(r"\\\n *", "", "".join(blocks)).splitlines()
    return [command for line in lines if (command := _QUOTE_OR_COMMENT.sub(r"\1", line).strip())]


def read_files(page: str) -> dict[str, str]:
    """Return the files that a page shows: each code block that follows a file's name and a colon."""
    return dict(_SHOWN_FILE.findall(page))


def split_command(line: str) -> list[str]:
    """Words after ``tokenmill``, up to a redirection or pipe; none if the line calls another program."""
    inner = re.search(r"[$<]\((tokenmill [^)]*)\)", line)
    words = shlex.split(inner[1] if inner else line, comments=True)
    after = words[words.index("tokenmill") + 1 :] if "tokenmill" in words else []
    return list(itertools.takewhile(lambda word: not re.match(r"2?>|[<|&]+$", word), after))


def changes_shell(command: str) -> bool:
    """Return whether a command only sets variables for the commands after it."""
    return bool(re.fullmatch(r"""(export )?\w+=(\S*|'[^']*'|"[^"]*")|\. \S+""", command))


def set_option(command: str, option: str) -> str:
    """Return a command with an option such as ``--steps 2``, in place of its earlier value."""
    return re.sub(rf" {option.split(maxsplit=1)[0]} \S+", "", command) + f" {option}"


def shrink(command: str, source: str) -> tuple[str, list[str]]:
    """Return a command as it is run, and each change with its reason; ``source`` is the package's URL."""
    if match := re.fullmatch(r'pip install "(?:\.|tokenmill)(\[[\w,]+\])(?: @ \S+)?"', command):
        return f'pip install "tokenmill{match[1]} @ {source}"', ["the package under test"]
    if match := re.match(r"sbatch (?:\S+ )*?(launchers/\S+)", command):
        return f"bash {match[1]} --dry-run", ["a dry run without inputs: it needs several nodes with GPUs"]
    changes = []
    for pattern, options, reason in _SHRINKING:
        if re.search(pattern, command):
            for option in options:
                command = set_option(command, option)
            changes.append(f"{' '.join(options)}: {reason}")
    return command, changes
