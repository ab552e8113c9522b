"""Fixtures for every package: real data, a fake SLURM on PATH, and the real one if a cluster runs."""

import atexit
import contextlib
import fcntl
import functools
import gc
import importlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest
from folder_times import FolderTimes
from hypothesis.internal.conjecture import providers
from own_cluster import has_slurm, start_cluster
from own_home import enter_empty_home, get_user_environment, remove_downloads
from resuming import Resuming

from tokenmill import storage
from tokenmill.run_folder.reporting import telemetry

collect_ignore = ["support"]
pytest_plugins = ["shortcuts", "tiers", "scheduling", "live_results"]

HOME = enter_empty_home()

# a relative path that is missing would be tried on the Hub; the fixture hub allows its mock
os.environ["HF_HUB_OFFLINE"] = "1"
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # or a client without credentials would ask the network

# transformers, the oracle of many tests, would give tensors of the CPU to the kernels of fla-core
sys.modules["fla"] = None

# a shell starts what it puts in the background with Ctrl-C ignored, and tests' programs would inherit that
signal.signal(signal.SIGINT, signal.default_int_handler)

# the same examples in every run, however long they take
hypothesis.settings.register_profile(
    "steady", derandomize=True, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("steady")
# Hypothesis would parse every imported module for constants, so its examples would depend on the other tests.
pytest.MonkeyPatch().setattr(providers, "is_local_module_file", lambda path: False)
gc.set_threshold(50_000)  # collecting tests creates millions of objects and no garbage
atexit.register(gc.freeze)  # skips the collections at exit

FAKE_PROGRAMS = Path(__file__).parent / "fake_slurm" / "bin"


class FakeSlurm:
    """A fake cluster of one test; see tests/fake_slurm/fake_programs.py.

    Args:
        state: its state folder.
    """

    def __init__(self, state: Path) -> None:
        self.state = state

    def configure(self, **values: object) -> None:
        """Set fields of fake_queue.Settings, such as ``max_array_size=11``."""
        path = self.state / "config.json"
        old = json.loads(path.read_text()) if path.exists() else {}
        path.write_text(json.dumps(old | values))

    def fail(
        self, program: str, text: str, *, times: int = 1, accepted: bool = False, seconds: float = 0
    ) -> None:
        """Make the next calls of a program fail.

        Args:
            program: for example ``sbatch``.
            text: what it prints.
            times: how many calls; -1: all.
            accepted: the program does its work all the same; only the answer is lost.
            seconds: how long it hesitates.
        """
        (self.state / "fail").mkdir(exist_ok=True)
        order = {"text": text, "times": times, "accepted": accepted, "seconds": seconds}
        (self.state / "fail" / f"{program}.json").write_text(json.dumps(order))

    def mend(self, program: str) -> None:
        """End the failures of a program."""
        (self.state / "fail" / f"{program}.json").unlink(missing_ok=True)

    def queue(self) -> dict[str, object]:
        """Everything the fake controller knows."""
        path = self.state / "queue.json"
        value: dict[str, object] = json.loads(path.read_text()) if path.exists() else {"scheduler": 0}
        return value

    def stop(self, seconds: float = 20) -> bool:
        """Cancel everything; returns whether the scheduler ended in time."""
        if not (self.state / "queue.json").exists():
            return True
        for program in ("scancel", "squeue"):
            self.mend(program)
        (self.state / "config.json").write_text(json.dumps({"kill_wait_seconds": 0.2}))
        # a requeued or dependent job may start between two cancellations
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            subprocess.run([FAKE_PROGRAMS / "scancel", "--me"], check=False, env=self.environment())
            if self.queue()["scheduler"] == 0:
                return True
            time.sleep(0.05)
        return False

    def environment(self) -> dict[str, str]:
        """Environment of a process that shall see the fake."""
        path = f"{FAKE_PROGRAMS}{os.pathsep}{os.environ['PATH']}"
        own = {"FAKE_SLURM_STATE": str(self.state), "FAKE_SLURM_PYTHON": sys.executable, "PATH": path}
        return dict(os.environ) | own


@pytest.fixture
def fake_slurm(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[FakeSlurm]:
    """Fake sbatch, squeue, sacct, scancel, scontrol, srun and sinfo on PATH; leaves no process."""
    fake = FakeSlurm(tmp_path_factory.mktemp("fake_slurm"))
    for name, value in fake.environment().items():
        if name in ("PATH", "FAKE_SLURM_STATE", "FAKE_SLURM_PYTHON"):
            monkeypatch.setenv(name, value)
    monkeypatch.delenv("SLURM_CONF", raising=False)
    yield fake
    assert fake.stop(), "the fake scheduler did not end"


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    """Mark the cases of a test as slow that its ``slow_except`` does not name."""
    made = yield
    cases = made if isinstance(made, list) else []
    if cases and (mark := cases[0].get_closest_marker("slow_except")):
        ids = [case.callspec.id for case in cases]
        assert set(mark.args) <= set(ids), f"{cases[0].originalname}: slow_except{mark.args}, but has {ids}"
        for case in cases:
            if case.callspec.id not in mark.args:
                case.add_marker(pytest.mark.slow)
    return made


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    """Let workers take turns at a file, so that in a fresh clone only one compiles it and its imports."""
    if not isinstance(collector, pytest.File):
        return (yield)
    with collector.path.open("rb") as file:
        with contextlib.suppress(OSError):  # some network file systems have no such locks
            fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_collection_finish() -> None:
    """Keep the garbage collector away from all that was imported."""
    gc.freeze()


def pytest_make_parametrize_id(val: object, argname: str) -> str | None:
    """Name binary data after its argument: gzip and zip hold the time, and workers must agree on all ids."""
    return argname if isinstance(val, bytes) and val.startswith((b"\x1f\x8b", b"PK")) else None


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options that ``tools/test`` uses."""
    parser.addoption("--passed-file", type=Path, help="skip the tests in this file, and add those that pass")
    parser.addoption("--folder-times", action="store_true", help="print the time of the tests by folder")
    parser.addoption("--start-cluster", action="store_true", help="start SLURM for the tests that need it")
    parser.addoption("--peers", type=Path, metavar="FOLDER", help="folder of other implementations")
    parser.addoption("--offline", action="store_true", help="skip the programs that download")


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Send the user's variables to a worker of xdist; as JSON, since they need not be valid UTF-8."""
    node.workerinput["user_environment"] = json.dumps(get_user_environment(node.config))


def pytest_configure(config: pytest.Config) -> None:
    """Measure the time by folder, if that is asked for, and allow for a fault of Debian 12's Python."""
    if sys.version_info < (3, 11, 4):  # http.client leaves the answer of a proxy that refuses a tunnel open
        config.addinivalue_line(
            "filterwarnings", r"ignore:unclosed <socket.socket \[closed\]:ResourceWarning"
        )
    if config.getoption("--folder-times", False):
        config.pluginmanager.register(FolderTimes())
    if config.getoption("--passed-file", None):
        config.pluginmanager.register(Resuming(config))


@pytest.fixture(scope="session")
def downloads(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Folder of the archives that this session has downloaded."""
    return tmp_path_factory.mktemp("downloads")


@pytest.fixture(scope="module", autouse=True)
def empty_cache(downloads: Path) -> Iterator[None]:
    """Every test file begins with an empty cache; the language model is still downloaded only once."""
    language_id = importlib.import_module("tokenmill.data.classifiers.language_id")
    obtain_archive = language_id.obtain_archive

    def obtain_once(archive: Any, folder: Path) -> Path:
        is_own_cache = "XDG_CACHE_HOME" in os.environ  # as in the tests of the download itself
        return obtain_archive(archive, folder if is_own_cache else downloads)

    remove_downloads(HOME)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(language_id, "obtain_archive", obtain_once)
        yield


@pytest.fixture(autouse=True)
def eager_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every job reports its progress at once, so that this code runs however fast the machine is."""
    monkeypatch.setattr(telemetry, "_FIRST_REPORT_SECONDS", 0.0)


@pytest.fixture(autouse=True)
def seeded_torch() -> None:
    """The same random tensors in every run and in any order of the tests."""
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)


@pytest.fixture(autouse=True)
def one_thread() -> None:
    """Commands take all cores for torch; in later tests, threads of tiny operations would spin in vain."""
    torch = sys.modules.get("torch")
    if torch and torch.get_num_threads() != 1:
        torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def default_fast_paths() -> Iterator[None]:
    """An option such as ``--plain`` holds for the whole process, and must not reach the later tests."""
    yield
    if fast_paths := sys.modules.get("tokenmill.kernels.checking.fast_paths"):
        fast_paths.set_plain(plain=False)
        fast_paths.allow_triton(is_allowed=True)
        fast_paths.undo_turn_off()


@pytest.fixture(scope="session")
def cluster_variables(pytestconfig: pytest.Config) -> Iterator[dict[str, str]]:
    """Variables of the cluster that ``--start-cluster`` starts for this process, at its first use."""
    if pytestconfig.getoption("--start-cluster") and has_slurm():
        with start_cluster(get_user_environment(pytestconfig)) as variables:
            yield variables
    else:
        yield {}


@pytest.fixture(scope="module")
def own_cluster(cluster_variables: dict[str, str]) -> Iterator[None]:
    """Set the variables of that cluster until the end of the file, so that other files see no cluster."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in cluster_variables.items():
            patch.setenv(name, value)
        yield


@pytest.fixture(scope="module")
def real_slurm(own_cluster: None) -> str:
    """Path of the real cluster's slurm.conf; skips the test if no cluster runs."""
    conf = os.environ.get("SLURM_CONF", "")
    if not conf:
        pytest.skip("no SLURM cluster: install SLURM with sudo .ci/run --install, and pass --start-cluster")
    answer = subprocess.run(["scontrol", "ping"], capture_output=True, text=True, check=False, timeout=30)
    if "is UP" not in answer.stdout:
        pytest.skip(f"the SLURM cluster of {conf} does not answer: {answer.stdout}{answer.stderr}")
    return conf


@pytest.fixture(scope="session")
def shared_data() -> Path:
    """Folder of real data; else a skip."""
    folder: Path = importlib.import_module("tools.lib.program").shared_data()
    if not folder.is_dir():
        pytest.skip(f"no real data in {folder}: run tools/make_test_data")
    return folder


@pytest.fixture(scope="session")
def harness_results(shared_data: Path) -> Path:
    """Folder of recorded results of lm-evaluation-harness; else a skip."""
    folder = shared_data / "eval/golden"
    if not folder.is_dir():
        pytest.skip(f"no {folder}, which has no public source")
    return folder


@pytest.fixture(scope="session")
def s3_endpoint() -> Iterator[str]:
    """Address of a server of the S3 protocol on loopback."""
    moto_server = pytest.importorskip("moto.server", reason="pip install 'tokenmill[dev]' for the S3 tests")
    server = moto_server.ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    yield f"http://{host}:{port}"
    server.stop()


@pytest.fixture
def s3_base(s3_endpoint: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """An empty bucket's URL; s3fs finds the server through the environment."""
    values = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test", "AWS_DEFAULT_REGION": "us-east-1"}
    for key, value in (values | {"AWS_ENDPOINT_URL": s3_endpoint}).items():
        monkeypatch.setenv(key, value)
    storage.s3_of.cache_clear()
    return f"s3://{new_bucket()}/base"


@pytest.fixture(scope="session")
def s3_servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Any]]:
    """Starts seaweed or rclone the first time that it is asked for; skips where its program is missing."""
    servers = importlib.import_module("tools.lib.s3_servers")
    with contextlib.ExitStack() as stack:

        @functools.cache
        def server_of(name: str) -> Any:
            if servers.program_of(name) is None:
                pytest.skip(f"{servers.PROGRAMS[name]} is not installed: run .ci/run --servers")
            return stack.enter_context(servers.serve(name, tmp_path_factory.mktemp("s3") / name))

        yield server_of


@pytest.fixture(params=["seaweed", pytest.param("rclone", marks=pytest.mark.slow)])
def s3_proxy(
    request: pytest.FixtureRequest,
    s3_servers: Callable[[str], Any],
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Any]:
    """A proxy before each of the real servers, which this process then finds through the environment."""
    server = s3_servers(request.param)
    with importlib.import_module("tools.lib.s3_proxy").Proxy(server.host, server.port) as proxy:
        for key, value in importlib.import_module("tools.lib.s3_servers").environment(proxy.endpoint).items():
            monkeypatch.setenv(key, value)
        storage.s3_of.cache_clear()
        yield proxy
    storage.s3_of.cache_clear()


@pytest.fixture(scope="session")
def s3_buckets() -> Callable[[str], str]:
    """Name of the one bucket of each server; its maker finds the server through the environment."""
    return functools.cache(lambda server: new_bucket())


@pytest.fixture
def s3_url(s3_proxy: Any, s3_buckets: Callable[[str], str]) -> str:
    """URL of an empty folder on the server behind the proxy."""
    return f"s3://{s3_buckets(s3_proxy.target)}/{uuid.uuid4().hex[:12]}"


def new_bucket() -> str:
    """An empty bucket on the server that the environment names."""
    s3fs = pytest.importorskip("s3fs", reason="pip install 'tokenmill[s3]' for the S3 tests")
    s3fs.S3FileSystem.clear_instance_cache()
    bucket = f"bucket-{uuid.uuid4().hex[:12]}"
    s3fs.S3FileSystem(skip_instance_cache=True).mkdir(bucket)
    return bucket


@pytest.fixture
def text_folder(tmp_path: Path) -> Path:
    """Three files of 200 lines each; spaces and other letters in the path."""
    folder = tmp_path / "in put é"
    folder.mkdir()
    for number in range(3):
        lines = "".join(f"line {number} {place:03d}\n" for place in range(200))
        (folder / f"{number}.jsonl").write_text(lines)
    return folder


@pytest.fixture(scope="session")
def trained_model(tmp_path_factory):
    """A small model, its tokenizer and held-out documents; a space in the path."""
    from trained import make_trained_model  # imports torch

    return make_trained_model(tmp_path_factory.mktemp("trained model"))


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[float]]:
    """The pauses between tries of requests to web servers, which then take no time."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    storage.web_client_of.cache_clear()
    pauses: list[float] = []
    storage.web_client_of(os.getpid()).sleep = pauses.append
    yield pauses
    storage.web_client_of.cache_clear()


@pytest.fixture
def web(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, waits: list[float]) -> Iterator[Any]:
    """A mock web server, which is also the mirror of Common Crawl."""
    (tmp_path / "web").mkdir()
    with importlib.import_module("tools.lib.web_mock").WebMock(tmp_path / "web") as mock:
        monkeypatch.setitem(
            importlib.import_module("fsspec.config").conf, "commoncrawl", {"mirror": mock.url}
        )
        yield mock


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, waits: list[float]) -> Iterator[Any]:
    """A mock of the Hugging Face Hub, and no token."""
    with importlib.import_module("tools.lib.web_mock").HubMock(tmp_path / "hub") as mock:
        for name in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"):
            monkeypatch.delenv(name, raising=False)
        settings = {"ENDPOINT": mock.url, "HF_TOKEN_PATH": str(tmp_path / "token"), "HF_HUB_OFFLINE": False}
        settings["HUGGINGFACE_CO_URL_TEMPLATE"] = mock.url + "/{repo_id}/resolve/{revision}/{filename}"
        for name, value in (settings | {"HF_HUB_DISABLE_IMPLICIT_TOKEN": False}).items():
            monkeypatch.setattr(f"huggingface_hub.constants.{name}", value)
        yield mock


@pytest.fixture
def mpi(monkeypatch: pytest.MonkeyPatch) -> None:
    """MPI, whose ranks import the test entries; skips the test where it is missing."""
    pytest.importorskip("mpi4py", reason="no mpi4py: pip install 'tokenmill[mpi]'")
    beside = shutil.which("mpiexec", path=str(Path(sys.executable).parent))
    if beside is None and shutil.which("mpiexec") is None:
        pytest.skip("no mpiexec: pip install 'tokenmill[mpi]'")
    monkeypatch.setenv(
        "PYTHONPATH",
        os.pathsep.join(
            [str(Path(__file__).with_name("support")), *filter(None, [os.environ.get("PYTHONPATH")])]
        ),
    )
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
