"""Compare the prompts of an export in transformers, llama.cpp and Ollama with those of its training.

    python -m tools.compare.exported_templates llama.cpp/models/templates/Qwen-Qwen3-0.6B.jinja

A random model gets each chat template, or a made-up one if none is named, and the record of a training with
a system prompt and template options. Its exports must give the training's ids, and follow a client that
overrides these defaults. Ollama may differ only if the export has warned of that case. llama-server and
Ollama run on loopback in an empty home; python -m tools.compare.ollama --help says how to install them.
"""

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tools.lib.chat_checkpoints import tokenmill, write_model
from tools.lib.exported_prompts import PromptIds, llama_cpp_prompts, ollama_prompts, transformers_prompts
from tools.lib.ollama_server import Ollama, serve
from tools.lib.program import Row, exit_on_sigterm, new_parser, new_row, report, work_folder

from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

MADE_UP = (
    "\n{% if style %}{{ style.tone[0] }} {{ style.share > 0 }} {{ style.more.end is none }}{% endif %}"
    "{{ date_string }}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n"
    "{% if enable_thinking is false %}<think>\n\n</think>\n\n{% endif %}{% endif %}"
)
SYSTEM = {"role": "system", "content": "Say \"é\" {{ x }} {% if %} #} \\n\r\n\t'😀'\u00a0and stop."}
OPTIONS = {
    "enable_thinking": False,
    "date_string": "1 May 2025",
    "style": {"tone": ["dry"], "share": 1e-5, "more": {"end": None}},
}
QUESTION = {"role": "user", "content": "When do you close?"}
PARAMETERS = {"type": "object", "properties": {"day": {"type": "string", "description": "A day."}}}
TOOL = {"type": "function", "function": {"name": "hours", "description": "Look.", "parameters": PARAMETERS}}
REQUESTS: dict[str, tuple[list[Any], dict[str, Any]]] = {
    "one question": ([QUESTION], {}),
    "second question": ([QUESTION, {"role": "assistant", "content": "At six."}, QUESTION], {}),
    "client's system prompt": ([{"role": "system", "content": "Answer in French."}, QUESTION], {}),
    "client's option": ([QUESTION], {"date_string": "2 June 2026"}),
    "thinking": ([QUESTION], {"enable_thinking": True, "reasoning_effort": "high"}),
    "tools": ([QUESTION], {"tools": [TOOL]}),
}
"""Messages and options, by the words with which a warning of the export names the case."""


def compare(title: str, template: str, work: Path, ollama: Ollama) -> Iterator[Row]:
    """Export a model with a template, and send the requests to each program."""
    tokenizer = write_model(work, template, SYSTEM["content"], OPTIONS)
    tokenmill("export", work / "checkpoint", work / "folder")
    # Starting from the first export shows that the defaults survive an import.
    said = tokenmill("export", work / "folder", work / "ollama", "--format", "ollama")
    programs = {
        "transformers": transformers_prompts(work / "folder"),
        "llama.cpp": llama_cpp_prompts(work / "ollama/model.gguf", work),
        "Ollama": ollama_prompts(work / "ollama", ollama),
    }
    for program, opened in programs.items():
        names = [name for name in REQUESTS if name != "tools" or "tools" in template]
        if program == "Ollama":
            names = [name for name in names if not REQUESTS[name][1] and name not in said]
        with opened as their_ids:
            num_different = sum(differs(tokenizer, their_ids, *REQUESTS[name]) for name in names)
        yield new_row(f"{title} in {program}", num_different, f"of {len(names)} prompts differ", at_most=0)


def differs(tokenizer: Tokenizer, their_ids: PromptIds, messages: list[Any], more: dict[str, Any]) -> bool:
    """Return whether a program's prompt for a request is not the training's, and print both if so."""
    options = OPTIONS | more
    whole = messages if messages[0]["role"] == "system" else [SYSTEM, *messages]
    ours = list(prompt_ids(tokenizer, Chat.read(whole, options.pop("tools", None), options)))
    theirs = their_ids(messages, **more)
    if theirs != ours:
        print(f"ours   {tokenizer.decode(ours)!r}\ntheirs {tokenizer.decode(theirs)!r}")
    return theirs != ours


def main() -> int:
    """Compare, print a line for each check and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("templates", nargs="*", type=Path, help="files of Jinja")
    parser.add_argument("--work", type=Path, help="a new folder that is kept")
    options = parser.parse_args()
    if missing := [name for name in ("ollama", "llama-server") if not shutil.which(name)]:
        parser.error(f"not in PATH: {', '.join(missing)}")
    exit_on_sigterm()
    templates = {path.stem: path.read_text() for path in options.templates} or {"made-up": MADE_UP}
    rows: list[Row] = []
    with work_folder(options.work) as work, serve(work) as ollama:
        for title, template in templates.items():
            rows += compare(title, template, work / title, ollama)
    return report("compare_exported_templates", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
