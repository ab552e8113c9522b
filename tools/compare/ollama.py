"""Compare the prompts and the greedy answers of an export in Ollama with those of tokenmill chat.

    conda install -c conda-forge llama.cpp
    conda create -p ../ollama -c conda-forge ollama      # its bin goes into PATH; beside llama.cpp it crashes
    python -m tools.compare.ollama [--model RUN]

A random model is exported with each of three chat templates, without and with a trained system prompt.
Conversations with and without a client's system prompt must have our token ids, and the unrounded file must
answer as tokenmill chat. Q4_K_M must load. Ollama runs on loopback in an empty home, and pulls nothing.
"""

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tools.lib.chat_checkpoints import tokenmill, write_model
from tools.lib.ollama_server import NUM_TOKENS, Ollama, require_programs, serve
from tools.lib.program import Row, exit_on_sigterm, new_parser, new_row, report, work_folder

from tokenmill.inference.resolving import folder_of, tokenizer_of
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.tokens.prompts import prompt_ids

TEMPLATES = {
    "ChatML with a default system prompt": (
        "{% if messages[0].role != 'system' %}<|im_start|>system\nYou are \"Smol\".<|im_end|>\n{% endif %}"
        "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
        "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    ),
    "headers after a begin token": (
        "{{ bos_token }}{% for m in messages %}<|head|>{{ m.role }}<|body|>\n\n"
        "{{ m.content | trim }}<|im_end|>"
        "{% endfor %}{% if add_generation_prompt %}<|head|>assistant<|body|>\n\n{% endif %}"
    ),
    "the system prompt within the first turn": (
        "{% for m in messages %}{% if m.role == 'system' %}[INST] <<SYS>>\n{{ m.content }}\n<</SYS>>\n\n"
        "{% elif m.role == 'user' %}{% if loop.first or loop.previtem.role != 'system' %}[INST] {% endif %}"
        "{{ m.content }} [/INST]{% else %} {{ m.content }}<|im_end|>{% endif %}{% endfor %}"
    ),
}
"""The layouts of SmolLM2 and Qwen2.5, of Llama 3, and of Llama 2."""
TRAINED_SYSTEMS = {
    "no system prompt": "",
    "a system prompt": "You answer for the café.\nBe brief.",
    "a system prompt with markup": 'Say """{{ .Prompt }}"""\nSYSTEM\u00a0\t\\ 😀 "so"',
}
QUESTIONS = ("When do you close?", 'Is 1 < 2 & "é" a letter?')
CLIENT_SYSTEM = "Answer in French."


def compare(ollama: Ollama, model: str, target: Path, title: str) -> Iterator[Row]:
    """Export a model, and hold a conversation with it without and with a client's system prompt."""
    source = folder_of(model, "checkpoint")
    tokenizer = tokenizer_of(source, model, "")
    trained = ""
    if Path(source, INDEX_NAME).exists():
        trained = tensor_files.open_folder(source).state.extra.get("tuning", {}).get("system_prompt") or ""
    tokenmill("export", model, target, "--format", "ollama")
    name = ollama.create(target)
    num_prompts = num_answers = 0
    for system in ("", CLIENT_SYSTEM):
        options = ["--temperature", 0, "--max-new-tokens", NUM_TOKENS]
        if system:
            options += ["--system", system]
        ours = tokenmill("chat", model, *options, "--quiet", lines=QUESTIONS)
        turns: list[Any] = []
        for question in QUESTIONS:
            turns.append({"role": "user", "content": question})
            expected = list(prompt_ids(tokenizer, with_system(system or trained, turns)))
            reply = ollama.chat(name, with_system(system, turns))
            ids = [*tokenizer.special.begin, *ollama.prompt_ids(name, with_system(system, turns), tokenizer)]
            if ids != expected or reply["prompt_eval_count"] != len(expected):
                num_prompts += 1
                print(f"{title}: {reply['prompt_eval_count']} tokens\n  ours {expected}\n  Ollama's {ids}")
            turns.append({"role": "assistant", "content": reply["message"]["content"]})
        theirs = "\n".join(turn["content"] for turn in turns[1::2])
        if not ours.strip() or theirs.split() != ours.split():
            num_answers += 1
            print(f"{title}:\n  ours {ours!r}\n  Ollama's {theirs!r}")
    yield new_row(f"{title}: ids", num_prompts, f"of {2 * len(QUESTIONS)} prompts differ", at_most=0)
    yield new_row(f"{title}: greedy answers", num_answers, "of 2 conversations differ", at_most=0)


def with_system(system: str, turns: Sequence[Any]) -> list[Any]:
    """Return a conversation, after a system prompt unless that is empty."""
    return [{"role": "system", "content": system}, *turns] if system else list(turns)


def check_loading(ollama: Ollama, model: str, target: Path, dtype: str, file_type: str) -> Row:
    """Check that Ollama answers with a rounded file, and shows its type and its name."""
    print(tokenmill("export", model, target, "--format", "ollama", "--dtype", dtype), end="")
    name = ollama.create(target)
    shown = ollama.ask("show", model=name)
    answer = ollama.chat(name, [{"role": "user", "content": QUESTIONS[0]}])["message"]["content"]
    level = shown["details"]["quantization_level"]
    return new_row(
        f"{dtype} loads as {level}", len(answer), "characters", ok=bool(answer) and level == file_type
    )


def main() -> int:
    """Compare, print a line for each check and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("--model", help="a model or a run to compare, in place of the random ones")
    parser.add_argument("--work", type=Path, help="a new folder that is kept")
    options = parser.parse_args()
    require_programs(parser)
    exit_on_sigterm()
    rows: list[Row] = []
    with work_folder(options.work) as work, serve(work) as ollama:
        models = {options.model: options.model} if options.model else {}
        for layout, template in {} if options.model else TEMPLATES.items():
            for kind, system in TRAINED_SYSTEMS.items():
                folder = work / f"model-{len(models)}"
                write_model(folder, template, system, {})
                models[f"{layout}, trained with {kind}"] = str(folder / "checkpoint")
        for index, (title, model) in enumerate(models.items()):
            rows += compare(ollama, model, work / f"export-{index}", title)
        for dtype, file_type in (("q4_k_m", "Q4_K_M"), ("q8_0", "Q8_0"), ("bfloat16", "BF16")):
            rows.append(check_loading(ollama, model, work / dtype, dtype, file_type))
    return report("compare_ollama", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
