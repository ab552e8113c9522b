"""The comparison of a resumed run's outputs with those of an undisturbed one."""

import json
import math
from pathlib import Path
from typing import Any

import zstandard

# Releases order their sums differently. A step with other data or a lost optimizer state moves a weight by
# about the learning rate of the recipes, which is thirty times as much.
MAX_ERROR = 1e-4
_GROWN_FORMATS = (".list", ".textindex")
"""Binary files that later releases write with more fields; the results of the jobs that read them count."""
_VARYING_KEYS = ("code_version", "digest", "seconds")


def list_outputs(run: Path) -> dict[str, Path]:
    """Return the file of every output, by job folder and logical name; without metrics, which hold times."""
    return {
        f"{manifest.parent.name}/{output['name']}": manifest.parent / output["path"]
        for manifest in run.glob("jobs/*/manifest.json")
        for output in json.loads(manifest.read_text())["outputs"]
        if not output["name"].startswith("metrics/")
    }


def compare_outputs(run: Path, right_run: Path, changed_formats: tuple[str, ...] = ()) -> list[str]:
    """Return the outputs of the right run that the other one lacks, or has with another content.

    Files with the suffixes ``changed_formats`` must only exist; the results of the jobs that read them count.
    """
    uncompared = _GROWN_FORMATS + changed_formats
    outputs = list_outputs(run)
    right_outputs = list_outputs(right_run)
    if not right_outputs:
        return [f"{right_run} has no outputs to compare with"]
    faults = []
    for name, right in sorted(right_outputs.items()):
        if name.endswith(".json") and name.removesuffix("json") + "tallies" in outputs:
            continue  # early releases wrote tallies as JSON; the summary that is merged from them counts
        if name not in outputs:
            if _read(name, right) != []:  # release 0.1 also wrote files without documents
                faults.append(f"{name} is missing")
        elif not name.endswith(uncompared) and outputs[name].read_bytes() != right.read_bytes():
            faults += find_differences(_read(name, outputs[name]), _read(name, right), name)[:3]
    return faults


def compare_models(run: Path, job: str, right_job: str) -> list[str]:
    """Return where the weights that one job folder of a run hands over differ from those of another."""
    outputs = list_outputs(run)
    faults = []
    names = [name for name in outputs if name.startswith(f"{right_job}/") and name.endswith(".safetensors")]
    for name in names:
        own = outputs[name.replace(right_job, job)]
        faults += find_differences(_read(name, own), _read(name, outputs[name]), name)[:3]
    return faults if names else [f"{right_job} has no weights to compare with"]


def find_differences(value: Any, right: Any, where: str) -> list[str]:
    """Return where a value differs from the right one; it may have more keys, and other rounding."""
    faults = []
    if isinstance(right, dict) and isinstance(value, dict):
        for key in sorted(right.keys() - _VARYING_KEYS):
            faults += find_differences(value.get(key, "no such key"), right[key], f"{where}.{key}")
    elif isinstance(right, list) and isinstance(value, list) and len(value) == len(right):
        for number, item in enumerate(right):
            faults += find_differences(value[number], item, f"{where}[{number}]")
    elif not _is_equal(value, right):
        faults.append(f"{where}: expected {right!r:.80}, got {value!r:.80}")
    return faults


def _is_equal(value: Any, right: Any) -> bool:
    if isinstance(right, float) and isinstance(value, float):
        return math.isclose(value, right, rel_tol=MAX_ERROR, abs_tol=MAX_ERROR)
    if hasattr(right, "shape") and hasattr(value, "shape"):
        return value.shape == right.shape and bool(abs(value - right).max() <= MAX_ERROR)
    return bool(value == right)


def _read(name: str, path: Path) -> Any:
    """Return the content of an output, through other readers than tokenmill's where there are any."""
    if name.endswith(".safetensors"):
        from safetensors.torch import load_file  # numpy has no bfloat16, which an import may store

        tensors = load_file(path).items()
        return {key: (each.double() if each.is_floating_point() else each).numpy() for key, each in tensors}
    if name.startswith("search-"):
        from tokenmill.data.inspect.search import search

        return search([str(path)], "river", limit=1)[0]
    if name.endswith((".jsonl", ".jsonl.zst")):
        with zstandard.open(path, "rt") if name.endswith(".zst") else path.open() as lines:
            return list(map(json.loads, lines))
    if not name.endswith(".json"):
        return path.read_bytes()
    value = json.loads(path.read_text())
    if name.endswith("/index.json"):  # the rest of a checkpoint's index has checksums and times
        return {key: value[key] for key in ("step", "consumed_tokens", "model")}
    if name.endswith("/tokenizer_config.json") and "chat_template" in value:
        value["chat_template"] = _render_chat(value["chat_template"])
    return value


def _render_chat(template: str) -> str:
    """Return a template's text for a plain chat; that must stay when a later release adds tool calls."""
    from jinja2.sandbox import SandboxedEnvironment

    messages = [{"role": role, "content": "river"} for role in ("system", "user", "assistant", "user")]
    compiled = SandboxedEnvironment(trim_blocks=True, lstrip_blocks=True).from_string(template)
    return compiled.render(messages=messages, eos_token="<end>", add_generation_prompt=True)  # noqa: S106
