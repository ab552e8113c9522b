"""Jobs whose config has changed since their run folder was last used."""

from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.executors.graph import lay_out
from tokenmill.executors.job import Recipe
from tokenmill.executors.run_state import read_run

_MAX_SHOWN = 3
_NUM_STEPS = "num_steps"


def changed_jobs(recipe: Recipe, run_dir: str) -> list[str]:
    """A message for each job whose config differs from the recorded one; ``run_dir`` need not exist."""
    if not storage.exists(storage.join(run_dir, "run.json")):
        return []
    before = {job["name"]: job["config"] for job in read_run(run_dir)["recipe"]["jobs"]}
    sentences = []
    for name, node in lay_out(recipe, storage.absolute(run_dir)).items():
        if name in before and (changes := dict(_changes(before[name], node.job.config))):
            sentences.append(_sentence(name, changes, is_known=storage.exists(node.folder.at("job.yaml"))))
    if sentences:
        sentences.append(
            "(earlier results stay: the earlier command, with every --set that it had, brings them back)"
        )
    return sentences


def _sentence(name: str, changes: Mapping[str, tuple[Any, Any]], *, is_known: bool) -> str:
    shown = [f"{key} was {old}, is {new}" for key, (old, new) in list(changes.items())[:_MAX_SHOWN]]
    more = f" and {len(changes) - _MAX_SHOWN} more" if len(changes) > _MAX_SHOWN else ""
    [(old, new), *others] = changes.values()
    if is_known:
        then = "it had these values earlier, and continues from there"
    elif not others and next(iter(changes)).rpartition(".")[2] == _NUM_STEPS and new > old:
        then = "it continues after the steps that are done, if its inputs are as they were"
    else:
        then = "it begins anew, and its earlier results stay beside the new ones"
    return f"job {name}: its config has changed ({', '.join(shown)}{more}): {then}"


def _changes(old: Any, new: Any, key: str = "") -> Iterator[tuple[str, tuple[Any, Any]]]:
    """Dotted key, old value and new value of every difference."""
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        for name in dict.fromkeys([*old, *new]):
            yield from _changes(old.get(name), new.get(name), f"{key}.{name}" if key else name)
    elif storage.dump_json(old) != storage.dump_json(new):
        yield key, (old, new)
