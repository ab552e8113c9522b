"""Find the files of a model in the section ``benchmarks``, and read its facts before any job starts.

The model may be a name on the Hub, a job's result or an adapter. ``preflight`` reads the files.
"""

from dataclasses import replace

from tokenmill.config.values import Place
from tokenmill.executors.references.finder import InputFinder
from tokenmill.inference.resolving import resolve_model
from tokenmill.inference.trained_prompt import read_model_defaults
from tokenmill.models.import_memory import count_quantized_parameters
from tokenmill.recipes.benchmarks_config import BenchmarkedModel
from tokenmill.recipes.draft import Inputs, RecipeDraft
from tokenmill.recipes.external_models import find_adapter_base, resolve_hub_names
from tokenmill.recipes.preflight import ModelFacts, facts_of
from tokenmill.run_folder.graph import source_of
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.ledger import input_files
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.tokens.special import TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer


def read_model_facts(
    name: str,
    model: BenchmarkedModel,
    inputs: Inputs,
    place: Place,
    tokenizers: dict[tuple[str, ...], Tokenizer],
) -> ModelFacts:
    """Read a model's tokenizer, context length, size and trained prompt from its files.

    ``tokenizers`` caches the loaded tokenizers, as for ``facts_of``.
    """
    # Resolve the model's inputs to URLs, through a draft that holds only this model.
    references = {"checkpoint": model.checkpoint, "tokenizer": model.tokenizer}
    given_inputs = {reference: value for reference in references.values() if (value := inputs.get(reference))}
    model_draft = RecipeDraft(jobs={name: {"inputs": references}}, inputs=given_inputs, place=place)
    resolved_inputs = resolve_hub_names(model_draft).inputs
    finder = InputFinder(True, place)
    urls = {reference: finder.urls(reference, value) for reference, value in resolved_inputs.items()}
    weights_input = model.checkpoint
    is_tokenizer_in_checkpoint = urls.get(model.tokenizer) in (None, urls.get(weights_input))
    tokenizer_input = "" if is_tokenizer_in_checkpoint else model.tokenizer
    # For an adapter, the weights that count are those of its base model.
    if base := find_adapter_base(urls.get(weights_input, ())):
        weights_input = f"{model.checkpoint}-base"
        urls[weights_input] = finder.urls(weights_input, base.model)
        if is_tokenizer_in_checkpoint and base.tokenizer:
            tokenizer_input = f"{model.checkpoint}-tokenizer"
            urls[tokenizer_input] = finder.urls(tokenizer_input, base.tokenizer)
    model_recipe = Recipe(name=name, inputs=urls, jobs=(), results=finder.results)
    # If no other tokenizer was named, use the tokenizer in the adapter's own folder.
    if (
        base
        and not tokenizer_input
        and any(
            file.url.endswith(TOKENIZER_NAME) for file in list_recipe_files(model_recipe, model.checkpoint)
        )
    ):
        tokenizer_input = model.checkpoint
    # Read the facts from the files.
    facts = facts_of(
        list_recipe_files(model_recipe, weights_input),
        list_recipe_files(model_recipe, tokenizer_input),
        name,
        tokenizers,
    )
    if base:  # the prompt and the columns come from the adapter's training, not from the base model's
        adapter = resolve_model(urls[model.checkpoint][0], is_dry_run=True)
        facts = replace(facts, trained_prompt=read_model_defaults(adapter))
    num_parameters = count_quantized_parameters(
        [file.url for file in list_recipe_files(model_recipe, weights_input)]
    )
    num_bytes = max(facts.num_bytes, 2 * num_parameters)  # as if it were stored in bfloat16
    return replace(facts, num_bytes=num_bytes)


def list_recipe_files(recipe: Recipe, name: str) -> list[InputFile]:
    """Return the files of a recipe input.

    The list is empty if the input is not given, or if ``name`` is the output of a job.
    """
    source = source_of(recipe, name) if name in recipe.inputs else None
    return input_files(source, name) if source else []
