# Evaluation: Benchmark scores of checkpoints or a model
#
# Evaluates the checkpoints of one or more training runs, or one model: scores, curves over steps, a ranking.
# The usual way is `tokenmill evaluate TRAINING@all --tasks NAME`. This recipe scores all checkpoints in one job,
# whose config and sharding you can change, and also takes folders of checkpoints and custom suites.
#
#     tokenmill run evaluate --model runs/sft --items sample://items
#
# If --model is a training run, its kept checkpoints and its final model are scored.
#
# A file whose name begins with a benchmark's holds rows as they were published: hellaswag.validation.jsonl.gz. See
# `tokenmill evaluate tasks` for their names, and with --row for the prompts.
name: evaluate

inputs:
  checkpoints: null  # folders with an index.json (one, a glob, a list), or one Hugging Face or GGUF model
  tokenizer: null    # only for checkpoints: their tokenizer.json
  items: null        # a suite, benchmarks by name, or files: their rows, your own rows, a task in YAML
  shots: []          # few-shot rows, named like the item files
  tasks: []          # definitions of custom tasks and suites, as in configs/evaluation

options:
  - {name: suite, key: jobs.evaluate.config.suite}
  - {name: limit, key: jobs.evaluate.config.max_items}
  - name: prompt-column
    key: jobs.evaluate.config.conversations.columns.prompt
    help: Column of your rows that has the prompts; by default the training's.
  - name: completion-column
    key: jobs.evaluate.config.conversations.columns.completion
    help: Column of your rows that has the answers; by default the training's.
  - {name: system, key: jobs.evaluate.config.writing.system_prompt}
  - tp

jobs:
  # One shard per checkpoint and part of the items.
  evaluate:
    entry: tokenmill.evaluation.runner.run
    inputs: {checkpoint: checkpoints, tokenizer: tokenizer, items: items, shots: shots, tasks: tasks}
    config:
      suite: high-signal  # or letters for models of a billion parameters and more, open-llm-leaderboard, blimp
      max_items: 0        # first N of each file; 0: all
    sharding: {each: checkpoint, over: items}
    resources: {memory_bytes: 4_000_000_000}
  results:
    entry: tokenmill.evaluation.runner.run_merge
    inputs: {details: evaluate.details}
    sharding: {mode: whole, each: details}
  tables:  # Parquet: every item with its prompt, tokens and log-probabilities
    entry: tokenmill.evaluation.analysis.tables.run
    inputs: {details: evaluate.details, tokenizer: tokenizer}
    sharding: {mode: whole}

  # Name the folders of several trainings DATA/SEED/step-N to separate noise from signal.
  signal:
    entry: tokenmill.evaluation.analysis.signal.run
    inputs: {results: results.results}
    sharding: {mode: whole}
  leaderboard:
    entry: tokenmill.evaluation.analysis.leaderboard.run
    inputs: {results: results.results}
    sharding: {mode: whole}
