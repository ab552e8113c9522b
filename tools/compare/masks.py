"""Compare the tokens that SFT learns with TRL's, for every chat template of TRL that marks them.

    pip install --no-deps --target PEER trl
    python -m tools.compare.masks PEER/trl/chat_templates

TRL's mask is that of transformers for a template with generation blocks; ours needs no such blocks. Each
template gets a tokenizer of bytes and its own special tokens. Outcomes of a conversation:

    equal      the same ids and mask, apart from white space around a turn and what follows its end token
    opening    TRL also scores the end of the generation prompt, which the model never has to write
    split      the same learned tokens, in several sequences: the template rewrites earlier turns
    refused    the template fails or leaves out tools or calls, so there is nothing to compare
    explained  a difference that EXCEPTIONS names
    lost       we do not learn the reasoning of a turn
    differs    anything else; --show prints both sides
"""

import itertools
import json
import re
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import jinja2
import tokenizers
import transformers
from tools.lib.program import new_parser, new_row, report

from tokenmill.alignment.rows import RowEncoder
from tokenmill.tokens.chat.row_formats import RowError
from tokenmill.tokens.special import CONFIG_NAME, GENERATION_NAME, TEMPLATE_NAME
from tokenmill.tokens.tokenizer import Tokenizer, train

sys.modules["fla"] = None  # type: ignore[assignment]  # transformers would use its GPU kernels on a CPU

BAR = "\uff5c"
SPECIAL = re.compile(rf"<[|{BAR}][^<>\s'\"]+>|<\w+\|>|<\w+_of_\w+>|</?assistant>|\[/?[A-Z_]{{4,}}\]")
ENDS = (
    *("<|im_end|>", "<|eot_id|>", "<|eom_id|>", "<|END_OF_TURN_TOKEN|>", "<end_of_turn>", "<turn|>"),
    *("<|tool_response>", "<|return|>", "<|call|>", "<end_of_utterance>", "</assistant>", "<|eot|>"),
    *("<|content_model_end_sampling|>", f"<{BAR}end▁of▁sentence{BAR}>"),
)
"""Tokens that end generation, beside </s>."""
FAMILY_ENDS = {"glm": ("<|user|>", "<|observation|>"), "phi": ("<|end|>",)}
AFTER_END = re.compile(r"(?<=<\|end\|>)\s*</s>\Z")
"""Phi ends a conversation with a second token."""
CUT = "we learn reasoning that this template or its mask leaves out"
LAST = "we learn each turn as the last one, which is how the model writes it"
EXCEPTIONS = {
    "deepseek(_r1|v3).*: tools": "the template omits the tools or the call; we add them",
    "(deepseekv4|gptoss|olmo3_think|qwen3_6_v2).*: two turns": LAST,
    "diffusion_gemma.*: tools.*": "after a result we also learn the opening of a turn",
    "(gemma4|gptoss|laguna|lfm2_2_5|qwen3_5_nothink).*: .*reasoning": CUT,
}
"""Pattern of a template and a conversation -> why they differ."""

NUMBER = {"type": "integer", "description": "A number."}
SCHEMA = {"type": "object", "properties": {"a": NUMBER}, "required": ["a"]}
TOOLS = [{"type": "function", "function": {"name": "twice", "description": "Doubles.", "parameters": SCHEMA}}]
CALL = {"id": "call00001", "type": "function", "function": {"name": "twice", "arguments": {"a": 4}}}
ASK = {"role": "user", "content": "What is twice 4?"}
ANSWER = {"role": "assistant", "content": "It is 8."}
CALLING = {"role": "assistant", "content": "", "tool_calls": [CALL]}
RESULT = {"role": "tool", "content": "8", "name": "twice", "tool_call_id": CALL["id"]}
THOUGHT = "I add 4 to itself."
Masked = tuple[list[int], list[int]]


def rows_for(template: str) -> dict[str, dict[str, Any]]:
    """Conversations, with reasoning in the field that a template reads."""
    fields = [
        key
        for key in ("reasoning_content", "thinking", "reasoning")
        if re.search(rf"[.'\"]{key}\b", template)
    ]
    rows: dict[str, dict[str, Any]] = {
        "one turn": {"messages": [ASK, ANSWER]},
        "two turns": {"messages": [{"role": "system", "content": "Be brief."}, ASK, ANSWER, ASK, ANSWER]},
        "tools": {"messages": [ASK, CALLING, RESULT, ANSWER], "tools": TOOLS},
    }
    if fields:
        thought = dict.fromkeys(fields, THOUGHT)
        rows["reasoning"] = {"messages": [ASK, ANSWER | thought]}
        rows["tools, reasoning"] = {
            "messages": [ASK, CALLING | thought, RESULT, ANSWER | thought],
            "tools": TOOLS,
        }
    return rows


def tokenizers_for(name: str, template: str) -> tuple[Tokenizer, Any]:
    """Our tokenizer and that of transformers."""
    special = list(dict.fromkeys(["</s>", "<s>", *SPECIAL.findall(template)]))
    ends = [*ENDS, *(end for family, own in FAMILY_ENDS.items() if name.startswith(family) for end in own)]
    inner = tokenizers.Tokenizer.from_str(
        train(["a"], vocab_size=258, special_tokens=special[:2]).data.decode()
    )
    inner.add_special_tokens(special)
    inner.add_tokens(["<think>", "</think>"])
    named = {"eos_token": "</s>", "bos_token": "<s>"}
    stops = {"eos_token_id": [inner.token_to_id(end) for end in ends if end in special]}
    files = {TEMPLATE_NAME: template, CONFIG_NAME: json.dumps(named), GENERATION_NAME: json.dumps(stops)}
    ours = Tokenizer(inner.to_str().encode(), files={key: text.encode() for key, text in files.items()})
    return ours, transformers.PreTrainedTokenizerFast(tokenizer_object=inner, chat_template=template, **named)


def turns_of(sequences: list[Masked], tokenizer: Tokenizer) -> list[tuple[str, str]]:
    """Each learned stretch, after all the text before it."""
    found = []
    for ids, mask in sequences:
        for is_learned, run in itertools.groupby(range(len(ids)), mask.__getitem__):
            places = list(run)
            if is_learned:
                found.append(
                    (tokenizer.decode(ids[: places[0]]), tokenizer.decode([ids[at] for at in places]))
                )
    return found


def outcome(row: dict[str, Any], ours: Tokenizer, theirs: Any) -> tuple[str, str]:
    """Outcome of a conversation, and details."""
    try:
        examples = RowEncoder(ours, as_chat=True, max_tokens=9000).conversations(row)
        peer = theirs.apply_chat_template(
            row["messages"], tools=row.get("tools"), return_dict=True, return_assistant_tokens_mask=True
        )
    except (RowError, jinja2.TemplateError) as error:
        return "refused", str(error)
    sequences = [
        ([*each.prompt, *own.ids], [0] * len(each.prompt) + list(own.mask or [1] * len(own.ids)))
        for each in examples
        for own in each.answers
    ]
    mine, other = turns_of(sequences, ours), turns_of([(peer["input_ids"], peer["assistant_masks"])], ours)
    details = f"\n  ours {[text for _, text in mine]}\n  TRL  {[text for _, text in other]}"
    if THOUGHT in str(row) and not all(THOUGHT in own for _, own in mine):
        return "lost", details
    pairs = [
        (before + own, own.strip(), AFTER_END.sub("", text).strip())
        for (before, own), (_, text) in zip(mine, other, strict=False)
    ]
    is_within = all(text.endswith(own) and whole.endswith(text) for whole, own, text in pairs)
    if len(mine) != len(other) or not is_within:
        return "differs", details
    if len(sequences) > 1:
        return "split", details
    if sequences[0][0] != peer["input_ids"][: len(sequences[0][0])]:
        return (
            "differs",
            f"\n  ours {ours.decode(sequences[0][0])!r}\n  TRL  {ours.decode(peer['input_ids'])!r}",
        )
    return ("equal" if all(own == text for _, own, text in pairs) else "opening"), details


def explained(case: str, word: str) -> str:
    """An outcome, with the reason for a known difference."""
    why = next((why for pattern, why in EXCEPTIONS.items() if re.fullmatch(pattern, case)), "")
    return f"explained ({why})" if word == "differs" and why else word


def main() -> int:
    """Compare all templates of a folder."""
    parser = new_parser(__doc__)
    parser.add_argument("templates", type=Path, help="TRL's folder chat_templates")
    parser.add_argument("--show", action="store_true", help="print what differs or is refused")
    options = parser.parse_args()
    counts, num_templates = Counter[str](), 0
    for path in sorted(options.templates.glob("*.jinja")):
        if not re.search(r"\{%-?\s*generation", template := path.read_text()):
            continue
        pair, num_templates = tokenizers_for(path.stem, template), num_templates + 1
        found = {name: outcome(row, *pair) for name, row in rows_for(template).items()}
        words = {name: explained(f"{path.stem}: {name}", word) for name, (word, _) in found.items()}
        counts.update(word.partition(" ")[0] for word in words.values())
        print(f"{path.stem}: {'; '.join(f'{name} {word}' for name, word in words.items())}")
        for name, (word, details) in found.items():
            if options.show and word in ("differs", "lost", "refused"):
                print(f" {name}: {details}")
    rows = [new_row("templates", num_templates, "", at_least=1)]
    rows += [
        new_row(word, count, "conversations", ok=word not in ("differs", "lost"))
        for word, count in counts.most_common()
    ]
    return report("masks", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
