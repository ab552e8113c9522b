"""Made-up files that a reader would bring, and a tiny model and data sets for the Hub's mock."""

import gzip
import json
import random
import struct
from pathlib import Path
from typing import Any

import numpy as np
import safetensors.numpy
import tokenizers
from tools.lib.hub_benchmarks import publish, publish_benchmark
from tools.lib.releases.manual.commands import MODEL
from tools.lib.releases.recipes import WORDS
from tools.lib.web_mock import HubMock

_FASTTEXT_MAGIC = 793712314
_WIDTH = 64
_NUM_ROWS = 64
_END = "<|im_end|>"
_CHAT_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n"
    "{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
_CHATS = [
    {"prompt": f"What follows {number}?", "completion": f"{number + 1}."} for number in range(_NUM_ROWS)
]
_PROMPTS = [{"prompt": row["prompt"]} for row in _CHATS[:2]]
_PAIRS = [{"prompt": row["prompt"], "chosen": row["completion"], "rejected": "No."} for row in _CHATS]
_BENCHMARKS: dict[str, list[dict[str, Any]]] = {
    "piqa": [{"goal": f"Open door {n}", "sol1": "Push it", "sol2": "Eat it", "label": 0} for n in range(8)],
    "hellaswag": [
        {"activity_label": "Doors", "ctx_a": f"Door {n}.", "ctx_b": "it", "endings": [*"abcd"], "label": "0"}
        for n in range(8)
    ],
    "mmlu": [
        {"subject": "anatomy", "question": f"{n}?", "choices": [*"abcd"], "answer": 0} for n in range(8)
    ],
    "gsm8k": [{"question": f"What follows {n}?", "answer": f"#### {n + 1}"} for n in range(8)],
}


def write() -> None:
    """On this checkout's side: fill the folders ``inputs`` and ``hub``."""
    generator = random.Random(0)
    documents = [
        {
            "id": str(number),
            "text": " ".join(generator.choices(WORDS.split(), k=80)).capitalize() + ".",
            # The guide removes the documents of this domain.
            "url": f"https://{'example.org' if number else 'docs.makotemplates.org'}/{number}",
            "score": number / _NUM_ROWS,
        }
        for number in range(_NUM_ROWS)
    ]
    model = _build_model([str(document["text"]) for document in documents])
    for name, data in _build_files(documents, model).items():
        path = Path("inputs", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    with HubMock(Path("hub")) as hub:
        hub.commit(MODEL, model)
        publish(hub, "trl-lib/Capybara", {"data/train-0.parquet": _CHATS})
        samples = {f"sample-{size}/train-0.parquet": documents for size in ("10BT", "100BT")}
        publish(hub, "HuggingFaceFW/fineweb-edu", samples)
        for name, rows in _BENCHMARKS.items():
            publish_benchmark(hub, name, rows[:2], rows[2:])


def _build_files(documents: list[dict[str, Any]], model: dict[str, bytes]) -> dict[str, bytes]:
    tables: dict[str, list[Any]] = {"test": _CHATS[:2], "gsm8k": _BENCHMARKS["gsm8k"]}
    tables["benchmarks/piqa"] = _BENCHMARKS["piqa"]
    tables |= dict.fromkeys(["my-texts/texts", "rows"], documents)
    tables |= {f"data/{name}/texts": documents for name in ("web", "code", "books", "valid")}
    tables |= dict.fromkeys(["chats", "conversations", "calls"], _CHATS)
    tables |= dict.fromkeys(["pairs", "preferences"], _PAIRS)
    tables |= dict.fromkeys(["prompts", "games"], _PROMPTS)
    texts = {
        f"{stem}.jsonl": "".join(json.dumps(row) + "\n" for row in rows) for stem, rows in tables.items()
    }
    # Frozen code would take the bare name for a module of the package test.
    texts |= dict.fromkeys(["rows.csv", "./test.csv"], "question,answer\nWhat follows 1?,2\nAnd then?,3\n")
    texts |= dict.fromkeys(["terms.txt", "rubric.txt"], "millstone\n")
    texts["slurm/mine.yaml"] = "partition: cpu\ngpu_partition: gpu\n"
    texts["openai.py"] = "OpenAI = None\n"  # the guide's agent is only imported
    files = {name: text.encode() for name, text in texts.items()}
    files["pages/pages.warc.gz"] = b"".join(map(_build_warc_record, documents))
    files["lid.176.ftz"] = _build_fasttext_labels(["en", "de"])
    files["tokenizer.json"] = model["tokenizer.json"]
    return files | {f"models/Llama-3.2-1B/{name}": data for name, data in model.items()}


def _build_fasttext_labels(labels: list[str]) -> bytes:
    """Return the header and the dictionary of a fastText model, which are all that a dry run reads."""
    header = struct.pack("<i60xiii16x", _FASTTEXT_MAGIC, len(labels), 0, len(labels))
    return header + b"".join(f"__label__{label}\0".encode() + struct.pack("<qb", 1, 1) for label in labels)


def _build_warc_record(document: dict[str, Any]) -> bytes:
    response = f"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n<html><p>{document['text']}</p></html>"
    head = (
        f"WARC/1.0\r\nWARC-Type: response\r\nWARC-Target-URI: {document['url']}\r\n"
        f"WARC-Date: 2024-01-01T00:00:00Z\r\nWARC-Record-ID: <urn:uuid:{document['id']}>\r\n"
        f"Content-Type: application/http; msgtype=response\r\nContent-Length: {len(response)}\r\n\r\n"
    )
    return gzip.compress(f"{head}{response}\r\n\r\n".encode())


def _build_model(texts: list[str]) -> dict[str, bytes]:
    """Return the files of a random Llama of one layer, without the seconds that importing torch takes."""
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(texts, 288, special_tokens=[_END, "<|im_start|>"], show_progress=False)
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "vocab_size": tokenizer.get_vocab_size(),
        "hidden_size": _WIDTH,
        "intermediate_size": _WIDTH,
        "num_hidden_layers": 1,
        "num_attention_heads": 8,
        "max_position_embeddings": 8192,
        "tie_word_embeddings": True,
        "eos_token_id": 0,
        "rms_norm_eps": 1e-5,
        "rope_theta": 10_000,
    }
    shapes: dict[str, tuple[int, ...]] = {"embed_tokens": (tokenizer.get_vocab_size(), _WIDTH)}
    shapes["norm"] = (_WIDTH,)
    shapes |= {f"layers.0.{name}_layernorm": (_WIDTH,) for name in ("input", "post_attention")}
    shapes |= {f"layers.0.self_attn.{name}_proj": (_WIDTH, _WIDTH) for name in "qkvo"}
    shapes |= {f"layers.0.mlp.{name}_proj": (_WIDTH, _WIDTH) for name in ("gate", "up", "down")}
    generator = np.random.default_rng(0)
    weights = {
        f"model.{name}.weight": generator.normal(0, 0.1, shape).astype(np.float32)
        for name, shape in shapes.items()
    }
    return {
        "config.json": json.dumps(config).encode(),
        "model.safetensors": safetensors.numpy.save(weights, {"format": "pt"}),
        "tokenizer.json": tokenizer.to_str().encode(),
        "tokenizer_config.json": json.dumps({"chat_template": _CHAT_TEMPLATE, "eos_token": _END}).encode(),
    }
