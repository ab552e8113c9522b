"""Evaluation of models on benchmarks and held-out text, with standard errors.

    tasks ──▶ evaluator ──▶ backend ──▶ scoring, generation ──▶ details ──▶ results

The main modules:

    runner       the entry that evaluates checkpoints or an endpoint
    in_training  evaluation inside the training job
    following    the job that represents a training whose checkpoints another run scores
    tasks/       turns benchmark rows into multiple-choice items and generative problems
    questions    reads and checks the questions of a shard
    evaluator    the loop over one shard; journal makes it resumable, and shard_header identifies it
    backend      the model under evaluation: a local engine, a gang, or an endpoint (remote)
    scoring      computes log-likelihoods of choices and texts
    generation   generates answers, which grading/ scores
    results      file formats, metrics and their errors; step_results has them for each training step
    analysis/    entries that compare, rank and publish results
    selection/   scores the samples of a batch job, and keeps the best as rows for fine-tuning
    clean/       scores on the items that a model was not trained on

>>> from tokenmill.evaluation.metrics import mean
>>> estimate = mean([1.0] * 102 + [0.0] * 98)
>>> f"{estimate.value:.2f} ± {estimate.stderr:.4f}"
'0.51 ± 0.0354'
"""
