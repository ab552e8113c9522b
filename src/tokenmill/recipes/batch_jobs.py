"""Complete the batch jobs of a recipe, and refuse the flags that contradict each other across jobs.

    --model NAME --endpoint URL    becomes    endpoint: {base_url: URL, model: NAME}, without model inputs

``recipes.stages`` runs this pass before any input is taken for a path or for a name on the Hub.
"""

from dataclasses import replace

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.recipes.draft import RecipeDraft, paths_of, read_mapping

KEY_VARIABLE = "ENDPOINT_API_KEY"
"""The secret that ``--api-key-file`` sets."""
_MODEL_PORTS = ("checkpoint", "tokenizer")


def complete_batch_jobs(draft: RecipeDraft) -> RecipeDraft:
    """Give each batch job's endpoint the model that the recipe's input names.

    Raises:
        ConfigError: an endpoint has no model, an API key has no endpoint, or pairs lack several samples.
    """
    for name in draft.jobs:
        config = read_mapping(draft.jobs[name], "config")
        endpoint = read_mapping(config, "endpoint")
        if "base_url" in endpoint and "model" not in endpoint:
            draft = _use_served_model(draft, name)
        if config.get("select") == "pairs":
            _refuse_single_samples(draft, name)
    _refuse_unused_key(draft)
    return draft


def _use_served_model(draft: RecipeDraft, name: str) -> RecipeDraft:
    """Move the model's name from the inputs of a batch job into its endpoint."""
    job = draft.jobs[name]
    inputs = draft.inputs_of(name)
    model_input = str(inputs.get("checkpoint"))
    if model_input not in draft.inputs or not draft.is_built_in_for(name, "batch_generation"):
        return draft
    models = paths_of(draft.inputs[model_input])
    if len(models) != 1:
        raise ConfigError(
            "an endpoint needs the name of one model",
            where="--endpoint",
            fix="--model NAME, with the name under which the server knows the model",
        )
    config = read_mapping(job, "config")
    defaults = {"model": models[0], "api": "chat" if config.get("as_chat") else "completions"}
    if KEY_VARIABLE in draft.secrets:
        defaults["key_variable"] = KEY_VARIABLE
        # A resumed run is loaded in its first working directory, but reads its secrets in the current one.
        key_file = storage.absolute(draft.secrets[KEY_VARIABLE])
        draft = replace(draft, secrets={**draft.secrets, KEY_VARIABLE: key_file})
    kept_inputs = {port: source for port, source in inputs.items() if port not in _MODEL_PORTS}
    new_config = {**config, "endpoint": {**defaults, **read_mapping(config, "endpoint")}}
    draft = draft.with_job(name, {**job, "inputs": kept_inputs, "config": new_config})
    return _drop_unread_inputs(draft, {str(inputs.get(port)) for port in _MODEL_PORTS})


def _drop_unread_inputs(draft: RecipeDraft, names: set[str]) -> RecipeDraft:
    """Remove those of the recipe's inputs ``names`` that no job reads."""
    unread = names - {str(source) for job in draft.jobs for source in draft.inputs_of(job).values()}
    return replace(draft, inputs={name: paths for name, paths in draft.inputs.items() if name not in unread})


def _refuse_single_samples(draft: RecipeDraft, name: str) -> None:
    """Raise ConfigError if a job makes pairs from a batch job that samples each row only once."""
    sampler = str(draft.inputs_of(name).get("samples")).partition(".")[0]
    if sampler not in draft.jobs or not draft.is_built_in_for(name, "sample_selection"):
        return
    if read_mapping(draft.jobs[sampler], "config").get("num_samples") in (None, 1):
        raise ConfigError(
            "a pair needs several samples of a row", where="--keep pairs", fix="add --samples 8"
        )


def _refuse_unused_key(draft: RecipeDraft) -> None:
    """Raise ConfigError if the recipe's flag ``--api-key-file`` is given, but no job has an endpoint."""
    flag = draft.flags_by_key.get(f"secrets.{KEY_VARIABLE}")
    has_endpoint = any(read_mapping(job, "config").get("endpoint") for job in draft.jobs.values())
    if flag and KEY_VARIABLE in draft.secrets and not has_endpoint:
        raise ConfigError("an API key is given, but no endpoint", where=flag, fix="add --endpoint URL")
