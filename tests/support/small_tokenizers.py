"""Small tokenizers of several kinds, for the tests of special tokens and prompts."""

import tokenizers

TEMPLATE = (
    "{{ bos_token }}{% for message in messages %}"
    "<|start|>{{ message.role }}\n{{ message['content'] | trim }}<|end|>\n"
    "{% endfor %}{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
)


def make(*special: str, begin: str = "", added: tuple[str, ...] = ()) -> tokenizers.Tokenizer:
    """A tokenizer of bytes with special tokens, the first ids in their order.

    Args:
        special: special tokens.
        begin: one that is put before every text.
        added: tokens that every text may hold.
    """
    made = tokenizers.Tokenizer(tokenizers.models.BPE())
    made.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    made.decoder = tokenizers.decoders.ByteLevel()
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=280, special_tokens=list(special), initial_alphabet=alphabet, show_progress=False
    )
    made.train_from_iterator(["the cat sat on the mat"] * 3, trainer)
    made.add_tokens([tokenizers.AddedToken(token, normalized=False) for token in added])
    if begin:
        made.post_processor = tokenizers.processors.TemplateProcessing(
            single=f"{begin} $A", special_tokens=[(begin, made.token_to_id(begin))]
        )
    return made
