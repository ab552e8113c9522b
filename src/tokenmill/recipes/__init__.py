"""Turn a recipe file into jobs, which are checked as a whole before any of them starts.

    file ── --set ──▶ RecipeDraft ── stages ──▶ RecipeDraft ── building ──▶ Recipe

A *draft* is a recipe whose jobs are still plain values. A *pass* is a function that takes a draft and returns
a changed draft. These modules do the loading::

    loading            reads recipes and sites
    stages             groups the passes into six named stages, and orders them
    annotated_recipe   prints a recipe with labels, for ``plan --show-recipe``
    annotating         finds the stage that set each value, from the drafts that ``stage_trace`` records
    draft              defines ``RecipeDraft``
    extended_jobs      completes the jobs that extend a job of a shipped recipe
    overrides          applies ``--set``, and rejects overrides of unknown jobs and inputs
    unused_overrides   rejects overrides that would have no effect
    keys/              expands a short key, such as ``train.seed``, to its full key
    references         resolves ``${jobs.…}`` and ``${inputs.…}``
    building           imports every entry, builds its config and checks the names in the graph
    for_run            loads a recipe for a run folder, with the choices that the run has recorded
    begun              finds and applies those recorded choices
    kept_jobs          keeps a run's recorded jobs when the shipped recipes or defaults have changed
    repetition         rebuilds the recorded jobs of a run, to compute them again
    conversion/        writes a recipe from a config of nanotron or TRL
    role_checks        gives a custom entry the checks and estimates of its role
    plausibility       refuses the options and inputs of a job that cannot be meant

The passes that add or complete jobs::

    given_inputs/      resolves variables, Hub names and run folders in the inputs that the user typed
    benchmarks         expands the section ``benchmarks``, with ``benchmarks_config`` and ``preflight``
    benchmark_models   finds the files of that section's models
    samplers           adds the vLLM servers of a reinforcement learning job
    job_defaults       writes the defaults that the config classes do not have
    divided_jobs       copies options among the jobs that make up a Bloom filter or a publication
    kto                prepares labelled examples for the loss ``kto``
    corpus/            applies the option ``language`` and the input ``earlier``
    run_documents      replaces a run folder with the final documents of that run
    budget/            expands the section ``budget``
    custom_filter      adds the job of ``--filter``, and finds the files of filters beside the recipe
    optional_jobs      leaves out the jobs whose condition ``when`` does not hold
    external_models    adds import jobs for models and encoders that tokenmill did not train
    merges             provides the tokenizer of a merged model
    given_tokenizer    imports a given tokenizer instead of training one
    new_tokens         expands the section ``new_tokens``
    benchmark_names    replaces the names of suites and benchmarks in an input with their files

A sweep takes each of its members through all passes, and merges the results: see ``sweep/``.

The passes are meant to follow one rule: a value that the user wrote, in the file or by ``--set``, is not
replaced by one that a pass chooses, even if it equals the default. If two written values contradict each
other, the later one wins or the command is refused.

>>> recipe = load_recipe("own-model", ["inputs.tokenizer=mine.json"], need_inputs=False)
>>> [job.inputs for job in recipe.jobs if job.name == "tokenizer"]
[{'tokenizer': 'given-tokenizer'}]
"""

from tokenmill.executors.references.named_files import find
from tokenmill.recipes.building import check_packages, recipe_of_run
from tokenmill.recipes.loading import (
    find_recipe,
    full_overrides,
    list_recipes,
    load_outline,
    load_recipe,
    load_site,
    recipe_of_values,
    replaced_mappings,
)
from tokenmill.recipes.sweep.section import overrides_of_mapping, overrides_of_options

__all__ = [
    "check_packages",
    "find",
    "find_recipe",
    "full_overrides",
    "list_recipes",
    "load_outline",
    "load_recipe",
    "load_site",
    "overrides_of_mapping",
    "overrides_of_options",
    "recipe_of_run",
    "recipe_of_values",
    "replaced_mappings",
]
