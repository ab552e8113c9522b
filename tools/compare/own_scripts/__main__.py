r"""Unchanged training scripts under ``tokenmill submit`` on two nodes, against torchrun.

    python -m tools.compare.own_scripts
    python -m tools.compare.own_scripts --public CHECKOUT/mlm_wwm/run_mlm_wwm.py --peer VENV/bin/python \
        --only public
    python -m tools.compare.own_scripts --only hosts  # separate hosts; as root
    python -m tools.compare.own_scripts --resuming --nanogpt CHECKOUT

Each training is preempted and then loses a node, and its weights must be those of an undisturbed torchrun,
bit for bit. Further cases try launchers as the command, other executors, a detached run and --max-restarts.
The public script is in huggingface/transformers-research-projects, and needs transformers 4.57.

--resuming runs other cases instead: Lightning, Trainer under accelerate launch, DDP under torchrun, nanoGPT
and a Hydra sweep each meet a time limit and a preemption. Under tokenmill they must resume at the same step
as under sbatch or submitit, or at a later one. This needs lightning and hydra-submitit-launcher.
"""

import functools
import json
import random
import shutil
import signal
import string
import subprocess
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from tools.compare.own_scripts.resuming import FRAMEWORKS, compare_resuming
from tools.compare.stops.table import MAX_SECONDS, wait_for
from tools.lib.cluster import (
    Cluster,
    environment_of,
    is_dead,
    kill,
    marked_processes,
    node_of,
    running_cluster,
)
from tools.lib.hosts import running_hosts
from tools.lib.program import TOKENMILL, TOOLS, Row, exit_on_sigterm, new_parser, new_row, report, work_folder

TRAININGS = ("ddp", "trainer", "public")
"""Each has three nodes of its own. The other cases share the last two nodes."""
NUM_NODES = 3 * len(TRAININGS) + 2
WEIGHTS = "out/model.safetensors"
SUBMIT = (TOKENMILL, "submit", "--run-dir=run")
ON_SLURM = (*SUBMIT, "--partition=cpu", "--nodes=2", f"--exclude=n[1-{NUM_NODES - 2}]")
TORCHRUN: tuple[str, ...] = ("-m", "torch.distributed.run", "--nproc-per-node=2", "--rdzv-backend=c10d")
TORCHRUN += ("--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1")
TRAIN = ("--", "python", "train.py")
WAYS = {
    "command-torchrun": (*ON_SLURM, "--", "torchrun", "train.py"),
    "command-accelerate": (*ON_SLURM, "--", "accelerate", "launch", "--multi_gpu", "train.py"),
    "executor-mpi": (*SUBMIT, "--executor=mpi", "--ntasks=2", *TRAIN),
    "executor-torchrun": (
        "python",
        *TORCHRUN,
        "--no-python",
        *SUBMIT,
        "--executor=torchrun",
        "--ntasks=2",
        *TRAIN,
    ),
    "executor-allocation": (
        *("salloc", "--mem=4G", *ON_SLURM[len(SUBMIT) :]),
        *(*SUBMIT, "--executor=allocation", "--nodes=2", *TRAIN),
    ),
}
PUBLIC_OPTIONS = (
    *("--config_name=bert", "--tokenizer_name=bert", "--train_file=text.txt", "--max_seq_length=16"),
    *("--do_train", "--output_dir=out", "--num_train_epochs=5", "--save_strategy=epoch", "--use_cpu"),
    *("--ddp_backend=gloo", "--report_to=none", "--disable_tqdm=true", "--cache_dir=cache"),
)
SLEEPER = """
import os, time, helper
if os.environ["RANK"] == "0":
    with open("starts", "a") as file:
        print(os.environ["SLURM_JOB_ID"], os.environ.get("OWN_SETTING"), helper.VALUE, file=file)
while not os.path.exists("finish"):
    time.sleep(0.2)
"""


def write_public_inputs(folder: Path) -> None:
    """Write the config and the vocabulary of a tiny BERT, and a text."""
    (folder / "bert").mkdir()
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *string.ascii_lowercase]
    config = {"model_type": "bert", "vocab_size": len(words), **sizes}
    (folder / "bert/config.json").write_text(json.dumps(config))
    (folder / "bert/vocab.txt").write_text("\n".join(words))
    rng = random.Random(0)
    lines = [" ".join(rng.choices(string.ascii_lowercase, k=10)) for _ in range(480)]
    (folder / "text.txt").write_text("\n".join(lines))


def list_checkpoints(folder: Path) -> dict[Path, int]:
    """Return the time at which each checkpoint was written."""
    return {path: path.stat().st_mtime_ns for path in folder.glob("out/checkpoint-*")}


def pause_after_checkpoint(folder: Path, client: subprocess.Popen[bytes]) -> list[int]:
    """Pause the ranks between two checkpoints, since Trainer cannot resume from half of one."""
    num_before = len(list_checkpoints(folder))
    last_files = ("trainer_state.json", "rng_state_0.pth", "rng_state_1.pth")

    def has_new_checkpoint() -> bool:
        assert client.poll() is None, f"{folder.name} has ended early: {(folder / 'log').read_text()}"
        paths = list_checkpoints(folder)
        files = [path / name for path in paths if path.is_dir() for name in last_files]
        return len(paths) > num_before and all(file.exists() and file.stat().st_size for file in files)

    # The ranks are found first, since on a busy machine the search takes longer than the training.
    pids: list[int] = []
    while len({node_of(pid) for pid in pids} - {""}) < 2:
        assert client.poll() is None, f"{folder.name} has not run on two nodes"
        time.sleep(1)
        marked = marked_processes("TOKENMILL_RUN_DIR", str(folder / "run"))
        pids = [pid for pid in marked if "ROLE_RANK" in environment_of(pid)]
    while True:
        wait_for(has_new_checkpoint, f"a checkpoint of {folder.name}")
        pids = [pid for pid in pids if kill(pid, signal.SIGSTOP)]
        if has_new_checkpoint():
            return pids
        for pid in pids:
            kill(pid, signal.SIGCONT)


class Cases:
    """The cases that share one cluster; each raises AssertionError if it fails."""

    def __init__(self, cluster: Cluster, work: Path, public: list[str]) -> None:
        self.cluster = cluster
        self.work = work
        self.public = public
        self.environment = cluster.environment | {
            "PATH": f"{Path(sys.executable).parent}:{cluster.environment['PATH']}",
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "HF_HOME": str(work / "huggingface"),
            "ACCELERATE_TORCH_DEVICE": "cpu",  # Trainer 4.57 cannot load its optimizer on "cpu:0"
            "OWN_SETTING": "kept",
        }

    def prepare(self, name: str, training: str) -> tuple[Path, list[str]]:
        """Return a new project's folder and command."""
        folder = self.work / name
        folder.mkdir()
        if training == "public":
            write_public_inputs(folder)
            return folder, [*self.public, *PUBLIC_OPTIONS]
        if training == "sleeper":
            (folder / "train.py").write_text(SLEEPER)
            (folder / "helper.py").write_text("VALUE = 'frozen'")
            (folder / "starts").touch()
        else:
            shutil.copy(TOOLS / f"compare/own_scripts/{training}.py", folder / "train.py")
        return folder, ["python", "train.py"]

    def start(self, folder: Path, *command: str) -> subprocess.Popen[bytes]:
        """Start a command, whose output goes to the folder's log."""
        with open(folder / "log", "a") as log:
            return subprocess.Popen(command, cwd=folder, env=self.environment, stdout=log, stderr=log)

    def finish(self, folder: Path, client: subprocess.Popen[bytes], code: int = 0) -> None:
        """Wait for a command, and check its exit code."""
        try:
            assert client.wait(MAX_SECONDS) == code, (folder / "log").read_text()[-3000:]
        finally:
            client.kill()

    def train_under_torchrun(self, training: str) -> bytes:
        """Return the weights of an undisturbed training without tokenmill."""
        folder, command = self.prepare(f"{training}-oracle", training)
        self.finish(folder, self.start(folder, command[0], *TORCHRUN, *command[1:]))
        return (folder / WEIGHTS).read_bytes()

    def train_with_faults(self, training: str) -> bytes:
        """Return the weights after a preemption and a lost node."""
        folder, command = self.prepare(training, training)
        others = [f"n{at + 1}" for at in range(NUM_NODES) if at // 3 != TRAININGS.index(training)]
        flags = ["--partition=low", "--nodes=2", f"--exclude={','.join(others)}"]
        client = self.start(folder, *SUBMIT, *flags, "--", *command)
        try:
            pids = pause_after_checkpoint(folder, client)
            saved = list_checkpoints(folder)
            self.cluster.preempt(node_of(pids[0]))
            # SLURM sends SIGCONT with its notice, and so small a training would finish in the grace time.
            wait_for(
                lambda: not [p for p in pids if not is_dead(p) and kill(p, signal.SIGSTOP)], "preemption"
            )
            pids = pause_after_checkpoint(folder, client)
            saved = list_checkpoints(folder) | saved
            self.cluster.kill_node(max(map(node_of, pids)))
            for pid in pids:
                kill(pid, signal.SIGCONT)
            assert not (folder / WEIGHTS).exists(), "the training has ended before its faults"
            self.finish(folder, client)
        finally:
            client.kill()
        assert saved.items() < list_checkpoints(folder).items(), "the training has not resumed"
        return (folder / WEIGHTS).read_bytes()

    def train_in_way(self, name: str) -> bytes:
        """Return the weights of plain DDP under one of WAYS."""
        folder, _ = self.prepare(name, "ddp")
        self.finish(folder, self.start(folder, *WAYS[name]))
        return (folder / WEIGHTS).read_bytes()

    def wait_for_start(self, folder: Path, number: int) -> list[str]:
        """Return the job, the variable and the module's value that the sleeper has at one of its starts."""
        wait_for(lambda: (folder / "starts").read_text().count("\n") > number, f"start {number}")
        return (folder / "starts").read_text().splitlines()[number].split()

    def check_detached(self) -> None:
        """Check that the gate restarts a script with its environment and its frozen code."""
        folder, _ = self.prepare("detached", "sleeper")
        self.finish(folder, self.start(folder, *ON_SLURM, "--detach", "--controller=gate", *TRAIN))
        first_job = self.wait_for_start(folder, 0)[0]
        for name in ("train.py", "helper.py"):
            (folder / name).write_text("raise SystemExit('edited')")
        self.cluster.client("scancel", first_job)
        job, *values = self.wait_for_start(folder, 1)
        (folder / "finish").touch()
        assert job != first_job
        assert values == ["kept", "frozen"], values
        wait_for(lambda: list(folder.glob("run/jobs/*/manifest*")), "the end of the detached run")

    def check_max_restarts(self) -> None:
        """Check that the restarts end, and that the same command then starts the script again."""
        folder, _ = self.prepare("max-restarts", "sleeper")
        command = [*ON_SLURM, "--max-restarts=1", *TRAIN]
        client = self.start(folder, *command)
        for number in range(2):
            self.cluster.client("scancel", self.wait_for_start(folder, number)[0])
        self.finish(folder, client, code=1)
        assert "--max-restarts" in (folder / "log").read_text(), (folder / "log").read_text()
        (folder / "finish").touch()
        self.finish(folder, self.start(folder, *command))
        assert (folder / "starts").read_text().count("\n") == 3


def train_on_hosts() -> bytes:
    """Only on separate hosts does a wrong MASTER_ADDR keep the ranks apart."""
    project = "/srv/nfs/project"  # the homes are read-only on compute nodes
    with running_hosts(2) as hosts:
        hosts.administer("login", "mkdir", project, user="user1")
        script = TOOLS / "compare/own_scripts/ddp.py"
        hosts.administer("login", "cp", str(script), f"{project}/train.py", user="user1")
        command = [*hosts.enter("login", "user1"), "env", f"--chdir={project}"]
        command += ["tokenmill", "submit", "--partition=cpu", "--nodes=2", *TRAIN]
        subprocess.run(command, env={"PATH": "/usr/bin:/bin"}, timeout=MAX_SECONDS, check=True)
        return (hosts.outside(project) / WEIGHTS).read_bytes()


def run_case(cases: Cases, oracles: dict[str, Future[bytes]], name: str) -> Row:
    """Run one case; ``oracles`` has the future of each training's weights."""
    try:
        if name == "detached":
            cases.check_detached()
        elif name == "max-restarts":
            cases.check_max_restarts()
        elif name in TRAININGS:
            assert cases.train_with_faults(name) == oracles[name].result(), "the weights are not torchrun's"
        else:
            weights = train_on_hosts() if name == "hosts" else cases.train_in_way(name)
            assert weights == oracles["ddp"].result(), "the weights are not torchrun's"
    except (AssertionError, OSError, subprocess.SubprocessError) as error:
        print(f"{name} has failed: {error}", file=sys.stderr, flush=True)
        return new_row(name, 1, "failures", at_most=0)
    print(f"{name} has passed", file=sys.stderr, flush=True)
    return new_row(name, 0, "failures", at_most=0)


def main() -> int:
    """Run the comparisons, and return the exit code."""
    usual = ["trainer", "ddp", "detached", "max-restarts", *WAYS]
    parser = new_parser(__doc__)
    parser.add_argument("--public", type=Path, help="run_mlm_wwm.py")
    parser.add_argument("--peer", type=Path, default=Path(sys.executable), help="the public script's Python")
    parser.add_argument("--only", nargs="+", choices=[*usual, "public", "hosts"], help="these cases")
    parser.add_argument("--work", type=Path, help="a new folder, which is kept")
    parser.add_argument("--resuming", nargs="*", choices=list(FRAMEWORKS), help="these frameworks, or all")
    parser.add_argument("--nanogpt", type=Path, help="a checkout of karpathy/nanoGPT")
    options = parser.parse_args()
    exit_on_sigterm()
    if options.resuming is not None:
        frameworks = options.resuming or list(FRAMEWORKS)
        if options.only or options.public:
            parser.error("--resuming has its own cases, so it takes neither --only nor --public")
        if "nanogpt" in frameworks and not options.nanogpt:
            parser.error("the framework nanogpt needs --nanogpt")
        with work_folder(options.work) as work:
            rows = compare_resuming(work, frameworks, options.nanogpt)
        return report("compare_own_scripts", rows, table=True)
    public = []
    if options.public:
        usual.insert(0, "public")
        public = [str(options.peer.absolute()), str(options.public.absolute())]
    names = options.only or usual
    if "public" in names and not public:
        parser.error("the case public needs --public")
    with (
        work_folder(options.work) as work,
        running_cluster(nodes=NUM_NODES) as cluster,
        ThreadPoolExecutor(1) as oracle_pool,
        ThreadPoolExecutor(5) as pool,
    ):
        cases = Cases(cluster, work, public)
        trainings = [name for name in TRAININGS if name == "ddp" or name in names]
        oracles = {name: oracle_pool.submit(cases.train_under_torchrun, name) for name in trainings}
        rows = list(pool.map(functools.partial(run_case, cases, oracles), names))
    return report("compare_own_scripts", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
