"""A run's folder where a model or a tokenizer is read; ``inputs.run_results`` chooses the result."""

from tokenmill.inputs.downloads import TOKENIZER_INPUTS
from tokenmill.inputs.run_results import find_tokenizer, find_tokenizer_of_run, find_weights, is_run_folder
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.recipes.given_tokenizer import replacing_inputs
from tokenmill.recipes.merges import find_merged_inputs

__all__: list[str] = []

_PORTS = {
    "checkpoint": "checkpoint",
    "reference": "checkpoint",
    "teacher": "checkpoint",
    "reward_model": "reward_model",
    "adapter": "adapter",
}
"""The port that each input of a job takes of a run."""


def use_models_of_runs(draft: RecipeDraft) -> RecipeDraft:
    """Replace each run's folder by its model or tokenizer, and give a run's model its own tokenizer.

    A folder without such a result stays, and is refused later with the results that it has.

    Raises:
        InputError: a run ends in several models or tokenizers.
    """
    ports = _find_model_inputs(draft)
    tokenizers = {source for key in TOKENIZER_INPUTS for source in draft.sources_of(key)}
    tokenizers.update(replacing_inputs(draft.jobs, draft.inputs))

    def resolve(name: str, text: str) -> str:
        run = text.rstrip("/")
        if not (draft.may_read(run) and is_run_folder(run)):
            return text
        where = str(draft.place.at("inputs", name))
        found = find_weights(run, ports[name], where) if name in ports else find_tokenizer_of_run(run, where)
        return found or text

    for name, value in draft.inputs.items():
        if name in ports or name in tokenizers:
            draft = draft.with_paths(name, [resolve(name, text) for text in paths_of(value)])
    return _with_own_tokenizer(draft)


def _find_model_inputs(draft: RecipeDraft) -> dict[str, tuple[str, ...]]:
    """Return the ports that each source of a model can take, in order of preference."""
    ports: dict[str, tuple[str, ...]] = {}
    for job in draft.jobs:
        sharding = draft.jobs[job].get("sharding")
        for key, source in draft.inputs_of(job).items():
            if key == "checkpoints" or (
                key == "checkpoint" and isinstance(sharding, dict) and sharding.get("each") == key
            ):
                ports.setdefault(str(source), ("checkpoints", "checkpoint"))
            elif key in _PORTS:
                ports[str(source)] = (_PORTS[key],)
        for source in find_merged_inputs(draft, job).values():
            ports.setdefault(source, ("checkpoint",))
    return ports


def _with_own_tokenizer(draft: RecipeDraft) -> RecipeDraft:
    """Fill a required tokenizer that is not given, if all given models have the same one."""
    missing = [name for name in draft.sources_of("tokenizer") if draft.inputs.get(name, "") is None]
    models = [text for name in draft.sources_of("checkpoint") for text in paths_of(draft.inputs.get(name))]
    found = (
        set(map(find_tokenizer, models)) if len(missing) == 1 and all(map(draft.may_read, models)) else set()
    )
    if len(found) != 1 or "" in found:
        return draft
    return draft.with_input(missing[0], found.pop())
