"""A model on the Hugging Face Hub, here a small server that answers as the Hub does."""

import hashlib
import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import torch
import transformers

from tokenmill.models.huggingface.convert import HfModel

COMMIT = "a" * 40
SCRIPT = """
import sys
import torch
from tokenmill import storage
from tokenmill.recipes.external_models import is_external
from tokenmill.models.huggingface.convert import HfModel

assert is_external("hf://someone/tiny")
torch.save(dict(HfModel("hf://someone/tiny").tensors()), sys.argv[1])
"""


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[tuple[str, Path, list[str]]]:
    """Address of a hub with the model someone/tiny, its folder, and the files that were downloaded."""
    folder, asked = tmp_path / "tiny", []
    sizes = {"vocab_size": 61, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2}
    torch.manual_seed(1)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, num_attention_heads=4)).save_pretrained(
        folder
    )

    class Answer(BaseHTTPRequestHandler):
        def _json(self, value: object) -> None:
            self._send(json.dumps(value).encode(), {"Content-Type": "application/json"})

        def _send(self, data: bytes, headers: dict[str, str]) -> None:
            self.send_response(200)
            for name, value in {**headers, "Content-Length": str(len(data))}.items():
                self.send_header(name, value)
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(data)

        def do_GET(self) -> None:
            files = [
                {"type": "file", "path": path.name, "size": path.stat().st_size, "oid": "0" * 40}
                for path in sorted(folder.iterdir())
            ]
            if "/resolve/" in self.path:
                data = (folder / self.path.rpartition("/")[2]).read_bytes()
                asked.extend([self.path.rpartition("/")[2]] if self.command == "GET" else [])
                tag = hashlib.sha256(data).hexdigest()
                self._send(data, {"ETag": f'"{tag}"', "X-Repo-Commit": COMMIT})
            elif "/tree/" in self.path:
                self._json(files)
            elif "/paths-info/" in self.path:
                wanted = self.rfile.read(int(self.headers["Content-Length"])).decode()
                self._json([file for file in files if str(file["path"]) in wanted])
            else:
                self._json({"id": "someone/tiny", "sha": COMMIT, "siblings": []})

        do_HEAD = do_POST = do_GET  # noqa: N815 - names that http.server calls

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Answer) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", folder, asked
        server.shutdown()


@pytest.mark.slow
def test_a_model_on_the_hub_is_downloaded_once(hub: tuple[str, Path, list[str]], tmp_path: Path) -> None:
    address, folder, asked = hub
    names = {"HF_ENDPOINT": address, "HF_HOME": str(tmp_path / "home"), "HF_HUB_DISABLE_XET": "1"}
    names["HF_HUB_OFFLINE"] = "0"
    environment = {key: value for key, value in os.environ.items() if not key.lower().endswith("_proxy")}
    for _ in range(2):
        subprocess.run(
            [sys.executable, "-c", SCRIPT, str(tmp_path / "found")], env=environment | names, check=True
        )
    found, wanted = torch.load(tmp_path / "found"), dict(HfModel(str(folder)).tensors())
    assert found.keys() == wanted.keys()
    assert all(torch.equal(found[name], value) for name, value in wanted.items())
    assert asked.count("model.safetensors") == 1
