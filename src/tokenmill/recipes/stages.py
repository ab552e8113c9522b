"""The stages that turn a recipe as it was written into the jobs that will run.

``recipes.loading`` takes each draft through ``STAGES`` in order, and then builds the jobs::

    resolve inputs      variables, data set names and run folders become paths and results
    expand sections     the section ``benchmarks`` and the option ``rollouts.sampler`` become jobs
    apply overrides     flags and ``--set`` are applied to those new jobs too
    fill in defaults    values that the user left open are derived from the inputs and the other jobs
    size jobs           the section ``budget`` chooses the amount of data, the steps and the time limits
    add jobs            imports of models and tokenizers, and the other jobs that the inputs need

A stage consists of *passes*. A pass is a function from draft to draft, which returns the draft unchanged if
it has nothing to do. ``tokenmill plan --show-recipe`` shows which stage has set each value. Each member of a
sweep goes through all stages, and the results are merged.
"""

from collections.abc import Callable
from dataclasses import dataclass

from tokenmill.config.values import build
from tokenmill.executors.references.finder import is_bare_name
from tokenmill.recipes.batch_jobs import complete_batch_jobs
from tokenmill.recipes.benchmarks_config import BenchmarksConfig
from tokenmill.recipes.code.inputs import list_by_repository
from tokenmill.recipes.continued import (
    drop_unused_tokenizing,
    keep_initial_weights,
    move_partial_models,
    share_prompts_with_step_0,
)
from tokenmill.recipes.corpus.shared_text import add_counting_jobs
from tokenmill.recipes.custom_filter import connect_filter_job, find_files_beside_recipe
from tokenmill.recipes.custom_layers import complete_custom_layers, share_allowed_code
from tokenmill.recipes.divided_jobs import align_bloom_jobs, align_publishing_jobs
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.recipes.external_models import (
    import_encoders,
    import_external_models,
    resolve_hub_names,
)
from tokenmill.recipes.given_inputs.heldout_rows import use_heldout_rows
from tokenmill.recipes.given_inputs.heldout_splits import leave_out_heldout_splits
from tokenmill.recipes.given_inputs.models import use_models_of_runs
from tokenmill.recipes.given_inputs.paths import expand_paths, resolve_data_names
from tokenmill.recipes.given_inputs.prompt_column import prefer_named_question, use_prompt_column
from tokenmill.recipes.given_inputs.token_shards import use_shards_of_runs
from tokenmill.recipes.given_tokenizer import use_given_tokenizers
from tokenmill.recipes.inherited_prompts import decline_trained_prompts, inherit_trained_prompts
from tokenmill.recipes.job_defaults import use_newest_samples, write_new_defaults
from tokenmill.recipes.kto import label_kto_examples
from tokenmill.recipes.merges import add_merged_tokenizers
from tokenmill.recipes.optional_jobs import choose_optional_jobs
from tokenmill.recipes.overrides import (
    apply_pending_overrides,
    refuse_unused_minutes,
)
from tokenmill.recipes.references import resolve_input_references, resolve_job_references
from tokenmill.recipes.robots import add_robots_jobs
from tokenmill.recipes.row_lengths import follow_row_lengths
from tokenmill.recipes.run_documents import use_last_documents
from tokenmill.recipes.samplers import add_sampler_jobs
from tokenmill.recipes.seeds import inherit_seeds

RecipePass = Callable[[RecipeDraft], RecipeDraft]


@dataclass(frozen=True)
class LoadingStage:
    """A named group of passes that have one purpose."""

    name: str
    """The name that ``plan --show-recipe`` prints next to the values that this stage sets."""
    passes: tuple[RecipePass, ...]

    def apply(self, draft: RecipeDraft) -> RecipeDraft:
        """Return the draft after all passes of this stage."""
        for rewrite in self.passes:
            draft = rewrite(draft)
        return draft


# These passes import their module only for a recipe that needs it, so that other commands start sooner.


def _add_benchmark_jobs(draft: RecipeDraft) -> RecipeDraft:
    if draft.benchmarks is None:
        return draft
    place = draft.place.at("benchmarks")
    options = build(BenchmarksConfig, resolve_job_references(draft.benchmarks, draft.jobs, place), place)
    if not options.suite and not options.tasks:
        return draft
    from tokenmill.recipes.benchmarks import add_benchmark_jobs

    return add_benchmark_jobs(draft, options)


def _apply_language(draft: RecipeDraft) -> RecipeDraft:
    if draft.language is None:
        return draft
    from tokenmill.recipes.corpus.language import apply_language

    return apply_language(draft)


def _apply_budget(draft: RecipeDraft) -> RecipeDraft:
    if draft.budget is None:
        return draft
    from tokenmill.recipes.budget.section import apply_budget

    return apply_budget(draft)


def _add_new_tokens(draft: RecipeDraft) -> RecipeDraft:
    if draft.new_tokens is None:
        return draft
    from tokenmill.recipes.new_tokens import add_new_tokens

    return add_new_tokens(draft)


def _use_earlier_tokenizer(draft: RecipeDraft) -> RecipeDraft:
    if not draft.inputs.get("earlier"):
        return draft
    from tokenmill.recipes.corpus.earlier import use_earlier_tokenizer

    return use_earlier_tokenizer(draft)


def _inherit_cleaning(draft: RecipeDraft) -> RecipeDraft:
    if not draft.inputs.get("earlier"):
        return draft
    from tokenmill.recipes.corpus.earlier_cleaning import inherit_cleaning

    return inherit_cleaning(draft)


def _continue_earlier_runs(draft: RecipeDraft) -> RecipeDraft:
    if not draft.inputs.get("earlier"):
        return draft
    from tokenmill.recipes.corpus.earlier import continue_earlier_runs

    return continue_earlier_runs(draft)


def _add_prefilter(draft: RecipeDraft) -> RecipeDraft:
    if draft.name != "documents" or not {"clean", "where"} <= draft.jobs.keys():
        return draft
    from tokenmill.recipes.corpus.prefilter import add_prefilter

    return add_prefilter(draft)


def _add_duplicate_checks(draft: RecipeDraft) -> RecipeDraft:
    if any(draft.is_built_in_for(job, "dedup_filter") for job in draft.jobs):
        from tokenmill.recipes.corpus.duplicate_check import add_duplicate_checks

        draft = add_duplicate_checks(draft)
    return apply_pending_overrides(draft, later=())


def _complete_evaluation_jobs(draft: RecipeDraft) -> RecipeDraft:
    if draft.benchmarks is not None or not draft.need_inputs:  # the section completes its own jobs
        return draft
    for job in draft.jobs:
        sources = [str(draft.inputs_of(job).get(port)) for port in ("checkpoint", "items")]
        if all(map(draft.inputs.get, sources)) and draft.is_built_in_for(job, "evaluation"):
            from tokenmill.recipes.evaluation_jobs import complete_evaluation_job

            draft = complete_evaluation_job(draft, job)
    return draft


def _fetch_named_benchmarks(draft: RecipeDraft) -> RecipeDraft:
    paths = (path for value in draft.inputs.values() for path in paths_of(value))
    if not draft.need_inputs or not any(map(is_bare_name, paths)):
        return draft
    from tokenmill.recipes.benchmark_names import fetch_named_benchmarks

    return fetch_named_benchmarks(draft)


# This stage comes first, because the later stages read inputs or ask for the roles of jobs.
RESOLVE_INPUTS = LoadingStage(
    "resolve inputs",
    (
        # The name of a served model is no path.
        complete_batch_jobs,
        # Turn what the user typed into paths.
        use_newest_samples,
        expand_paths,
        find_files_beside_recipe,
        # An earlier run's tokenizer and cleaning may turn optional jobs on, so they come before the choice.
        _use_earlier_tokenizer,
        _inherit_cleaning,
        # Asking for a job's role imports its entry, so the jobs that do not run are dropped first.
        choose_optional_jobs,
        # Turn data set names and run folders into URLs and results.
        resolve_data_names,
        use_models_of_runs,
        use_shards_of_runs,
    ),
)

# This stage comes early, so that the later stages treat the added jobs like the jobs of the file.
EXPAND_SECTIONS = LoadingStage(
    "expand sections", (connect_filter_job, _add_benchmark_jobs, add_sampler_jobs, add_counting_jobs)
)

# Overrides of the file's own jobs were applied when the file was read. This stage applies those that name a
# job that has been added since. Only those of the robots.txt jobs and the duplicate check wait longer.
APPLY_OVERRIDES = LoadingStage("apply overrides", (apply_pending_overrides,))

# This stage follows the overrides, which may replace a seed, a list of blocks or a whole config. It precedes
# the budget, which needs the final files of each input and the final shape of each model.
FILL_IN_DEFAULTS = LoadingStage(
    "fill in defaults",
    (
        # The new defaults give evaluations the trained prompt, so the user's refusal is applied first.
        decline_trained_prompts,
        write_new_defaults,
        keep_initial_weights,
        share_prompts_with_step_0,
        inherit_seeds,
        align_bloom_jobs,
        align_publishing_jobs,
        label_kto_examples,
        use_heldout_rows,
        use_prompt_column,
        prefer_named_question,
        # English keeps the new defaults, so the language is applied after them.
        _apply_language,
        _add_prefilter,
        # Run folders are replaced by their documents before the next two passes list the inputs.
        use_last_documents,
        list_by_repository,
        leave_out_heldout_splits,
        complete_custom_layers,
    ),
)

# This stage precedes the imports, because the budget sizes every job that it sees and leaves some jobs out.
SIZE_JOBS = LoadingStage(
    "size jobs",
    (
        _apply_budget,
        # This check needs the GPU hours that the budget gives to the job that sizes the training run.
        refuse_unused_minutes,
    ),
)

ADD_JOBS = LoadingStage(
    "add jobs",
    (
        # A budget may read so little of a dump that a search for its robots.txt files is not worthwhile.
        add_robots_jobs,
        # The search for robots.txt needs the crawl as it was given, so earlier runs are considered after it.
        _continue_earlier_runs,
        # The check takes the final options of the signatures, some of which come from earlier runs.
        _add_duplicate_checks,
        # The model of a block becomes a recipe input here, so that the next pass resolves its name too.
        import_encoders,
        # Hub names must be resolved before any pass lists the files of a model or a tokenizer.
        resolve_hub_names,
        # After the imports, an evaluation no longer reads its model from the recipe's input.
        _complete_evaluation_jobs,
        # A given tokenizer comes first. Without one, the import of a model may supply the tokenizer.
        use_given_tokenizers,
        import_external_models,
        # A merge takes its tokenizers from the imports.
        add_merged_tokenizers,
        drop_unused_tokenizing,
        move_partial_models,
        # A config may refer to the path of an input, and no later pass changes such a path.
        resolve_input_references,
        # New tokens read the outputs of the imports. A token may look like a reference, so they come later.
        _add_new_tokens,
        # By now, each fine-tuning job has the checkpoint from which it starts.
        inherit_trained_prompts,
        follow_row_lengths,
        # The jobs that were added above need the permission to import custom code too.
        share_allowed_code,
        # This pass builds the configs of evaluation jobs, which must have no references left.
        _fetch_named_benchmarks,
    ),
)

STAGES = (RESOLVE_INPUTS, EXPAND_SECTIONS, APPLY_OVERRIDES, FILL_IN_DEFAULTS, SIZE_JOBS, ADD_JOBS)
