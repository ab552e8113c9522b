"""Check that reward functions get the same arguments from tokenmill and from TRL.

    python -m venv PEER && PEER/bin/pip install trl
    python -m tools.compare.reward_functions --peer PEER/bin/python

Both train for two steps on the same rows and completions, with the functions of lib/reward_forms.py.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from tools.lib import reward_forms
from tools.lib.alignment_jobs import files, metrics_of, run_job, write_rows
from tools.lib.program import new_parser, new_row, report, work_folder

from tokenmill.alignment.examples import Answer, Example
from tokenmill.config import values
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.run_folder.files.checkpoint_index import State

PEER = Path(__file__).resolve().with_name("peer.py")


def write_inputs(folder: Path, case: str) -> dict[str, Any]:
    """Write a tokenizer, a model and rows; return the inputs of a training."""
    folder.mkdir()
    reward_forms.build_tokenizer().save(str(folder / "tokenizer.json"))
    config: dict[str, Any] = {
        "eos_token": "</s>",
        "pad_token": "</s>",
        "chat_template": reward_forms.TEMPLATE,
    }
    config["tokenizer_class"] = "PreTrainedTokenizerFast"
    if case == "parsed messages":
        config["response_template"] = reward_forms.RESPONSE_TEMPLATE
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    tokenizer = files(folder)
    sizes = preset("test", 320)
    torch.manual_seed(0)
    boxes = {
        f"model.{name}": tensor_files.Box.whole(each)
        for name, each in Transformer(sizes).state_dict().items()
    }
    url = str(folder / "model")
    state = State(step=0, consumed_tokens=0, model=values.plain(sizes), extra={})
    tensor_files.write_index(url, state, [tensor_files.write_shard(url, 0, boxes)])
    rows = write_rows(folder / "rows.jsonl", reward_forms.build_rows(case))
    options = {"kind": "prompts", "heldout_share": 0, "as_chat": case != "texts"}
    prepared = run_job("prepare", options, folder / "examples", rows=rows, tokenizer=tokenizer)
    return prepared | {"checkpoint": files(folder / "model")}


def train(folder: Path, case: str) -> dict[str, Any]:
    """Return the calls of the functions, and the reward and the logged metric of each step."""
    answers = [Answer(ids, logprobs=[-5.0] * len(ids)) for ids in reward_forms.build_completions(case)]
    rewards = [
        {"kind": "function", "function": f"tools.lib.reward_forms.{each.__name__}"}
        for each in reward_forms.FUNCTIONS
    ]
    config = {"method": "grpo", "rewards": rewards, "beta": 0, "batch_size": 4, "num_samples": 2}
    config |= {"num_steps": reward_forms.NUM_STEPS, "max_new_tokens": 24}
    inputs = write_inputs(folder, case)

    def give_completions(_policy: Any, request: Any, *_: Any) -> list[Example]:
        return [Example(prompt, answers) for prompt in request.prompts]

    reward_forms.CALLS.clear()
    with mock.patch("tokenmill.alignment.reinforcement.on_policy.sample", give_completions):
        outputs = run_job(
            "tokenmill.alignment.reinforcement.on_policy.run", config, folder / "policy", **inputs
        )
    steps = [[each["reward"], each["logged_stage"]] for each in metrics_of(outputs)]
    return {"calls": list(reward_forms.CALLS), "steps": steps}


def main() -> int:
    """Compare; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--peer", required=True, help="Python with trl")
    options = parser.parse_args()
    rows = []
    with work_folder() as work:
        trained = {case: train(work / case, case) for case in reward_forms.CASES}
        subprocess.run([options.peer, PEER, work], check=True, stdout=sys.stderr)
        for case, ours in trained.items():
            theirs = json.loads((work / case / "trl.json").read_text())
            own, other = (
                {json.dumps(call, sort_keys=True) for call in each["calls"]} for each in (ours, theirs)
            )
            for call in sorted(own ^ other)[:4]:
                print("tokenmill" if call in own else "TRL", call, file=sys.stderr)
            rows.append(
                new_row(
                    f"{case}: of {len(other)} arguments, those that differ", len(own ^ other), "", at_most=0
                )
            )
            gap = (torch.tensor(ours["steps"]) - torch.tensor(theirs["steps"])).abs().max()
            rows.append(
                new_row(f"{case}: difference of rewards and logged metrics", float(gap), "", at_most=1e-6)
            )
    return report("compare_reward_functions", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
