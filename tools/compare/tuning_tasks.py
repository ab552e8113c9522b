"""Do what people do with a fine-tuning of SmolLM2-135M-Instruct, with the manual's commands and its defaults.

    conda install -c conda-forge llama.cpp
    conda create -p ../ollama -c conda-forge ollama      # its bin goes into PATH; beside llama.cpp it crashes
    python -m tools.compare.tuning_tasks

tutorial   docs/guide/first-fine-tuning.md on 300 made-up rows, saved as Excel does; exact match, also
           in Ollama
hub        an upload to a mock Hub, which huggingface_hub and transformers read back
shuffled   the same rows with shuffled answers
few        30 epochs on 30 rows
stop       Ctrl-C, chat and export; then more rows in the workbook, which need --use-new-inputs
disk       the five runs' copies of the base model, and gc

A command that fails ends the program, unless its error names an option that mends it.
"""

import csv
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import huggingface_hub
import openpyxl
from tools.lib.hub_uploads import WritableHub
from tools.lib.manual_commands import read_commands
from tools.lib.manual_pages import expand_variables
from tools.lib.ollama_server import Ollama, require_programs, serve
from tools.lib.program import (
    ROOT,
    TOKENMILL,
    Row,
    exit_on_sigterm,
    new_parser,
    new_row,
    report,
    work_folder,
)
from tools.lib.runs import print_versions, run_cli, try_cli, wait_until
from tools.lib.tuning_rows import Pair, make_pairs, shuffle_answers

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RUN = "runs/support"
"""The run that the tutorial makes of rows.csv."""
TRAIN, TEST = make_pairs(300, 60)
MIN_GAIN = 50
"""Of exact match, in points. Guessing among the four answers gains 25."""
HEADER = ("question", "answer")
LEARNED = "The gain is more than format"
_READ_BACK = """
import json, sys, huggingface_hub, transformers
name, questions = sys.argv[1], sys.argv[2:]
card = huggingface_hub.ModelCard.load(name).data
tokenizer = transformers.AutoTokenizer.from_pretrained(name)
model = transformers.AutoModelForCausalLM.from_pretrained(name)
answers = []
for question in questions:
    turns = [{"role": "user", "content": question}]
    inputs = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_tensors="pt")
    ids = model.generate(**inputs, max_new_tokens=8, do_sample=False)[0, inputs["input_ids"].shape[1] :]
    answers.append(tokenizer.decode(ids, skip_special_tokens=True))
print(json.dumps({"base": card.base_model, "licence": card.license, "answers": answers}))
"""


def find_command(page: str, pattern: str) -> list[str]:
    """Return the arguments of a page's first command that matches a pattern, for the tutorial's run."""
    commands = expand_variables(read_commands((ROOT / page).read_text()))
    words = shlex.split(next(each for each in commands if re.search(pattern, each)))[1:]
    return [RUN if word == "runs/sft" else word for word in words]


def write_csv(path: Path, pairs: Sequence[Pair], encoding: str = "utf-8-sig") -> None:
    """Write rows as Excel's "CSV UTF-8" does; its plain "CSV" is cp1252."""
    with path.open("w", encoding=encoding, newline="") as file:
        csv.writer(file).writerows([HEADER, *pairs])


def write_workbook(path: Path, pairs: Sequence[Pair]) -> None:
    """Write rows as an .xlsx file."""
    book = openpyxl.Workbook()
    for row in (HEADER, *pairs):
        book.worksheets[0].append(row)
    book.save(path)


def count_row(work: str, holds: bool) -> Row:
    """Return the row of a statement."""
    return new_row(work, int(holds), "", at_least=1)


def measure_bytes(folder: Path, pattern: str = "**/*") -> int:
    """Return the size of files, each counted once however many names it has."""
    states = (path.lstat() for path in folder.glob(pattern))
    return sum({state.st_ino: state.st_size for state in states}.values())


class Tasks:
    """The tasks, which share a working folder and its runs; each yields its rows."""

    def __init__(self, work: Path) -> None:
        self._work = work

    def _run(self, *words: str, **options: Any) -> str:
        """Run a command and show its output, which is returned on one line."""
        print(f"$ tokenmill {shlex.join(words)}", flush=True)
        code, output = try_cli(*words, cwd=self._work, **options)
        print(re.sub(r"(?m)^\d\d:\d\d:\d\d .*\n", "", output), flush=True)
        if code and (fix := re.search(r"fix: --set ([\w.]+=[\w-]+)", output)) and fix[1] not in words:
            return self._run(*words, "--set", fix[1], **options)
        if code:
            sys.exit("a dead end")
        return " ".join(output.split())

    def _training_command(self, rows: str, run: str) -> list[str]:
        words = find_command("docs/guide/first-fine-tuning.md", "run sft.*rows.csv")
        return [{"rows.csv": rows, RUN: run}.get(word, word) for word in words]

    def _read_tuning(self, run: str) -> Any:
        index = self._work / run / "latest/sft/checkpoint/index.json"
        return json.loads(index.read_text())["extra"]["tuning"]

    def _match_exactly(self, *words: str) -> dict[str, float]:
        """Return each model's exact match in percent, from a command that evaluates."""
        self._run(*words)
        page = run_cli(*words, "--json", cwd=self._work)
        rows = json.loads(page[page.index("{") :])["rows"]
        [scores] = [row["scores"] for row in rows if row["metric"] == "exact_match"]
        return {name: 100 * score["value"] for name, score in scores.items()}

    def _match_in_ollama(self, ollama: Ollama, words: Sequence[str]) -> float:
        """Return the exact match in percent of the export that a command writes."""
        folder = self._work / words[2]
        shutil.rmtree(folder, ignore_errors=True)
        self._run(*words)
        name = ollama.create(folder)
        replies = [ollama.chat(name, [{"role": "user", "content": question}]) for question, _ in TEST]
        pairs = zip(replies, TEST, strict=True)
        num_right: int = sum(reply["message"]["content"] == answer for reply, (_, answer) in pairs)
        return 100 * num_right / len(TEST)

    def tutorial(self) -> Iterator[Row]:
        """From a spreadsheet to a model that is known to be better, and into Ollama, quantized."""
        page = "docs/guide/first-fine-tuning.md"
        write_csv(self._work / "rows.csv", TRAIN, "cp1252")
        said = self._run(*find_command(page, "run sft.*rows.csv"))
        yield count_row("the verdict says better", "Better:" in said and LEARNED in said)
        yield count_row("the verdict does not say overfitting", "verfitting" not in said)
        scores = self._match_exactly(*find_command(page, "evaluate"))
        yield new_row("exact match before", scores["before"], "%", 1)
        yield new_row("exact match after", scores["after"], "%", 1, at_least=scores["before"] + MIN_GAIN)
        answer = self._run(*find_command(page, "tokenmill chat"), input=TEST[0][0])
        yield count_row("chat gives the answer", TEST[0][1] in answer)
        exports = {
            "q8_0": find_command(page, "export"),
            "q4_k_m": find_command("docs/reference/export.md", "q4_k_m"),
        }
        with serve(self._work) as ollama:
            before = self._match_in_ollama(ollama, ["export", MODEL, "base", *exports["q8_0"][3:]])
            yield new_row("exact match in Ollama before, q8_0", before, "%", 1)
            for dtype, words in exports.items():
                after = self._match_in_ollama(ollama, words)
                yield new_row(f"exact match in Ollama, {dtype}", after, "%", 1, at_least=before + MIN_GAIN)

    def hub(self) -> Iterator[Row]:
        """To the Hub, and back by its own clients."""
        name = "team/desks"
        words = [
            word.replace("OWNER/NAME", name) for word in find_command("docs/reference/export.md", "hf://")
        ]
        questions, answers = zip(*TEST[:5], strict=True)
        with work_folder() as folder, WritableHub(folder) as hub:
            hub.token = secrets.token_hex(8)
            settings = os.environ | {"HF_ENDPOINT": hub.url, "HF_TOKEN": hub.token, "HF_HUB_DISABLE_XET": "1"}
            self._run(*words, env=settings)
            settings |= {"HF_HOME": str(folder / "reader"), "HF_HUB_CACHE": str(folder / "reader/hub")}
            command = [sys.executable, "-c", _READ_BACK, name, *questions]
            read = json.loads(subprocess.check_output(command, env=settings).splitlines()[-1])
            yield count_row("the repository is private", hub.created[name])
        yield count_row("its card has the origin", (read["base"], read["licence"]) == (MODEL, "apache-2.0"))
        count = sum(ours == theirs for ours, theirs in zip(read["answers"], answers, strict=True))
        yield new_row("right answers of the upload in transformers", count, "of 5", at_least=5)

    def shuffled(self) -> Iterator[Row]:
        """A lower loss alone is not called learning."""
        write_csv(self._work / "shuffled.csv", shuffle_answers(TRAIN))
        said = self._run(*self._training_command("shuffled.csv", "runs/shuffled"))
        is_modest = LEARNED not in said and bool(
            re.search("format and style alone|No clear gain|Worse:", said)
        )
        yield count_row("shuffled answers: the verdict claims no more than format", is_modest)

    def few(self) -> Iterator[Row]:
        """Overfitting is named, and the best checkpoint comes well before the end."""
        write_csv(self._work / "few.csv", TRAIN[:30])
        settings = ["--set", "jobs.sft.config+={num_epochs: 30, keep_best: true}"]
        said = self._run(*self._training_command("few.csv", "runs/few"), *settings, "--details")
        yield count_row("30 epochs on 30 rows: the verdict says overfitting", "verfitting:" in said)
        options = self._read_tuning("runs/few")["options"]
        share = options["best_step"] / options["num_steps"]
        yield new_row("30 epochs on 30 rows: the best step", share, "of the training", 2, at_most=0.7)

    def stop(self) -> Iterator[Row]:
        """Stop a training and use its model; add rows the next day."""
        run = self._work / "runs/stopped"
        for folder in (run, self._work / "early"):
            shutil.rmtree(folder, ignore_errors=True)
        write_workbook(self._work / "rows.xlsx", TRAIN[:30])
        words = self._training_command("rows.xlsx", "runs/stopped")
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's & passes it on as ignored
        with subprocess.Popen([TOKENMILL, *words], cwd=self._work, start_new_session=True) as driver:
            logs = "jobs/sft-*/logs/*"
            wait_until(lambda: any("step 3 of" in path.read_text() for path in run.glob(logs)), 600, 0.5)
            os.killpg(driver.pid, signal.SIGINT)  # as a terminal sends Ctrl-C
        chat = self._run("chat", "runs/stopped", "--max-new-tokens", "8", input=TEST[0][0])
        newest = re.search(r"the weights are those of step (\d+)", chat)
        export = self._run("export", f"runs/stopped@{newest[1]}", "early") if newest else ""
        is_newest = bool(newest and f"step {newest[1]} of" in export)
        yield count_row("a stopped run chats and exports from a checkpoint", is_newest)
        write_workbook(self._work / "rows.xlsx", TRAIN[:40])
        code, refusal = try_cli(*words, cwd=self._work)
        print(refusal, flush=True)
        is_refused = code == 1 and "rows.xlsx" in refusal and "--use-new-inputs" in refusal
        yield count_row("after an edit, the command refuses to restart, and names file and flag", is_refused)
        self._run(*words, "--use-new-inputs")
        tuning = self._read_tuning("runs/stopped")
        count = tuning["num_rows"] + tuning.get("heldout", {}).get("num_rows", 0)
        yield new_row("rows of the training after an edit", count, "rows", at_least=40, at_most=40)

    def disk(self) -> Iterator[Row]:
        """Runs share their base model, and gc frees it."""
        write_csv(self._work / "brief.csv", TRAIN[:4])
        self._run(*self._training_command("brief.csv", "runs/brief"), "--set", "num_steps=1")
        runs = self._work / "runs"
        published = Path(huggingface_hub.hf_hub_download(MODEL, "model.safetensors")).stat().st_size
        yield new_row("runs on the base model", len(list(runs.glob("*/latest/sft"))), "runs", at_least=5)
        imports = measure_bytes(runs, "*/jobs/import-model-*/**/*.safetensors")
        yield new_row("their imports", imports / published, "of the published weights", 3, at_most=1.01)
        before = measure_bytes(runs)
        words = find_command("docs/guide/monitor.md", "gc runs --release")
        self._run(*(word for word in words if word != "--dry-run"))
        yield new_row("freed by gc", (before - measure_bytes(runs)) / 1e6, "MB", 0, at_least=published / 1e6)
        results = measure_bytes(runs, "*/latest/sft/checkpoint/*")
        yield new_row("left after gc", measure_bytes(runs) / results, "of the tuned models", 3, at_most=1.05)
        answer = self._run("chat", RUN, input=TEST[0][0])
        yield count_row("chat gives the answer after gc", TEST[0][1] in answer)


TASKS: dict[str, Callable[[Tasks], Iterator[Row]]] = {
    task.__name__: task
    for task in (Tasks.tutorial, Tasks.hub, Tasks.shuffled, Tasks.few, Tasks.stop, Tasks.disk)
}


def main() -> int:
    """Do the tasks, print a line for each check and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=list(TASKS), help="hub and disk need the earlier ones")
    parser.add_argument(
        "--work", type=Path, metavar="FOLDER", help="keeps the runs; a later call goes on there"
    )
    options = parser.parse_args()
    names = options.only or list(TASKS)
    if "tutorial" in names:
        require_programs(parser)
    exit_on_sigterm()
    print_versions()
    with work_folder(options.work) as work:
        write_csv(work / "test.csv", TEST)
        tasks = Tasks(work)
        rows = [row for name in names for row in TASKS[name](tasks)]
    return report("compare_tuning_tasks", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
