"""Give an adapter that PEFT has saved, with a new token, to evaluate, chat and serve, and compare with PEFT.

The adapter's factors are random. Its new token takes the place of " Paris", so the answer must contain it.
"""

import json
import subprocess
import sys
import urllib.request
from pathlib import Path

import peft
import torch
import transformers
from tools.lib.program import TOKENMILL, exit_on_sigterm, new_parser, new_row, report, work_folder
from tools.lib.runs import run_cli, wait_until
from tools.lib.s3_servers import reserve_ports

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ADDED = "<city>"
QUESTION = "What is the capital of France?"
MESSAGES = [{"role": "user", "content": QUESTION}]
QUERY = f"I love{ADDED}. The capital of France is"
CHOICES = [ADDED, " Rome", " a large city"]
NUM_TOKENS = 10
MAX_DIFFERENCE = 1e-3
"""In nats; both sides compute in float32."""


def save_adapter(folder: Path) -> None:
    """Save a random adapter with a new token, and its tokenizer."""
    torch.manual_seed(0)
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    tokenizer.add_tokens([ADDED])
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    embedding = model.get_input_embeddings().weight
    embedding[-1] = 1.1 * embedding[tokenizer.encode(" Paris")[0]]
    saved = ["embed_tokens", "lm_head"]
    config = peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear", modules_to_save=saved)
    model = peft.get_peft_model(model, config)
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            parameter.normal_(std=0.02)
    model.save_pretrained(str(folder))
    tokenizer.save_pretrained(folder)


def ask_peft(folder: Path) -> tuple[list[float], str]:
    """Return PEFT's log-probability of each choice, and its answer."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = peft.AutoPeftModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    start = len(tokenizer.encode(QUERY))
    scores = []
    for choice in CHOICES:
        ids = torch.tensor(tokenizer.encode(QUERY + choice))
        logprobs = model(ids[None]).logits[0, start - 1 : -1].log_softmax(-1)
        scores.append(float(logprobs.gather(1, ids[start:, None]).sum()))
    prompt = tokenizer.apply_chat_template(MESSAGES, add_generation_prompt=True, return_tensors="pt")
    written = model.generate(**prompt, max_new_tokens=NUM_TOKENS, do_sample=False)
    return scores, tokenizer.decode(written[0, prompt["input_ids"].shape[1] :], skip_special_tokens=True)


def evaluate(folder: Path) -> list[float]:
    """Return the log-probabilities that ``evaluate`` stores."""
    items = folder.with_name("cities.jsonl")
    items.write_text(json.dumps({"id": "1", "task": "cities", "query": QUERY, "choices": CHOICES, "gold": 0}))
    run = folder.with_name("run")
    run_cli("evaluate", folder, "--tasks", items, "--run-dir", run, "--shards", "1", "--executor", "local")
    [details] = run.glob("latest/*/details/*.jsonl")
    return list(json.loads(details.read_text().splitlines()[-1])["logprobs"])


def chat(folder: Path) -> str:
    """Return the answer of ``chat``."""
    options = ["--temperature", "0", "--max-new-tokens", str(NUM_TOKENS), "--quiet"]
    return subprocess.check_output([TOKENMILL, "chat", str(folder), *options], input=QUESTION, text=True)


def serve(folder: Path) -> str:
    """Return the answer of ``serve``."""
    body = {"model": folder.name, "messages": MESSAGES, "temperature": 0, "max_tokens": NUM_TOKENS}
    answers: list[str] = []

    def ask() -> bool:
        url = f"http://127.0.0.1:{port}/v1/chat/completions"
        request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=300) as reply:  # noqa: S310 - our own server
            answers.append(json.load(reply)["choices"][0]["message"]["content"])
        return True

    with (
        reserve_ports(1) as [port],
        subprocess.Popen([TOKENMILL, "serve", str(folder), f"--port={port}"]) as server,
    ):
        try:
            wait_until(lambda: server.poll() is not None or ask(), seconds=300, step=0.5)
        finally:
            server.terminate()
    return "".join(answers)


def main() -> int:
    """Print a line for each command and one JSON object."""
    new_parser(__doc__).parse_args()
    exit_on_sigterm()
    with work_folder() as work, torch.no_grad():
        folder = work / "adapter"
        save_adapter(folder)
        scores, answer = ask_peft(folder)
        difference = max(abs(ours - theirs) for ours, theirs in zip(evaluate(folder), scores, strict=True))
        print(f"PEFT: {answer!r}; evaluate differs by {difference:.1e}", flush=True)
        rows = [new_row("evaluate", difference, "nats", at_most=MAX_DIFFERENCE)]
        for command in (chat, serve):
            text = command(folder).strip()
            print(f"{command.__name__}: {text!r}", flush=True)
            is_equal = text == answer.strip() and ADDED in text
            rows.append(new_row(command.__name__, int(is_equal), "equal answers", at_least=1))
    return report("compare_peft_adapter", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
