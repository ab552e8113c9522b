"""Find the items of evaluation sets in texts, for decontamination and for scores on unseen items.

    rows ──items──> SearchedItem ──parts──> weighted words ──index──> ItemIndex
                                                                          │
                                                                          ▼
    text ──words──> words ──lookup──> seeds ──alignment──────────────> search ──> the items in the text

``quotations`` distinguishes a licence that an item quotes from a frequent leak of the item.
``ngrams`` has the simpler rule of published recipes, under which any one shared n-gram is a match.

>>> from tokenmill.data.contamination.index import build_index
>>> from tokenmill.data.contamination.items import SearchedItem
>>> from tokenmill.data.contamination.search import find_items
>>> question = "Which organ of a frog makes bile?"
>>> item = SearchedItem(task="quiz", id="7", question=question, answers=("The liver",))
>>> index = build_index([item])
>>> find_items(index, "Q: Which organ of a frog makes bile? A: the liver.")
[Match(item=0, score=1.0, spans=((3, 35), (40, 49)))]
>>> find_items(index, "Which organ of a frog makes bile? We will see tomorrow.")
[]
"""
