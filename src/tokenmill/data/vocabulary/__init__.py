"""Training of a tokenizer, for the entry ``tokenize.run_train``.

documents ──text_sample──► bpe_words ──► bpe ──tokenizer_training──► its files, and a ``tokenizer_report``
"""

__all__: list[str] = []
