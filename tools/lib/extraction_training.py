"""Training of the models of the extractor ``fast``, and its texts for sites that they have not seen."""

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Any

import lightgbm
import numpy as np
import numpy.typing as npt
from sklearn.neural_network import MLPClassifier
from tools.lib.extraction_labels import LabelledPage, bare, shortened, threads, undeclared
from tools.lib.extraction_pages import OTHER_TYPES

from tokenmill.data.extraction.fast.context import add_context, to_chances
from tokenmill.data.extraction.fast.features import Floats
from tokenmill.data.extraction.fast.network import network_inputs
from tokenmill.data.extraction.fast.text import main_text, read_judge
from tokenmill.data.extraction.fast.trees import TREE_DEPTH, Forest, read_forest, score_rows

__all__ = ["held_out_texts", "train"]

_FIRST_TREES = {"num_iterations": 48, "learning_rate": 0.22}
_TREES = {"num_iterations": 120, "learning_rate": 0.08}
_BOOSTING = {
    "objective": "binary",
    "max_depth": TREE_DEPTH,
    "num_leaves": 32,
    "min_data_in_leaf": 100,
    "lambda_l2": 50.0,
    "feature_fraction": 0.2,
    "feature_fraction_bynode": 0.5,
    "max_bin": 48,
    "bin_construct_sample_cnt": 30_000,
    "use_missing": False,
    "force_col_wise": True,
    "deterministic": True,
    "num_threads": 1,
    "verbosity": -1,
}
_NUM_INNER_FOLDS = 3
_NUM_UNITS, _NUM_ROUNDS, _DRAWS, _DROPOUT = 64, 8, 100_000, 0.2


def _fold_of(page: LabelledPage, num_folds: int) -> int:
    """Fold of a page's site; editions such as example.com and example.co.uk are one site."""
    name = re.sub(r"(\.[a-z]{2,4}){1,2}$", "", page.page.site) or page.page.site
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:4]) % num_folds


def train(pages: Sequence[LabelledPage]) -> dict[str, str]:
    """Return the text of each model by the name of its file."""
    articles = [page for page in pages if page.page.group not in OTHER_TYPES]
    pages = [*pages, *shortened(articles), *bare(articles), *threads(articles), *undeclared(pages)]
    labels = np.concatenate([page.labels for page in pages])
    weights = np.concatenate([page.weights for page in pages])
    # Most blocks are short and weigh little. A sample of them is read, with larger weights.
    is_read = np.random.default_rng(0).random(len(weights)) * weights.mean() < weights
    folds = np.concatenate([np.full(len(page.labels), _fold_of(page, _NUM_INNER_FOLDS)) for page in pages])
    labels, weights, folds = labels[is_read], np.maximum(weights / weights.mean(), 1)[is_read], folds[is_read]
    masks = np.split(is_read, np.cumsum([len(page.labels) for page in pages])[:-1])
    rows = np.concatenate([page.features[mask] for page, mask in zip(pages, masks, strict=True)])
    first = _fit_trees(rows, labels, weights, _FIRST_TREES)
    # The later models must learn how far to trust first scores of sites that are new.
    others = (folds != fold for fold in range(_NUM_INNER_FOLDS))
    forests = [read_forest(_fit_trees(rows[own], labels[own], weights[own], _FIRST_TREES)) for own in others]
    rows = np.concatenate(
        [_with_context(page, forests)[mask] for page, mask in zip(pages, masks, strict=True)]
    )
    trees = _fit_trees(rows, labels, weights, _TREES)
    return {"first_trees": first, "trees": trees, "network": _fit_network(rows, labels, weights)}


def _with_context(page: LabelledPage, forests: Sequence[Forest]) -> Floats:
    features = page.features.copy()
    add_context(
        page.scanned, features, to_chances(score_rows(forests[_fold_of(page, len(forests))], features))
    )
    return features


def held_out_texts(pages: Sequence[LabelledPage], num_folds: int) -> dict[str, str]:
    """Text of each page by models that were trained without its site."""
    texts = {}
    for fold in range(num_folds):
        judge = read_judge(train([page for page in pages if _fold_of(page, num_folds) != fold]))
        for page in (page.page for page in pages if _fold_of(page, num_folds) == fold):
            texts[page.id] = main_text(page.html, judge=judge)
    return texts


def _fit_network(rows: Floats, labels: npt.NDArray[np.bool_], weights: npt.NDArray[np.float64]) -> str:
    """Train on blocks that are drawn by weight, with dropout of inputs and a falling learning rate."""
    rng, inputs, chances = np.random.default_rng(0), network_inputs(rows), weights / weights.sum()
    sample = inputs[rng.choice(len(rows), _DRAWS, p=chances)]
    mean, scale = sample.mean(0), sample.std(0) + 0.15  # rare inputs are not blown up
    model = MLPClassifier(
        (_NUM_UNITS - 1,), alpha=0.15, batch_size=500, learning_rate_init=2e-3, random_state=0
    )
    for step in range(_NUM_ROUNDS):
        drawn = rng.choice(len(rows), _DRAWS, p=chances)
        batch = (inputs[drawn] - mean) / scale
        batch *= (rng.random(batch.shape, np.float32) > _DROPOUT) / np.float32(1 - _DROPOUT)
        model.partial_fit(batch, labels[drawn], classes=[False, True])
        model._optimizer.learning_rate_init = 2e-3 * (1 - (step + 1) / _NUM_ROUNDS)
    first = model.coefs_[0] / scale[:, None]
    units = np.vstack([first, model.intercepts_[0] - mean @ first, model.coefs_[1][:, 0]]).T
    constant = [*[0] * len(first), 1, model.intercepts_[1].item()]  # a unit that is the output's bias
    return "\n".join(
        " ".join(f"{round(value, 3) + 0:g}" for value in unit) for unit in [*units.tolist(), constant]
    )


def _fit_trees(
    rows: Floats,
    labels: npt.NDArray[np.bool_],
    weights: npt.NDArray[np.float64],
    options: Mapping[str, float],
) -> str:
    model = lightgbm.train({**_BOOSTING, **options}, lightgbm.Dataset(rows, labels, weight=weights))
    text = "\n".join(_tree_text(tree["tree_structure"]) for tree in model.dump_model()["tree_info"])
    sample = rows[::50].copy()
    differing = np.mean(
        (score_rows(read_forest(text), sample) > 0) != (np.asarray(model.predict(sample)) > 0.5)
    )
    if differing > 0.01:
        raise RuntimeError(f"the written trees differ from LightGBM's on {differing:.1%} of the blocks")
    return text


def _tree_text(node: Mapping[str, Any]) -> str:
    if "leaf_value" in node:
        return f"{node['leaf_value']:.3f}"
    left, right = (_tree_text(node[side]) for side in ("left_child", "right_child"))
    return f"{node['split_feature']}:{node['threshold']:.5g} {left} {right}"
