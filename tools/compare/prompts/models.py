"""The tuned models of tools.compare.prompts: tiny ones of each kind, trained into each state."""

import contextlib
import io
import json
import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import tokenizers
import torch
import transformers
from tools.lib.alignment_jobs import write_rows
from typer.testing import CliRunner

from tokenmill.alignment.preparing.templates import CHATML_TEMPLATE
from tokenmill.cli import app
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.tokenizer import train

KINDS = ("family", "transformers", "gguf")
STATES = ("finished", "stopped", "lora", "merged-later", "qlora", "folder", "gguf", "second")
QUESTION = "Where is my box?"
ASKED = [{"role": "user", "content": QUESTION}]
_THINKING = "{% if enable_thinking is defined and not enable_thinking %}Do not think. {% endif %}"
_SYSTEM = 'Name the café\'s "team".\nBe brief.'
_OPTIONS = {"enable_thinking": False}
_OWN_TEMPLATE = "Tickets: " + _THINKING + CHATML_TEMPLATE
_SCHEMA = {"type": "object", "properties": {"box": {"type": "string"}}}
_TOOL = {
    "type": "function",
    "function": {"name": "find", "description": "Find a box.", "parameters": _SCHEMA},
}
_TRAININGS: Mapping[str, Mapping[str, Any]] = {
    "lora": {"lora": {"rank": 2}},
    "merged-later": {"lora": {"rank": 2, "merge": False}},
    "qlora": {"lora": {"rank": 2}, "nf4": True},
    "stopped": {"lora": {"rank": 2}, "num_steps": 2, "checkpoint_every_steps": 1},
}


@dataclass(frozen=True, kw_only=True)
class Setting:
    """The parts of a training's prompts beside the question."""

    system: str = ""
    options: Mapping[str, Any] = field(default_factory=dict)
    template: str = ""
    tools: tuple[Mapping[str, Any], ...] = ()

    @property
    def request(self) -> dict[str, Any]:
        """The fields that a user sends beside the question; tools belong to a request, not to a model."""
        return {"tools": list(self.tools)} if self.tools else {}


SETTINGS = {
    "combined": Setting(system=_SYSTEM, options=_OPTIONS, template=_OWN_TEMPLATE),
    "system": Setting(system=_SYSTEM),
    "options": Setting(options=_OPTIONS),
    "template": Setting(template=_OWN_TEMPLATE),
    "tools": Setting(tools=(_TOOL,)),
    "system-tools": Setting(system=_SYSTEM, tools=(_TOOL,)),
}


@dataclass(frozen=True, kw_only=True)
class Tuned:
    """A model as a user names it, and the ids that its training has stored for ``QUESTION``."""

    place: Path
    setting: Setting
    ids: list[int]


class CommandError(Exception):
    """A command has failed; the argument is its output."""


def tokenmill(*words: object, stdin: str = "") -> str:
    """Run a command in this process, and return all that it prints, as one line."""
    # A test runner takes over the logging that would else reach the terminal.
    handler = logging.StreamHandler(io.StringIO())
    log = logging.getLogger("tokenmill.driver")
    log.addHandler(handler)
    with contextlib.ExitStack() as stack:
        stack.callback(log.removeHandler, handler)
        done = CliRunner().invoke(app, list(map(str, words)), input=stdin, catch_exceptions=False)
    text = " ".join((done.output + handler.stream.getvalue()).split())
    if done.exit_code:
        raise CommandError(text)
    return text


def run_recipe(
    recipe: str, run: Path, inputs: Mapping[str, object], *words: str, **configs: Mapping[str, Any]
) -> str:
    """Run a recipe with some options of its jobs, and return what it prints."""
    values = [f"--set=inputs.{name}={path}" for name, path in inputs.items()]
    values += [f"--set=jobs.{job}.config+={json.dumps(config)}" for job, config in configs.items()]
    return tokenmill("run", recipe, "--run-dir", run, "--executor", "local", *values, *words)


def write_chats(file: Path, setting: Setting, count: int = 1) -> Path:
    """Write rows that answer ``QUESTION``."""
    system = [{"role": "system", "content": setting.system}] if setting.system else []
    chats = [[*system, *ASKED, {"role": "assistant", "content": f"team {n}"}] for n in range(count)]
    write_rows(file, [{"messages": messages, **setting.request} for messages in chats])
    return file


def tune(model: Path, run: Path, setting: Setting, **config: Any) -> str:
    """Train for a step, and return what the command prints."""
    rows = write_chats(run.with_suffix(".jsonl"), setting, 2)
    examples = {
        "heldout_share": 0,
        "chat_template": setting.template,
        "chat_template_kwargs": setting.options,
    }
    sft = {"num_steps": 1, "batch_size": 2, "heldout_examples": 0, "learning_rate": 0.01, **config}
    return run_recipe("sft", run, {"model": model, "conversations": rows}, examples=examples, sft=sft)


def read_stored_ids(run: Path) -> list[int]:
    """Return the ids before the first trained token, from the file of a run's examples."""
    [file] = run.glob("latest/examples/examples/train-*")
    return list(json.loads(file.read_text().splitlines()[1])["prompt"])


def write_base(work: Path, kind: str) -> Path:
    """Return a random Llama, as a folder or a GGUF file, or a Cohere, which only transformers runs."""
    place = work / ("base.gguf" if kind == "gguf" else f"base-{kind}")
    if place.exists():
        return place
    if kind == "gguf":
        tokenmill("export", write_base(work, "family"), place)
        return place
    special = ("<|im_end|>", "<|im_start|>")
    trained = train([QUESTION, _SYSTEM, _OWN_TEMPLATE] * 3, vocab_size=320, special_tokens=special)
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer.from_str(trained.data.decode()),
        eos_token=special[0],
        chat_template=_THINKING + CHATML_TEMPLATE,
    ).save_pretrained(place)
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"vocab_size": trained.vocab_size, "max_position_embeddings": 512, "eos_token_id": 0}
    family = "llama" if kind == "family" else "cohere"
    config = transformers.AutoConfig.for_model(family, bos_token_id=None, **sizes)
    torch.manual_seed(0)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(place)
    return place


def make_model(work: Path, kind: str, state: str, setting_name: str) -> Tuned:
    """Train a model into a state; a finished run is made once. Raises CommandError."""
    setting = SETTINGS[setting_name]
    place = work / f"{kind}-{state}-{setting_name}"
    if state in ("folder", "gguf"):
        first = make_model(work, kind, "finished", setting_name)
        place = place.with_suffix(".gguf" if state == "gguf" else "")
        tokenmill("export", first.place, place)
        return Tuned(place=place, setting=setting, ids=first.ids)
    base = write_base(work, kind)
    if state == "second":  # its prompt must replace that of the first stage
        first_run = work / f"{place.name}-first"
        tune(base, first_run, Setting(system="Answer in French.", options=_OPTIONS))
        base = first_run
    if not place.exists():
        tune(base, place, setting, **_TRAININGS.get(state, {}))
    ids = read_stored_ids(place)
    if state == "stopped":  # as if it were killed before its last write
        Path(folders_of(str(place))["sft"].url, "manifest.json").unlink()
    if state == "merged-later":  # no command runs an adapter, and each prints this way to a model
        inputs = {
            "model": base,
            "adapter": f"{place}:sft.adapter",
            "tokenizer": f"{place}:examples.tokenizer",
        }
        place = work / f"{place.name}-merged"
        run_recipe("merge-adapter", place, inputs)
    return Tuned(place=place, setting=setting, ids=ids)
