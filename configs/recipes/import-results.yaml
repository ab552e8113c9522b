# Evaluation: Leaderboard of results from lm-eval or lighteval
#
# Imports the results, ranks the models, and publishes the scores with a dataset card.
#
#     tokenmill run import-results --data "output/*/results_*.json" --to hf://datasets/OWNER/NAME
#
# The repository is private. For a public one: --set jobs.publish.config.private=false
#
# Curves over steps as well: --set "jobs.publish.config.trackers=[tensorboard]"
name: import-results

inputs:
  results: null  # one results_*.json per model or checkpoint, all from the same tool and task settings

options:
  - {name: to, key: jobs.publish.config.folder, help: A folder or hf://datasets/OWNER/NAME.}

jobs:
  import:
    entry: tokenmill.evaluation.analysis.history.run
    inputs: {results: results}
    sharding: {mode: whole}
  leaderboard:
    entry: tokenmill.evaluation.analysis.leaderboard.run
    inputs: {results: import.results}
    sharding: {mode: whole}
  publish:
    entry: tokenmill.evaluation.analysis.publish.run
    inputs: {results: import.results}
    config: {folder: published-results}  # a path or URL; its README.md is overwritten
    sharding: {mode: whole}
