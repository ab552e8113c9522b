# Data: Rephrasing by quality bucket, as in Nemotron-CC
#
# Su et al. 2024, "Nemotron-CC", arXiv 2412.02595; the numbers are those of NeMo Curator's tutorials/synthetic/nemotron_cc.
# Of 20 quality buckets, 0 to 11 are rewritten in the style of Wikipedia, and 12 to 19 become questions and answers, a
# condensed text, extracted knowledge and a list of facts. Sampling at temperature 0.5 and top-p 0.9.
#
#     tokenmill run rephrase --data DOCUMENTS --model FOLDER_OR_GGUF --score-key score
#
# Deviations:
# - The buckets are of one score; Nemotron-CC takes the highest bucket of three classifiers.
# - The prompts are this project's, and there is no system prompt.
# - Segments are measured in characters, four for a token of the source's limits (512; 1,000, 2,000, 1,400, 1,000).
# - All answers may have 1,600 tokens; the source allows 512; 600, 1,600, 1,400 and 600.
# - A rewritten segment is a document. The source joins those of a page, and appends questions to their segment.
# - One cleaning for all rewrites, with 200 characters for the source's 50 tokens (100 for questions); of Markdown only
#   bold marks are removed. The filters for repetition, echoed instructions, copies and descriptions of the source are
#   added.
name: rephrase

inputs:
  documents: null  # English documents with a quality score in their metadata
  model: null      # a model with a chat template: a Hugging Face folder, a GGUF file, or a checkpoint
  tokenizer: null  # only for a checkpoint: its tokenizer.json; other models bring theirs
  # A tokenizer for the token shards: a tokenizer.json, a folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer-of-text: []

options:
  - {name: score-key, key: jobs.histograms.config.score.key}
  - text-column
  - vocab-size
  - validation-share
  - max-new-tokens
  - temperature
  - tp

jobs:
  histograms:
    entry: tokenmill.data.selection.buckets.run_histograms
    inputs: {documents: documents}
    config:
      score: {key: score}
  plan:
    entry: tokenmill.data.selection.buckets.run_plan
    inputs: {histograms: histograms.histograms}
    config: {num_buckets: 20, equal_in: documents}
    sharding: {mode: whole}
  select:
    entry: tokenmill.data.selection.buckets.run_select
    inputs: {documents: documents, plan: plan.plan}
    sharding: {over: documents}

  prompts:
    entry: tokenmill.data.selection.rephrase.run_prompts
    inputs: {documents: select.documents}
    config:
      rewrites:
        - name: wikipedia
          max_bucket: 11
          max_characters: 2048
          min_characters: 20
          prompt: |-
            {text}

            Rewrite the text above in the clear, neutral English of an encyclopedia. Keep its facts and add none.
            Reply with the new text only.
        - name: questions
          min_bucket: 12
          max_characters: 4000
          prompt: |-
            {text}

            Write up to eight questions of different kinds about the text above, each followed by its answer from the
            text. Begin the lines with "Question:" and "Answer:". Reply with these lines only.
        - name: condensed
          min_bucket: 12
          max_characters: 8000
          min_characters: 40
          prompt: |-
            {text}

            Write a shorter, clearer version of the text above. Keep its facts, terms, examples and reasoning, and add
            nothing. Reply with the new text only.
        - name: knowledge
          min_bucket: 12
          max_characters: 5600
          prompt: |-
            {text}

            Write a section of a textbook on this subject, using only the facts above. Begin with the subject itself:
            your readers have not seen the source.
        - name: facts
          min_bucket: 12
          max_characters: 4000
          prompt: |-
            {text}

            List the facts, numbers and ideas of the text above, one a line, each complete in itself. Reply with the
            list only.
  # For a served model, copy this recipe and give this job an endpoint: see docs/reference/inference.md.
  generate:
    entry: tokenmill.inference.batch.job.run
    inputs: {documents: prompts.documents, checkpoint: model, tokenizer: tokenizer}
    config:
      as_chat: true
      column: text
      max_new_tokens: 1600
      sampling: {temperature: 0.5, top_p: 0.9, seed: 0}
    sharding: {over: documents}
    resources: {memory_bytes: 4_000_000_000}
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: generate.documents}
    config:
      blocks:
        - {kind: tokenmill.data.selection.rephrase.CleanRewrite, min_characters: 200}
        - {kind: gopher_repetition}

  # Two sources for a training's mixture. The held-out text is real: rewrites of held-out documents are left out, as
  # long as both jobs have the same share.
  tokenizer-of-text:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: select.documents}
    config: {vocab_size: 8192}
    sharding: {mode: whole}
  original-tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: select.documents, tokenizer: tokenizer-of-text.tokenizer}
    config: {heldout_share: 0.01}
    sharding: {over: documents}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: clean.documents, tokenizer: tokenizer-of-text.tokenizer}
    config: {heldout_share: "${jobs.original-tokens.config.heldout_share}"}
    sharding: {over: documents}
