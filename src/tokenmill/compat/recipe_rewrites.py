"""The passes that rewrite a recipe, wrapped as functions of its jobs and inputs.

Deprecated: use the pass that each function names, on a ``tokenmill.recipes.draft.RecipeDraft``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.config.yaml_values import Place, parse_overrides, plain
from tokenmill.recipes.benchmark_names import fetch_named_benchmarks
from tokenmill.recipes.budget.config import BudgetConfig
from tokenmill.recipes.budget.section import apply_budget
from tokenmill.recipes.draft import Inputs, Jobs, RecipeDraft
from tokenmill.recipes.external_models import import_encoders, import_external_models, resolve_hub_names
from tokenmill.recipes.given_tokenizer import use_given_tokenizers
from tokenmill.run_folder.jobs.budget import BudgetSplit

_Rewritten = tuple[dict[str, Mapping[str, Any]], dict[str, Any]]
"""The jobs and the inputs of a rewritten recipe."""
_NOWHERE = Place("recipe")


def with_benchmarks(jobs: Jobs, inputs: Inputs, place: Place) -> _Rewritten:
    """Return the jobs and inputs after ``fetch_named_benchmarks``."""
    return _unpack(fetch_named_benchmarks(RecipeDraft(jobs=jobs, inputs=inputs, place=place)))


def with_budget(
    budget: BudgetConfig, jobs: Jobs, inputs: Inputs, place: Place, *, need_inputs: bool
) -> tuple[Jobs, dict[str, Any], BudgetSplit]:
    """Return the jobs, the inputs and the split of the time after ``apply_budget``."""
    draft = RecipeDraft(jobs=jobs, inputs=inputs, place=place, need_inputs=need_inputs, budget=plain(budget))
    draft = apply_budget(draft)
    assert draft.budget_split is not None
    return (*_unpack(draft), draft.budget_split)


def with_encoders(jobs: Jobs, inputs: Inputs) -> _Rewritten:
    """Return the jobs and inputs after ``import_encoders``."""
    return _unpack(import_encoders(RecipeDraft(jobs=jobs, inputs=inputs, place=_NOWHERE)))


def with_given_tokenizers(
    jobs: Jobs, inputs: Inputs, overrides: Sequence[str] = (), *, need_inputs: bool = True
) -> _Rewritten:
    """Return the jobs and inputs after ``use_given_tokenizers``."""
    draft = RecipeDraft(
        jobs=jobs,
        inputs=inputs,
        place=_NOWHERE,
        need_inputs=need_inputs,
        overrides=tuple(parse_overrides(overrides)),
    )
    return _unpack(use_given_tokenizers(draft))


def with_hub_names(jobs: Jobs, inputs: Inputs, place: Place) -> dict[str, Any]:
    """Return the inputs after ``resolve_hub_names``. ``place`` is the location of the key ``inputs``."""
    draft = RecipeDraft(jobs=jobs, inputs=inputs, place=replace(place, path=place.path[:-1]))
    return dict(resolve_hub_names(draft).inputs)


def with_imports(jobs: Jobs, inputs: Inputs) -> _Rewritten:
    """Return the jobs and inputs after ``import_external_models``."""
    return _unpack(import_external_models(RecipeDraft(jobs=jobs, inputs=inputs, place=_NOWHERE)))


def _unpack(draft: RecipeDraft) -> _Rewritten:
    return dict(draft.jobs), dict(draft.inputs)
