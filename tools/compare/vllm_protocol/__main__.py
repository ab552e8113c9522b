"""Check the vLLM sampler's command line, requests and responses against the code in vLLM's wheel.

    pip download --no-deps vllm==0.36.0
    python -m tools.compare.vllm_protocol vllm-0.36.0-*.whl --work FOLDER

It needs no GPU. The wheel's Python files are unpacked, and pip installs what their HTTP server imports into
the work folder. tokenmill's client then starts that server, with transformers in the place of the GPU worker
(peer.py), samples, replaces the weights, kills it and samples again. The names that vLLM would
ignore if they were wrong, and those of the GPU worker, are searched in its source.
"""

import ast
import json
import os
import shlex
import signal
import subprocess
import sys
import sysconfig
import venv
import zipfile
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import torch
from tools.lib.alignment_jobs import task_of
from tools.lib.program import TOOLS, Row, exit_on_sigterm, new_parser, new_row, report, work_folder
from tools.lib.vllm_policies import logprob_error, write_policy

from tokenmill.inference import vllm_config
from tokenmill.inference.vllm_server import TokenRequest, VllmServer
from tokenmill.models.huggingface.family_table import FAMILIES

PACKAGES = """anthropic blake3 cachetools cbor2 cloudpickle einops fastapi<0.137 ijson meteorjson
mistral_common model-hosting-container-standards msgspec openai oss-harmony partial-json-parser
prometheus-fastapi-instrumentator py-cpuinfo pybase64 python-json-logger python-multipart pyzmq setproctitle
loguru prometheus_client uvloop watchfiles"""
"""Those of vLLM's requirements that its server imports, beside what tokenmill's environment has."""
TORCH_PACKAGES = ("xgrammar==0.2.9", "apache-tvm-ffi==0.1.11", "compressed-tensors==0.20.1")
"""Further ones, whose own requirements might replace torch."""
SEQ_LEN = 16
REQUEST = TokenRequest(
    ids=(5, 6, 7, 8), num_samples=8, max_new_tokens=12, temperature=0.7, stop_ids=range(10, 30), seed=1 << 51
)


class RecordingServer(VllmServer):
    """The sampler's client, which keeps its command line and the last body for each route."""

    words: list[str]
    bodies: Mapping[str, Mapping[str, Any]] = {}

    def _command(self, dtype: str) -> list[str]:
        self.words = super()._command(dtype)
        return self.words

    def _post(self, route: str, body: Mapping[str, Any]) -> bytes:
        self.bodies = {**self.bodies, route: body}
        return super()._post(route, body)


def install(wheel: Path, work: Path, peer: Path = TOOLS / "compare/vllm_protocol/peer.py") -> str:
    """Unpack the wheel and make an environment on top of this one; returns the command that runs ``peer``."""
    source = work / wheel.stem
    if not source.exists():
        with zipfile.ZipFile(wheel) as archive:
            names = [name for name in archive.namelist() if name.endswith((".py", ".json", "METADATA"))]
            archive.extractall(source, names)
    python = str(work / "peer/bin/python")
    venv.create(work / "peer", symlinks=True)
    [packages] = work.glob("peer/lib/*/site-packages")
    (packages / "base.pth").write_text(sysconfig.get_path("purelib"))
    pip = [python, "-m", "pip", "install", "-qq", "--no-compile"]
    subprocess.run([*pip, *PACKAGES.split()], check=True)
    subprocess.run([*pip, "--no-deps", *TORCH_PACKAGES], check=True)
    variables = [f"PYTHONPATH={source}", f"VLLM_CACHE_ROOT={work}/cache", "HF_HUB_OFFLINE=1"]
    variables += ["VLLM_TARGET_DEVICE=cpu", "VLLM_WORKER_MULTIPROC_METHOD=fork"]
    variables += ["VLLM_NO_USAGE_STATS=1", "VLLM_HOST_IP=127.0.0.1", "GLOO_SOCKET_IFNAME=lo"]
    return shlex.join(["env", *variables, python, "-P", str(peer)])


def run_server(server: RecordingServer, work: Path) -> Iterator[Row]:
    """Sample from two policies, and from the second again after the death of vLLM's engine."""
    requests = [replace(REQUEST, seed=REQUEST.seed + 100 * number) for number in range(4)]
    for seed, label in enumerate(("at the start", "after a reload")):
        policy = write_policy(work / f"policy-{seed}", seed)
        groups = server.sample(policy, requests)
        samples = [each for group in groups for each in group]
        error = logprob_error(policy, REQUEST, samples)
        yield new_row(f"error of log-probabilities {label}", error, "nats", at_most=1e-3)
    num_stopped = sum(each.ids[-1] in REQUEST.stop_ids for each in samples)
    yield new_row("samples that end with a stop token", num_stopped, "", at_least=1)
    yield new_row("samples that fill --max-model-len", len(samples) - num_stopped, "", at_least=1)
    processes = psutil.Process().children(recursive=True)
    ports = [port for each in processes for port in each.net_connections()]
    yield new_row("network sockets of the server", len(ports), "", at_most=0)
    [engine] = [each for each in processes if "EngineCor" in each.name()]
    os.kill(engine.pid, signal.SIGKILL)
    is_same = server.sample(policy, requests) == groups
    yield new_row("same samples after the engine is killed", int(is_same), "", at_least=1)


def find(path: Path, name: str) -> Any:
    """Return the first class or function of that name in a file, or the value that is assigned to it."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ClassDef | ast.FunctionDef) and node.name == name:
            return node
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name:
            return node.value
        if isinstance(node, ast.AnnAssign) and ast.unparse(node.target) == name:
            return node.value
    raise LookupError(f"{path} has no {name}")


def read_keys(path: Path, *names: str) -> set[str]:
    """Return the literal keys of some dictionaries."""
    return {
        str(key.value) for name in names for key in find(path, name).keys if isinstance(key, ast.Constant)
    }


def compare_names(work: str, ours: Collection[str], theirs: Collection[str]) -> Row:
    """Return a row that fails unless vLLM has all of our names."""
    unknown = sorted(set(ours) - set(theirs))
    label = f"{work}, but not {json.dumps(unknown)}" if unknown else work
    return new_row(label, len(ours) - len(unknown), f"of {len(ours)}", ok=bool(ours) and not unknown)


def read_source(server: RecordingServer, source: Path) -> Iterator[Row]:
    """Check what the run cannot show."""
    request = find(source / "entrypoints/openai/completion/protocol.py", "CompletionRequest")
    fields = [ast.unparse(node.target) for node in request.body if isinstance(node, ast.AnnAssign)]
    yield compare_names("fields of a request that vLLM declares", server.bodies["/v1/completions"], fields)
    variables = [word.partition("=")[0] for word in server.words[1 : server.words.index("env", 1)]]
    variables = [name for name in variables if not name.startswith(("GLOO_", "NCCL_"))]  # torch reads these
    known = read_keys(source / "envs.py", "environment_variables")
    yield compare_names("environment variables that it reads", variables, known)
    call = server.bodies["/collective_rpc"]
    parameters = [each.arg for each in find(source / "v1/worker/gpu_worker.py", call["method"]).args.args]
    yield compare_names(f"arguments of the GPU worker's {call['method']}", call["kwargs"], parameters)
    tables = ("_TEXT_GENERATION_MODELS", "_TRANSFORMERS_SUPPORTED_MODELS")
    known = read_keys(source / "model_executor/models/registry.py", *tables)
    missing = {name for name, family in FAMILIES.items() if family.architecture not in known}
    is_refused = missing == set(vllm_config.MISSING_FAMILIES)
    yield new_row(
        f"families that it lacks and plan refuses: {sorted(missing)}", len(missing), "", ok=is_refused
    )
    lowest = find(source / "sampling_params.py", "_MAX_TEMP").value
    yield new_row("its lowest temperature", lowest, "", ok=lowest == vllm_config.MIN_TEMPERATURE)


def main() -> int:
    """Run, print the rows and the JSON document; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("wheel", type=Path, help="a wheel of vLLM")
    parser.add_argument("--work", type=Path, help="a folder, which is kept (default: a temporary one)")
    options = parser.parse_args()
    exit_on_sigterm()
    torch.set_num_threads(1)
    with work_folder(options.work) as work:
        config = vllm_config.VllmConfig(
            command=install(options.wheel, work), timeout_seconds=60, max_restarts=1
        )
        task = task_of(work / "rollouts", {})
        with RecordingServer(config, task, SEQ_LEN) as server:
            rows = list(run_server(server, work))
        # A reload that fails would otherwise be hidden by the new server.
        rows.append(new_row("restarts", task.counters.values["server_restarts"], "", at_least=1, at_most=1))
        rows += read_source(server, work / options.wheel.stem / "vllm")
        return report("vllm_protocol", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
