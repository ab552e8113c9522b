"""Train a tokenizer on a sample of the documents, for the entry ``tokenize.run_train``.

    documents ──text_sample──► bpe_words ──► bpe ──tokenizer_training──► its files, and a ``tokenizer_report``

``text_sample`` selects the text, ``bpe_words`` counts its words, and ``bpe`` learns the merges.
"""
