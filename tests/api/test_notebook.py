"""docs/first-model.ipynb and the first example of docs/reference/api.md, in a Jupyter kernel."""

import ast
import json
import random
import re
import subprocess
import sys
import xml.etree.ElementTree as ET
from pathlib import Path

import pytest

import tokenmill

DOCS = Path(__file__).parents[2] / "docs"
NOTEBOOK = (DOCS / "first-model.ipynb").read_text("utf-8")
# In a process of its own, since the client leaves an event loop and sockets behind.
CLIENT = """
import nbclient, nbformat
notebook = nbformat.read("book.ipynb", as_version=4)
nbclient.execute(notebook, timeout=None, startup_timeout=600)
nbformat.write(notebook, "book.ipynb")
"""
IN_THE_KERNEL = """
import asyncio
assert asyncio.get_running_loop()
again = await asyncio.to_thread(model.generate, "The", max_new_tokens=30, temperature=0.7)
overrides = {"inputs.documents": "texts", "budget.minutes": 0.1, "jobs.generate.config.max_new_tokens": 5}
thread = await asyncio.to_thread(tokenmill.run, "own-model", "runs/mine", overrides, executor="local")
overrides["jobs.train.config"] = {"seed": 1}
again, thread.state, tokenmill.run("own-model", "runs/mine", overrides, executor="local").state
"""
JUDGED_ELSEWHERE = """
points = 0.25
def judge(completions, **_):
    return [points] * len(completions)
judged = tokenmill.evaluate(fast, tasks=test[:4], judge=judge, max_new_tokens=2, shards=1, executor=EXECUTOR)
judged.rows[0]["value"]
"""
WORDS = (
    ("The cat", "The old dog", "The farmer", "A child", "My sister", "The baker"),
    ("sees", "likes", "finds", "paints", "follows", "remembers"),
    ("the river", "a red house", "the garden", "a small boat", "the moon", "an apple"),
    ("today", "in winter", "at night", "again", "every morning", "after dinner"),
)


def code_of(notebook):
    return [cell for cell in notebook["cells"] if cell["cell_type"] == "code"]


def read_blocks(heading):
    section = (DOCS / "reference/api.md").read_text("utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```python\n(.*?)\n```", section, re.DOTALL)


def run_notebook(notebook, folder):
    """Return the outputs of each code cell."""
    (folder / "book.ipynb").write_text(json.dumps(notebook))
    done = subprocess.run(
        [sys.executable, "-c", CLIENT], cwd=folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return [cell["outputs"] for cell in code_of(json.loads((folder / "book.ipynb").read_text()))]


def test_api_page_shows_the_pretraining_notebook_code_of_at_most_ten_lines():
    code = "\n".join("".join(cell["source"]) for cell in code_of(json.loads(NOTEBOOK)))
    assert read_blocks("Pretrain a model in a notebook") == [code]
    assert len(code.splitlines()) <= 10


@pytest.mark.slow
def test_pretraining_notebook_trains_on_texts_plots_the_loss_and_generates_text(tmp_path):
    chance = random.Random(0)
    (tmp_path / "texts").mkdir()
    for number in range(200):
        sentences = (" ".join(map(chance.choice, WORDS)) + "." for _ in range(12))
        (tmp_path / f"texts/{number}.txt").write_text(" ".join(sentences))
    assert NOTEBOOK.count("minutes=2)") == 1
    notebook = json.loads(NOTEBOOK.replace("minutes=2)", "minutes=0.1)"))
    notebook["cells"].append(notebook["cells"][-1] | {"id": "more", "source": IN_THE_KERNEL})
    training, curve, sentence, more = run_notebook(notebook, tmp_path)

    [board] = [output["data"] for output in training if output["output_type"] == "display_data"]
    states = re.findall(r"(?m)^\w+ +(complete|running|waiting|planned) ", "".join(board["text/plain"]))
    assert states == ["complete"] * len(tokenmill.open_run(tmp_path / "runs/mine").jobs)
    assert "tokenmill report" in "".join(line for output in training for line in output.get("text", ()))

    loss = ET.fromstring("".join(curve[-1]["data"]["image/svg+xml"])).find("{*}polyline")
    heights = [float(point.partition(",")[2]) for point in loss.get("points").split()]
    assert heights[-1] > heights[0], "the loss falls, and y grows downwards"

    text = ast.literal_eval("".join(sentence[-1]["data"]["text/plain"]))
    assert re.search(r"\w", text)
    assert ast.literal_eval("".join(more[-1]["data"]["text/plain"])) == (text, "complete", "complete")


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["processes", "slurm"])
def test_fine_tuning_notebook_trains_on_a_dataframe_and_compares_models(executor, tmp_path, request):
    from tests.support.object_models import save_model

    if executor == "slurm":
        request.getfixturevalue("fake_slurm")

    # Write a tiny model and the table that the notebook reads.
    save_model(tmp_path / "tiny")
    lines = [f"{number} {name},{name[-3:]}" for number in range(20) for name in WORDS[0]]
    (tmp_path / "tickets.csv").write_text("\n".join(["text,label", *lines]))

    # Take the cells from the manual, and shrink the model, the steps and the answers.
    changes = {
        "HuggingFaceTB/SmolLM2-135M-Instruct": "tiny",
        "steps=40, eval_steps=10": "steps=4, eval_steps=2",
        "max_new_tokens=16": "max_new_tokens=4",
    }
    cells = [*read_blocks("Fine-tune and compare models in a notebook"), JUDGED_ELSEWHERE]
    for old, new in (changes | {"EXECUTOR": repr(executor)}).items():
        assert old in "".join(cells)
        cells = [cell.replace(old, new) for cell in cells]
    notebook = json.loads(NOTEBOOK)
    template = notebook["cells"][-1]
    notebook["cells"] = [template | {"id": str(index), "source": cell} for index, cell in enumerate(cells)]

    # Run the cells in a kernel, and check what they display.
    _, run, scores, wrong, answer, judged = (
        outputs[-1]["data"] if outputs else {} for outputs in run_notebook(notebook, tmp_path)
    )
    assert "held-out loss" in "".join(run["text/html"])
    assert all(name in "".join(scores["text/html"]) for name in ("base", "slow", "fast", "macro f1"))
    assert "fast_answer" in "".join(wrong["text/html"])
    assert isinstance(ast.literal_eval("".join(answer["text/plain"])), str)
    assert judged["text/plain"] == ["0.25"]
