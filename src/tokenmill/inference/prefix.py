"""Prefill one sequence into the paged KV cache, chunk by chunk.

``Engine`` uses this for a prefix that several scoring requests share, and the server for a prompt whose
tokens it scores.

Shapes: S new tokens, K tokens so far, H hidden_size, KVH KV heads, D head_dim.
"""

from collections.abc import Sequence

from torch import Tensor

from tokenmill.inference.generation.paged_cache import PagedSpan, PageMemory
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.gpu.attention import paged_pass
from tokenmill.inference.stage import Stage
from tokenmill.inference.uploads import upload


class PagedPrefix:
    """The KV cache of one sequence of at most ``max_len`` tokens, filled by chunked prefill.

    It allocates its own pages, unless ``borrowed`` gives an existing cache and the pages to use in it.

    Attributes:
        length: number of tokens prefilled so far.
    """

    def __init__(
        self, stage: Stage, max_len: int, borrowed: tuple[PageMemory, list[int]] | None = None
    ) -> None:
        num_pages = -(-max_len // PAGE_SIZE)
        self._memory, self._pages = borrowed or (PageMemory(num_pages), list(range(num_pages)))
        self._stage = stage
        self.length = 0

    def extend(self, ids: Sequence[int], *, text_len: int = 0, keys_only: bool = False) -> Tensor | None:
        """Prefill the next tokens, and return their hidden states [1, S, H].

        Returns None on all pipeline stages but the last.

        Args:
            ids: token ids.
            text_len: length of the whole sequence, for LongRoPE. 0 means the number of tokens so far.
            keys_only: return only the last token's hidden state, which saves most of the last block's work.
        """
        stage = self._stage
        config = stage.model.config
        span = PagedSpan(pages=self._pages, start=self.length, end=self.length + len(ids))
        paged_attention = paged_pass(self._memory, [span], stage.device, config.sliding_window)
        self.length = span.end
        ids_s, positions_s, last_index, rope_length = upload(
            [ids, span.places, [len(ids) - 1], [text_len or span.end]], stage.device
        )
        return stage.hidden(
            ids_s[None],
            positions=positions_s[None],
            wanted=last_index if keys_only else None,
            lengths=rope_length[None] if config.switch_len else None,
            cache=paged_attention,
            attend=(paged_attention.attend, paged_attention.attend_window),
        )

    def held(self, layer: int) -> tuple[Tensor, Tensor]:
        """Return the cached keys and values [1, KVH, K, D] of a layer."""
        slots = PagedSpan(pages=self._pages, start=0, end=self.length).slots_between(0, self.length)
        return self._memory.read(layer, upload([slots], self._stage.device)[0][None])
