"""Evaluation of models on benchmarks and held-out text, with standard errors.

    tasks ──▶ evaluator ──▶ backend ──▶ scoring, generation ──▶ details ──▶ results

entries      runner (checkpoints or an endpoint), in_training and follow (a running training)
tasks        benchmark rows and few-shot examples to multiple-choice items and generative problems
evaluator    the loop over one shard; journal makes it resumable, and shard_header identifies it
questions    reads and checks the questions of a shard
backend      the model: a local engine, a gang, or an endpoint (remote)
scoring      log-likelihoods of choices and texts
generation   generated answers, which grading/ scores
results      file formats and aggregation, with metrics and uncertainty; step_results for a training
analysis/    entries that compare, rank and publish results

>>> from tokenmill.evaluation.metrics import mean
>>> estimate = mean([1.0] * 102 + [0.0] * 98)
>>> f"{estimate.value:.2f} ± {estimate.stderr:.4f}"
'0.51 ± 0.0354'
"""

__all__: list[str] = []
