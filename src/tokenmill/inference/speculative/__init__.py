"""Speculative decoding within continuous batching.

``drafts`` proposes tokens by n-gram lookup, with a smaller model, with the heads in ``medusa``, or with the
model's own layers in ``mtp``. ``speculation`` verifies the proposals. ``throttle`` pauses drafting while it
is slower than plain decoding, and ``catching_up`` fills a draft's KV cache after a pause.
``medusa_training`` is the job that trains Medusa heads.
"""
