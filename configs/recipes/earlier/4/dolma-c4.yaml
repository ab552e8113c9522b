# Data: Dolma's web pipeline, and C4 from the same crawl
#
# The web half of Dolma: Common Crawl cleaned with CCNet's steps, Gopher's rules and C4's punctuation rule (job
# documents), and C4 made of the same pages by its own rules (job c4).
#
# Soldaini et al. 2024, "Dolma", arXiv 2402.00159, section 5: 5.1 acquisition, 5.2 quality, 5.3 content, 5.4
# deduplication; order as in 5.5: CCNet, URLs, documents, quality, content, paragraphs. Values that the paper leaves out
# are those of the configurations of its version 1.5 (github.com/allenai/dolma, configs/dolma-v1_5: mixing/cc-head,
# doc_dedupe, para_dedupe). CCNet: Wenzek et al. 2020, arXiv 1911.00359. C4: Raffel et al. 2020, JMLR 21(140), section
# 2.2.
#
# Dolma's content filters are two fastText toxicity classifiers, which remove sentences that score above 0.4. Without
# those models that step is left out here: add a classifier with your model, or toxic_words with your list, to the job
# content.
#
#     tokenmill run dolma-c4 --set "inputs.crawl=CRAWL/*.warc.gz"
name: dolma-c4

inputs:
  crawl: null           # WARC files: a path, a glob or a list
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  language_model: []    # lid.176.ftz of fastText; else it is downloaded once

jobs:
  # CCNet: text, English at 0.5; then paragraphs seen before within a group of files are removed.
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
    config: &lines {lines: {group_files: 16}}  # CCNet: groups of files that fit the memory, about 1 % of a dump
  line_repeats:
    entry: tokenmill.data.dedup.lines.run_repeats
    inputs: {hashes: line_hashes.hashes}
    sharding: {mode: count}
  paragraphs:
    entry: tokenmill.data.dedup.lines.run_filter
    inputs: {documents: extract.documents, repeats: line_repeats.repeats}
    config: *lines
    sharding: {over: documents}

  # Deduplication by URL, then by text: a Bloom filter that each shard passes on to the next. For a crawl it needs 29
  # bits of memory per counted document. Dolma uses one for URLs as well, and expects 30,000,000,000 documents.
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
  content_count:
    entry: tokenmill.data.dedup.bloom_size.run_count
    inputs: {documents: by_url.documents}
  contents:
    entry: tokenmill.data.dedup.bloom.run_fill
    inputs: {documents: by_url.documents, counts: content_count.counts}
    config:
      bloom: &contents {unit: document, expected_items: 0, false_positive_rate: 1.0e-6}
    sharding: {over: documents}
  by_content:
    entry: tokenmill.data.dedup.bloom.run_filter
    inputs: {documents: by_url.documents, filters: contents.filters, counts: content_count.counts}
    config:
      bloom: *contents
      filters: filters
    sharding: {over: documents}

  # Quality: all of Gopher's rules, as the configuration has them (0.3 for characters of duplicate lines, where Gopher
  # has 0.2, and none for paragraphs); of C4 the rule of punctuation alone (C4 NoPunc), which drops lines.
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

  # Content: documents with more than five PII matches are dropped; in the others, placeholders replace them.
  content:
    entry: tokenmill.data.pipeline.run
    inputs: {source: quality.documents}
    config:
      blocks:
        - kind: pii
          version: 1
          phones: true
          max_found: 5
          email_replacements: [" |||EMAIL_ADDRESS||| "]
          address_replacements: [" |||IP_ADDRESS||| "]
          phone_replacements: [" |||PHONE_NUMBER||| "]

  # Last, paragraphs (lines) that occur again anywhere, by a Bloom filter; Dolma expects 60,000,000,000 of them.
  line_count:
    entry: tokenmill.data.dedup.bloom_size.run_count
    inputs: {documents: content.documents}
  last_lines:
    entry: tokenmill.data.dedup.bloom.run_fill
    inputs: {documents: content.documents, counts: line_count.counts}
    config:
      bloom: &last_lines {unit: lines, expected_items: 0, false_positive_rate: 1.0e-6}
    sharding: {over: documents}
  documents:
    entry: tokenmill.data.dedup.bloom.run_filter
    inputs: {documents: content.documents, filters: last_lines.filters, counts: line_count.counts}
    config:
      bloom: *last_lines
      filters: filters
    sharding: {over: documents}

  # C4: its line and page rules, and removal of repeated three-sentence spans except the first. fastText's English at
  # 0.5 replaces langdetect's 0.99, as in Dolma's replication of C4 (configs/c4-replication there). The list of bad
  # words is not shipped: with yours, add {kind: c4_bad_words, lists: {en: PATH}}.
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
  # The minimum numbers of remaining words and sentences are datatrove's; the paper names none.
  c4:
    entry: tokenmill.data.dedup.sentences.run_filter
    inputs: {documents: c4_pages.documents, repeats: c4_repeats.repeats}
    config: {min_words: 50, min_sentences: 3}
    sharding: {over: documents}
