# Evaluation: Pairwise comparison of two models with an LLM judge
#
# Compares two evaluated models: paired score differences, votes of an LLM judge (arXiv 2306.05685), and ratings.
#
#     tokenmill run judge --first A:evaluate.details --second B:evaluate.details --base-url URL --judge NAME
#
# A and B are runs of the recipe evaluate, with one checkpoint each and the same items. The judge, a model behind an
# OpenAI-compatible API, compares generated answers, so the items must include a generative task such as gsm8k.
name: judge

inputs:
  first: null   # details of one model
  second: null  # details of the other

options:
  - {name: base-url, key: jobs.votes.config.endpoint.base_url}
  - {name: judge, key: jobs.votes.config.endpoint.model}
  - max-new-tokens
  - temperature

jobs:
  pairs:
    entry: tokenmill.evaluation.analysis.pairs.run
    inputs: {first: first, second: second}
    sharding: {mode: whole}
  votes:
    entry: tokenmill.evaluation.analysis.voting.run
    inputs: {first: first, second: second}
    config:
      models: {first: first, second: second}  # name in the ratings -> input
      endpoint: {base_url: "http://localhost:8000/v1", model: judge, api: chat}
      num_problems: 200                       # up to two requests each; 0: all
    sharding: {mode: whole}
  ratings:
    entry: tokenmill.evaluation.analysis.ratings.run
    inputs: {votes: votes.votes}
    sharding: {mode: whole}
