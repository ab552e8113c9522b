# Edition 1 of dolma-c4, for the runs that began with it (docs/reference/older-runs.md). Its jobs must not change.
name: dolma-c4

inputs:
  crawl: null
  language_model: null

jobs:
  extract:
    entry: tokenmill.data.pipeline.run
    inputs: {source: crawl}
    config:
      blocks:
        - {kind: extract, extractor: resiliparse}
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.5}
  line_hashes:
    entry: tokenmill.data.dedup.lines.run_hashes
    inputs: {documents: extract.documents}
    config: &lines {lines: {group_files: 16}}
  line_repeats:
    entry: tokenmill.data.dedup.lines.run_repeats
    inputs: {hashes: line_hashes.hashes}
    sharding: {mode: count}
  paragraphs:
    entry: tokenmill.data.dedup.lines.run_filter
    inputs: {documents: extract.documents, repeats: line_repeats.repeats}
    config: *lines
    sharding: {over: documents}

  urls:
    entry: tokenmill.data.dedup.exact.run_hashes
    inputs: {documents: paragraphs.documents}
    config: {by: url}
  url_pairs:
    entry: tokenmill.data.dedup.buckets.run_buckets
    inputs: {signatures: urls.signatures}
    sharding: {mode: count}
  url_clusters:
    entry: tokenmill.data.dedup.clusters.run_clusters
    inputs: {pairs: url_pairs.pairs, signatures: urls.signatures}
    sharding: {mode: whole}
  by_url:
    entry: tokenmill.data.dedup.drop.run_filter
    inputs: {documents: paragraphs.documents, clusters: url_clusters.clusters}
    sharding: {over: documents}
  contents:
    entry: tokenmill.data.dedup.bloom.run_fill
    inputs: {documents: by_url.documents}
    config:
      bloom: &contents {unit: document, expected_items: 100_000, false_positive_rate: 1.0e-6}
  by_content:
    entry: tokenmill.data.dedup.bloom.run_filter
    inputs: {documents: by_url.documents, filters: contents.filters}
    config:
      bloom: *contents
      filters: filters
    sharding: {over: documents}

  quality:
    entry: tokenmill.data.pipeline.run
    inputs: {source: by_content.documents}
    config:
      blocks:
        - {kind: gopher_quality}
        - kind: gopher_repetition
          max_duplicate_line_characters: 0.3
          max_duplicate_paragraphs: 1.0
          max_duplicate_paragraph_characters: 1.0
        - kind: c4_quality
          terminal_punctuation: true
          remove_citations: false
          min_sentences: 0
          min_words_per_line: 0
          max_word_length: 0
          lorem_ipsum: false
          curly_bracket: false
          javascript: false
          policies: false

  content:
    entry: tokenmill.data.pipeline.run
    inputs: {source: quality.documents}
    config:
      blocks:
        - kind: pii
          phones: true
          max_found: 5
          email_replacements: [" |||EMAIL_ADDRESS||| "]
          address_replacements: [" |||IP_ADDRESS||| "]
          phone_replacements: [" |||PHONE_NUMBER||| "]

  last_lines:
    entry: tokenmill.data.dedup.bloom.run_fill
    inputs: {documents: content.documents}
    config:
      bloom: &last_lines {unit: lines, expected_items: 1_000_000, false_positive_rate: 1.0e-6}
  documents:
    entry: tokenmill.data.dedup.bloom.run_filter
    inputs: {documents: content.documents, filters: last_lines.filters}
    config:
      bloom: *last_lines
      filters: filters
    sharding: {over: documents}

  c4_pages:
    entry: tokenmill.data.pipeline.run
    inputs: {source: extract.documents}
    config:
      blocks:
        - {kind: c4_quality}
  c4_spans:
    entry: tokenmill.data.dedup.sentences.run_spans
    inputs: {documents: c4_pages.documents}
    config: {span_sentences: 3}
  c4_repeats:
    entry: tokenmill.data.dedup.sentences.run_repeats
    inputs: {spans: c4_spans.spans}
    sharding: {mode: count}
  c4:
    entry: tokenmill.data.dedup.sentences.run_filter
    inputs: {documents: c4_pages.documents, repeats: c4_repeats.repeats}
    config: {min_words: 50, min_sentences: 3}
    sharding: {over: documents}
