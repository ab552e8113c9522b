"""A missing private API of a library leaves results unchanged, or causes an error with a fix."""

import ast
import os
import pickle
import pkgutil
import re
import runpy
import sys
import tomllib
import types
import zipfile
from pathlib import Path
from unittest import mock

import pytest
import torch

from tokenmill.backends.pool import preload
from tokenmill.base import internals, jit
from tokenmill.base.jit import cache, dependencies
from tokenmill.base.jit.compiling import ForkingCache
from tokenmill.data.classifiers import fasttext_model
from tokenmill.data.extraction import extractors
from tokenmill.data.extraction.office.convert import office_extractor
from tokenmill.data.inspect import search
from tokenmill.datatrove import arguments as script_arguments
from tokenmill.datatrove import ranks
from tokenmill.errors import VersionError
from tokenmill.evaluation.grading import program_runs
from tokenmill.evaluation.harness import catalog, stored
from tokenmill.executors import main_module
from tokenmill.executors.exclusive import children
from tokenmill.kernels import adamw, attention, attention_cuda, swiglu
from tokenmill.kernels.matmuls import fp8
from tokenmill.models import parameters
from tokenmill.models.whole import published
from tokenmill.parallel import collectives, linear, unit_passes
from tokenmill.tokens.tokenizer import tokenizers_package
from tokenmill.training import recompute, torch_setup
from tokenmill.training.optimization import clipping, parameter_update
from tokenmill.training.tracking import clients

PACKAGE = Path(internals.__file__).parents[1]


@pytest.fixture
def take_away(monkeypatch):
    """Removes a dotted name from its library until the test ends."""

    def remove(name):
        monkeypatch.setattr(internals, "_verdicts", {})
        path, _, last = name.rpartition(".")
        if path != "torch.ops.aten":
            monkeypatch.delattr(pkgutil.resolve_name(path), last)
            return
        kind = type(torch.ops.aten)
        find = kind.__getattr__  # it would make the operator anew
        monkeypatch.delattr(torch.ops.aten, last)
        monkeypatch.setattr(kind, "__getattr__", lambda ops, key: find(ops, key.replace(last, "removed")))

    return remove


def gradients(function, count):
    inputs = [torch.randn(1, 2, 8, 4, dtype=torch.float64, requires_grad=True) for _ in range(count)]
    return torch.autograd.grad(function(*inputs).square().sum(), inputs)


def adamw_step():
    lists = {name: [torch.rand(9)] for name in ("masters", "means", "squares", "gradients")}
    constants = adamw.AdamWConstants(**dict.fromkeys(adamw.AdamWConstants.__annotations__, 0.5))
    adamw.update_together(adamw.Tensors(**lists), constants)
    return lists


def fp8_product():
    pair = [fp8.quantize_reference(torch.rand(16, 16), torch.float8_e4m3fn) for _ in range(2)]
    return fp8._multiply(*pair, torch.float32)


COMPUTATIONS = {
    **{f"torch._foreach_{name}": adamw_step for name in adamw._FOREACH},
    "torch._foreach_norm": lambda: clipping._norms([torch.randn(3, 4), torch.randn(5)]),
    "torch._scaled_mm": fp8_product,
    "torch._softmax_backward_data": lambda: gradients(attention._CausalByHand.apply, 3),
    "torch.ops.aten.silu_backward": lambda: gradients(swiglu._SwiGLUByHand.apply, 2),
    "torch.ops.aten._scaled_dot_product_flash_attention_for_cpu": lambda: attention.attention_with_lse(
        *torch.randn(3, 1, 2, 8, 4, dtype=torch.float64), causal=True
    ),
}


@pytest.mark.parametrize("name", COMPUTATIONS)
def test_fallback_for_a_missing_private_api_gives_the_same_result_and_warns_once(name, take_away, caplog):
    torch.default_generator.manual_seed(0)
    expected = COMPUTATIONS[name]()
    take_away(name)
    for _ in range(2):
        torch.default_generator.manual_seed(0)
        torch.testing.assert_close(COMPUTATIONS[name](), expected, rtol=1e-5, atol=1e-5)
    assert caplog.text.count(name) == 1


@pytest.mark.not_quick
def test_installed_libraries_have_every_private_api_that_tokenmill_uses(monkeypatch):
    monkeypatch.setattr(internals, "_verdicts", {})
    names = [f"numba.core.{name}" for name in jit._CACHE_INTERNALS]
    names.extend(internals._NUM_PARAMETERS)
    for path in PACKAGE.rglob("*.py"):
        source = path.read_text()
        if "_internal(" not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(ast.Name("has_internal" | "require_internal"), [ast.Constant(name), *_]):
                    names.append(name)
    assert "torch._foreach_norm" in names
    assert [name for name in names if not internals.has_internal(name)] == []


@pytest.mark.parametrize("operator", attention_cuda._ARGUMENTS)
def test_cuda_attention_skips_a_backend_whose_aten_operator_is_missing(operator, take_away):
    assert attention_cuda._has_operator(operator)
    take_away(f"torch.ops.aten.{operator}")
    query = types.SimpleNamespace(is_cuda=True, shape=(1, 2, 8, 64))
    takes = attention_cuda.has_flash if "flash" in operator else attention_cuda.has_efficient
    assert not takes((query, query, query), None)


@pytest.mark.parametrize(("arguments", "fits"), [("self mat2", True), ("mat2 self", False), ("self", False)])
def test_aten_operator_with_a_different_signature_counts_as_missing(arguments, fits, monkeypatch):
    monkeypatch.setattr(internals, "_verdicts", {})
    assert internals.has_internal("torch.ops.aten.mm", arguments) == fits


def test_selective_recomputation_skips_aten_operators_that_are_missing(take_away, monkeypatch):
    monkeypatch.setattr(recompute, "is_onednn_faster", lambda: False)
    take_away("torch.ops.aten._grouped_mm")
    assert recompute._saved_ops.__wrapped__(("mm", "_grouped_mm")) == [torch.ops.aten.mm.default]


def test_allocator_setup_does_not_fail_without_the_private_torch_setter(take_away):
    take_away("torch._C._accelerator_setAllocatorSettings")
    torch_setup.allow_varying_sizes(torch.device("cuda"))


def test_gradient_sink_falls_back_to_autograd_without_torchs_private_checkpoint_check(take_away):
    class Bucket:
        def find(self, name):
            return name

    bucket = Bucket()
    sink = linear.GradientSink(torch.ones(1), "target", bucket.find)
    assert sink.claim() == "target"
    take_away("torch.autograd._is_checkpoint_valid")
    assert sink.claim() is None


def test_batched_all_gather_falls_back_to_single_rows_without_coalescing_manager(take_away, monkeypatch):
    take_away("torch.distributed.distributed_c10d._coalescing_manager")
    monkeypatch.setattr(collectives, "_ALL_GATHER", lambda out, row, **_: out.copy_(row.repeat(2)))
    monkeypatch.setattr(collectives, "_begin", lambda kind, group, start: start())
    rows = torch.randn(3, 2)
    output = torch.empty(3, 4)
    collectives.start_batched(rows, output, types.SimpleNamespace(handle=None))
    assert torch.equal(output, rows.repeat(1, 2))


def test_world_abort_only_warns_when_torch_lacks_abort_process_group(take_away, monkeypatch, caplog):
    take_away("torch.distributed.distributed_c10d._abort_process_group")
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.distributed, "get_backend", lambda: "nccl")
    collectives.World.abort(types.SimpleNamespace(_connected=True))
    assert "_abort_process_group" in caplog.text


def test_numba_kernel_compiles_without_the_custom_cache_if_a_private_api_is_missing(take_away):
    def double(value):
        return 2 * value

    assert isinstance(jit._dispatcher(double, {})._cache, ForkingCache)
    take_away("numba.core.compiler.CompileResult._rebuild")
    kernel = jit._dispatcher(double, {})
    assert not isinstance(kernel._cache, ForkingCache)
    assert kernel(21) == 42


@pytest.mark.parametrize("name", ["caching.NullCache.load_overload", "compiler.CompileResult._reduce"])
def test_custom_numba_cache_is_disabled_if_a_private_numba_signature_changed(name, monkeypatch, caplog):
    monkeypatch.setattr(internals, "_verdicts", {})
    monkeypatch.setattr(f"numba.core.{name}", lambda self, sig, context, flags=None: None)
    assert not isinstance(jit._dispatcher(lambda value: value, {})._cache, ForkingCache)
    assert name in caplog.text


def test_cached_kernel_that_numba_cannot_rebuild_is_a_cache_miss(monkeypatch, caplog):
    monkeypatch.setattr(internals, "_verdicts", {})
    numba = mock.MagicMock()
    numba.core.compiler.CompileResult._rebuild = lambda context, parts, flags: "kernel"
    files = cache.KernelFiles(numba, print)
    files.read = lambda *_: pickle.dumps(([], ["part"]))
    assert files.load_overload((), mock.MagicMock()) is None
    assert "CompileResult" in caplog.text


def test_unreadable_numba_overload_raises_unknown_dependency_error():
    make_template = pkgutil.resolve_name("numba.core.typing.templates:make_overload_template")
    template = make_template(print, lambda: None, {}, True, "never")
    del template._overload_func
    templates = mock.Mock(functions=[template], attributes=[])
    with pytest.raises(dependencies.UnknownDependencyError):
        dependencies._read_registries(templates, mock.Mock(functions=[]), 1)


def test_model_is_allocated_with_public_torch_api_when_module_apply_is_unavailable(monkeypatch):
    monkeypatch.setattr(internals, "_verdicts", {"torch.nn.Module._apply": False})
    model = torch.nn.Linear(2, 2, device="meta")
    parameters.allocate(model, torch.device("cpu"))
    assert not model.weight.is_meta


def test_task_exits_through_system_exit_when_atexit_run_exitfuncs_is_missing(take_away, monkeypatch):
    take_away("atexit._run_exitfuncs")
    monkeypatch.setattr(preload, "choose_family", lambda job, has_gpus: "data")
    monkeypatch.setattr(preload, "_is_small", lambda job: True)
    monkeypatch.setattr(preload, "_name_custom_packages", lambda job: ())
    with pytest.raises(SystemExit):
        preload.exit_task(None, 0)


def test_child_process_cleanup_works_without_multiprocessing_forkserver_internals(take_away, caplog):
    take_away("multiprocessing.forkserver._forkserver")
    assert os.getpid() in children._list_spared()
    assert "_forkserver is missing or has changed in Python 3" in caplog.text


def test_trafilatura_extraction_works_when_its_private_modules_cannot_be_patched(take_away, monkeypatch):
    take_away("trafilatura.xpaths")
    monkeypatch.setattr("trafilatura.__version__", "9.0.0")
    monkeypatch.setitem(sys.modules, "trafilatura.xpaths", None)
    with monkeypatch.context() as patch:  # trafilatura itself needs its parser afterwards
        patch.delattr("trafilatura.utils.HTML_PARSER", raising=False)
        extract = extractors.trafilatura(frozenset())
    text = " ".join(["The river rose through the night."] * 12)
    assert extract(f"<html><body><article><p>{text}</p></article></body></html>") == text


def test_fasttext_wrapper_falls_back_to_the_public_predict_method(monkeypatch):
    model = types.SimpleNamespace(get_labels=list, predict=lambda line, count: ([f"__label__{line}"], [0.5]))
    monkeypatch.setitem(sys.modules, "fasttext", types.SimpleNamespace(load_model=lambda path: model))
    assert fasttext_model._Wrapped("model.bin").best("a\nb") == ("a b", 0.5)


def test_trackio_client_raises_version_error_without_its_private_next_step(monkeypatch):
    trackio = mock.MagicMock()
    del trackio.init.return_value._next_step
    monkeypatch.setitem(sys.modules, "trackio", trackio)
    with pytest.raises(VersionError, match="_next_step"):
        clients._Trackio(mock.MagicMock(), 0)


def start_backward():
    unit_passes.UnitPasses._start_backward(types.SimpleNamespace(_num_open=None, _units=[]), 0, None)


def importing(path):
    return lambda: runpy.run_path(str(PACKAGE / path))


REQUIRED = {
    "oxmsg.storage.Storage.from_ole": lambda: office_extractor(frozenset()),
    "torch.autograd.Variable._execution_engine": start_backward,
    "torch.utils._pytree.tree_unflatten": lambda: parameter_update._pytree.__wrapped__("tree_unflatten"),
    "torch.utils._python_dispatch.TorchDispatchMode": importing("models/layers/measure.py"),
    "numba.core.codegen.get_host_cpu_features": importing("kernels/cpu/machine_code.py"),
    "lm_eval.tasks._index.Entry": catalog.task_manager,
    "lm_eval.tasks._yaml_loader._load_module_with_cache": lambda: stored._decode(
        {stored._FUNCTION: "score", "file": "utils.py"}
    ),
}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] if "lm_eval" in name else []) for name in REQUIRED]
)
def test_missing_required_private_api_error_names_it_and_the_pinned_version(name, take_away):
    pkgutil.resolve_name("torch.utils.flop_counter")  # torch's own modules import what is taken away
    take_away(name)
    with pytest.raises(VersionError, match=name) as caught:
        REQUIRED[name]()
    pin = re.search(r"[\w-]+==[\d.]+", caught.value.fix)[0].replace("_", "-")
    assert pin in (Path(__file__).parents[2] / "constraints.txt").read_text().splitlines()


def test_tokenizers_package_without_trainers_raises_error_with_the_version_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "tokenizers", types.ModuleType("tokenizers"))
    monkeypatch.setitem(sys.modules, "tokenizers.trainers", None)
    with pytest.raises(VersionError, match="tokenizers==0"):
        tokenizers_package()


OF_PYTHON = {
    "atexit._run_exitfuncs": program_runs._read_driver.__wrapped__,
    "multiprocessing.util._args_from_interpreter_flags": lambda: main_module._safe_path().__enter__(),
}


@pytest.mark.parametrize("name", OF_PYTHON)
def test_missing_private_python_api_error_suggests_a_supported_python_version(name, take_away):
    take_away(name)
    with pytest.raises(VersionError, match=rf"(?s){name}.*python3\.11 -m venv"):
        OF_PYTHON[name]()


READERS = {
    "_sbatch_args": script_arguments._read_flags,
    "_run_for_rank": lambda executor: ranks._run_rank(executor, 0),
    "_keep_in_fp32_modules_strict": published._widen_tensors,
}


@pytest.mark.parametrize("attribute", READERS)
def test_library_object_missing_a_private_attribute_raises_version_error(attribute, monkeypatch):
    monkeypatch.setattr(script_arguments, "is_for_slurm", lambda executor: True)
    with pytest.raises(VersionError, match=rf"(?s){attribute}.*install.*=="):
        READERS[attribute](object())


def test_submitit_without_the_overridden_signal_hook_raises_version_error(take_away):
    take_away("submitit.core.job_environment.JobEnvironment._handle_signals")
    with pytest.raises(VersionError, match=r"(?s)_handle_signals.*submitit=="):
        importing("mapping/submitit/call.py")()


def test_tantivy_index_without_a_segment_list_raises_version_error(tmp_path):
    with zipfile.ZipFile(tmp_path / "index", "w") as archive:
        archive.writestr("tokenmill.json", '{"format": 2}')
        archive.writestr("meta.json", '{"parts": []}')
    with pytest.raises(VersionError, match="tantivy=="), search.open_index(str(tmp_path / "index")):
        pass


def test_private_names_used_via_getattr_or_import_are_listed_in_the_ruff_config():
    settings = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    checked = settings["tool"]["ruff"]["lint"]["flake8-self"]["extend-ignore-names"]
    source = "".join(path.read_text() for path in PACKAGE.rglob("*.py"))
    by_text = re.findall(r'attr\(.*?, "(_[a-zA-Z]\w*)"', source)
    by_text += re.findall(r'vars\(\w+\)(?:\[|\.get\()"(_[a-zA-Z]\w*)"', source)
    imported = re.findall(
        r"\n *(?:from|import)(?! tokenmill)(?: [\w., ]*)?(?<! as)[ .](_[a-zA-Z]\w*)", source
    )
    assert "_retry_connection" in by_text
    assert {*by_text, *imported} - set(checked) == set()
