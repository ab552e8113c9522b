# Data: DCLM-Baseline's filters, dedup and fastText selection
#
# Li et al. 2024, "DataComp-LM", arXiv 2406.11794, section 4. The numbers are those of github.com/mlfoundations/dclm:
# baselines/baselines_configs (dclm_baseline_refinedweb.yaml, fasttext_filter.yaml) and dedup/bff.
#
#     tokenmill run dclm --crawl "CRAWL/*.warc.gz" --classifier openhermes_reddit_eli5_vs_rw_v2_bigram_200k_train.bin
#
# Deviations:
# - DCLM's lists of banned domains and words are not shipped; give them as url_lists. The block url matches them.
# - Pages are read and decoded by this project's reader, and those beyond the limits of the block extract are dropped.
# - The version of resiliparse is the installed one.
# - URLs in the text are known by the top-level domains of the Public Suffix List; DCLM's list has retired brands too.
# - DCLM's language model is lid.176.bin; give it as language_model. lid.176.ftz is its compressed form.
# - The rules on repetition find Unicode's word boundaries by the package regex, DCLM by uniseg.
# - The classifier reads no-break spaces as spaces.
# - Deduplication compares words in lower case and without punctuation, and remembers removed paragraphs too.
# - DCLM's deduplication works on parts of the pool apart; here one filter sees all documents.
name: dclm

inputs:
  crawl: null           # WARC files: a path, a glob or a list
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  language_model: []    # lid.176.ftz of fastText; else it is downloaded once
  classifier: null      # the .bin file of huggingface.co/mlfoundations/fasttext-oh-eli5
  # Blocklists of domains, URLs and words: the small open one of this project, or yours.
  url_lists: configs/data/url_lists
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained. DCLM's
  # is that of EleutherAI/gpt-neox-20b.
  tokenizer: []

options: [vocab-size, validation-share]

jobs:
  url_list:
    entry: tokenmill.data.url_jobs.run_compile
    inputs: {lists: url_lists}
    sharding: {mode: whole}
  # Text by resiliparse, then RefinedWeb's filters in DCLM's order, and counted as DCLM's code counts.
  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {source: crawl, lists: url_list.lists}
    config:
      reader: {input: source}
      blocks:
        - {kind: url, list_path: "input:lists"}
        - {kind: extract, extractor: resiliparse, comments: true, alt_texts: true, variant: dclm}
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.65, variant: dclm}
        - {kind: gopher_quality, variant: dclm}
        - {kind: gopher_repetition, variant: dclm}
        - {kind: web_lines, starts: [sign-in], ends: [read more...], holds: [items in cart], max_flagged_share: 0.05, variant: dclm}
    sharding: {over: source}

  # A paragraph is cut out, and a document dropped, if more than 80 % of its 13-grams were seen. The Bloom filter is
  # sized for the words that pass the filters, at 1.2 bytes each; each shard of bits holds a range of it.
  count:
    entry: tokenmill.data.dedup.bloom_size.run_count
    inputs: {documents: filter.documents}
  ngrams:
    entry: tokenmill.data.dedup.bloom.run_fill
    inputs: {documents: filter.documents, counts: count.counts}
    config:
      bloom: {unit: paragraphs, ngram_words: 13, duplicate_threshold: 0.8, false_positive_rate: 0.01, expected_items: 0}
      sparse: true
    sharding: {over: documents}
  bits:
    entry: tokenmill.data.dedup.bloom.merge.run_merge
    inputs: {filters: ngrams.filters, counts: count.counts}
    config: {bloom: "${jobs.ngrams.config.bloom}"}
    sharding: {mode: count}
  dedup:
    entry: tokenmill.data.dedup.bloom.run_filter
    inputs: {documents: filter.documents, filters: ngrams.filters, answers: bits.answers, counts: count.counts}
    config:
      bloom: "${jobs.ngrams.config.bloom}"
      filters: filters
      answers: answers
    sharding: {over: documents}

  # The threshold keeps the best tenth of DCLM's pool, with its classifier. For the best tenth of another corpus or by
  # another classifier, see docs/reference/selection.md.
  select:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: dedup.documents}
    config:
      blocks:
        - {kind: classifier, model_path: "${inputs.classifier}", keep: [{label: hq, min_score: 0.018112}]}

  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: select.documents}
    config: {vocab_size: 8192}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: select.documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.01}
    sharding: {over: documents}
