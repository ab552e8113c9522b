"""The options for loading a model and for sampling from it, with the code that applies them.

The function ``tokenmill.load_model`` and the commands ``generate``, ``chat`` and ``serve`` share these
options. Each field is both a flag and a keyword argument.
"""

import contextlib
import functools
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tokenmill.api.options import AllowModulesOption, Output
from tokenmill.api.used_weights import print_origin
from tokenmill.base.environment import count_free_cores
from tokenmill.base.jit.activity import COMPILING, on_activity, report_activity
from tokenmill.base.jit.compiling import on_first_compile
from tokenmill.config.allowed_code import allow_imports
from tokenmill.errors import ConfigError
from tokenmill.inference.api.sampling_defaults import SamplingDefaults
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.generation.detokenise import stop_condition
from tokenmill.inference.generation.sampling import Penalties, SamplingConfig
from tokenmill.inference.trained_prompt import PromptChoice, read_defaults
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.prompts import Conversation, prompt_ids

if TYPE_CHECKING:  # --help works without the extras, so functions import what needs one
    from tokenmill.inference.generation.batching import Batcher, Draft
    from tokenmill.inference.generation.sequences import TextRequest
    from tokenmill.inference.loading import LoadedModel
    from tokenmill.inference.resolving import ResolvedModel
    from tokenmill.inference.speculative.throttle import Clock
    from tokenmill.parallel.collectives import World


@dataclass(frozen=True, kw_only=True)
class ModelLoadOptions:
    """Options for loading a model."""

    tokenizer: Annotated[
        str,
        typer.Option("--tokenizer", metavar="FILE", help="Use this tokenizer instead of the model's own."),
    ] = ""
    device: Annotated[
        str,
        typer.Option(
            "--device", metavar="NAME", help="Run on cpu or cuda. The default is cuda if there is a GPU."
        ),
    ] = ""
    dtype: Annotated[
        str,
        typer.Option(
            "--dtype",
            metavar="NAME",
            help="Compute in this data type. The default is bfloat16 if a GPU supports it, else float32.",
        ),
    ] = ""
    weights: Annotated[
        str,
        typer.Option(
            "--quantization",
            "--weights",
            metavar="NAME",
            help="Quantize the weights to int8, int4 or nf4 while loading them.",
        ),
    ] = ""
    tp: Annotated[
        int,
        typer.Option(
            "--tp",
            metavar="N",
            min=1,
            help="Split the model over this many GPUs or CPU processes of one machine (tensor parallelism).",
        ),
    ] = 1
    compile: Annotated[bool, typer.Option("--compile", help="Use torch.compile for decoding on a CPU.")] = (
        False
    )
    no_cuda_graphs: Annotated[
        bool, typer.Option("--no-cuda-graphs", help="Do not use CUDA graphs for decoding.")
    ] = False
    no_triton: Annotated[
        bool, typer.Option("--no-triton", help="Use torch's operations in place of Triton's kernels.")
    ] = False
    no_check_first_step: Annotated[
        bool,
        typer.Option(
            "--no-check-first-step",
            help="Skip the check that compares the first logits on a GPU with the logits of --plain.",
        ),
    ] = False
    plain: Annotated[
        bool, typer.Option("--plain", help="Use only the standard operators of torch, and no CUDA graphs.")
    ] = False
    context: Annotated[
        int,
        typer.Option(
            "--context",
            metavar="N",
            min=0,
            help="Limit prompt and answer together to N tokens. 0 uses the model's context length.",
        ),
    ] = 0
    cache_tokens: Annotated[
        int,
        typer.Option(
            "--cache-tokens",
            metavar="N",
            show_default=False,
            min=0,
            help="Limit the KV cache to this many tokens. By default it takes the free memory of the GPU.",
        ),
    ] = 0
    cache_dtype: Annotated[
        str,
        typer.Option(
            "--cache-dtype",
            metavar="NAME",
            help="Store the KV cache in this data type. On a CPU, bfloat16 halves its size.",
        ),
    ] = "auto"
    threads: Annotated[
        int,
        typer.Option(
            "--threads",
            metavar="N",
            show_default=False,
            help="Use this many CPU threads per process. The default is all cores up to OMP_NUM_THREADS, "
            "or one for a small model.",
        ),
    ] = 0
    draft: Annotated[
        str,
        typer.Option(
            "--draft",
            metavar="MODEL",
            help="Use speculative decoding with ngram (prompt lookup), mtp (the model's own layers for "
            "multi-token prediction), a smaller model with the same tokenizer, or Medusa heads.",
        ),
    ] = ""
    draft_tokens: Annotated[
        int,
        typer.Option("--draft-tokens", metavar="N", min=1, help="Draft at most this many tokens per step."),
    ] = 4
    draft_quantization: Annotated[
        str,
        typer.Option(
            "--draft-quantization",
            metavar="auto|int8|int4|nf4|none",
            help="Quantize a draft model to int8, int4, nf4 or none. auto follows --quantization. Without "
            "that flag, auto uses 6 bits on a CPU, but keeps a quantized GGUF file as it is.",
        ),
    ] = "auto"
    typical_acceptance: Annotated[
        bool,
        typer.Option(
            "--typical-acceptance",
            help="Accept every Medusa draft token that is likely enough. This changes the outputs.",
        ),
    ] = False
    always_draft: Annotated[
        bool,
        typer.Option(
            "--always-draft", help="Keep drafting even while that is slower than decoding without a draft."
        ),
    ] = False
    allow_modules: AllowModulesOption = None

    @property
    def _draft_clock(self) -> "Clock":
        """The clock by which a ``Batcher`` pauses drafting, or None if it must not pause."""
        return None if self.always_draft else "auto"

    def load_draft(self, model: "LoadedModel") -> "Draft | None":
        """Load the draft for speculative decoding with ``model``, or return None if none was requested."""
        if self.always_draft and not self.draft:
            raise ConfigError(
                "there is no draft to keep using",
                where="--always-draft",
                fix="add a draft, such as --draft ngram, or omit --always-draft",
            )
        if not self.draft and not self.typical_acceptance and self.draft_quantization == "auto":
            return None
        from tokenmill.inference.speculative.drafts import load_draft

        report_activity("loading the draft")
        return load_draft(
            self.draft,
            self.draft_tokens,
            model,
            is_typical=self.typical_acceptance,
            quantization=self.draft_quantization,
        )

    def load(self, place: str) -> "LoadedModel":
        """Load the whole model that ``place`` names into this process, and set the number of CPU threads.

        ``place`` is a path, a run, or any other name that ``tokenmill.load_model`` accepts.
        """
        config = self._engine_config()
        return self._load_part(self._resolve(place), config, None)

    @contextlib.contextmanager
    def open(
        self,
        place: str,
        output: Output,
        *,
        max_rows: int,
        keeps_bfloat16: bool = True,
        prompt: PromptChoice | None = None,
    ) -> "Iterator[tuple[LoadedModel, Batcher]]":
        """Load a model on ``tp`` ranks, and yield it with its batcher.

        The device, the dtype and the origin of the weights are printed. Conversations get the prompt that the
        model was trained with, unless ``prompt`` chooses another one.
        """
        import torch

        from tokenmill.inference.engine import DTYPES
        from tokenmill.inference.generation.pages import MAX_ROWS
        from tokenmill.inference.ranks.model_ranks import open_ranks
        from tokenmill.parallel.devices import describe

        config = self._engine_config()
        if not output.quiet:
            on_ranks = f", tp {self.tp}" if self.tp > 1 else ""
            device = describe(torch.device(config.device), DTYPES[config.dtype], plain=config.plain)
            print(device + on_ranks, file=sys.stderr)
        with contextlib.ExitStack() as stack:
            with on_activity(functools.partial(print_activity, output)):
                source = self._resolve(place)
                load = functools.partial(self._load_rank, source, keeps_bfloat16=keeps_bfloat16)
                ranks = stack.enter_context(open_ranks(load, config))
                print_origin(source.origin, output)
                if self.compile and not config.plain:
                    print("starting torch.compile; the first start takes longest", file=sys.stderr)
                with _report_compiling(output):
                    batcher = stack.enter_context(
                        ranks.batcher(max_rows=min(max_rows, MAX_ROWS), clock=self._draft_clock)
                    )
            prompt = prompt or PromptChoice()
            trained_defaults = read_defaults(source.tuning, ranks.model.tokenizer)
            if not output.quiet:
                for note in prompt.list_notes(trained_defaults):
                    print(note, file=sys.stderr)
            tokenizer = ranks.model.tokenizer.with_prompt_defaults(prompt.choose(trained_defaults))
            yield replace(ranks.model, tokenizer=tokenizer), batcher

    def _resolve(self, place: str) -> "ResolvedModel":
        from tokenmill.inference.resolving import resolve_model

        report_activity("loading the model")
        # This must come first, because a model on the Hub is checked before it is downloaded.
        allow_imports(self.allow_modules or ())
        source = resolve_model(place, self.tokenizer)
        source.refuse_unintended_weights()
        return source

    def _engine_config(self) -> EngineConfig:
        from tokenmill.inference.engine import resolve_engine
        from tokenmill.kernels.checking.fast_paths import in_plain_mode

        config = EngineConfig(
            device=self.device or "auto",
            dtype=self.dtype or "auto",
            weights=self.weights,
            packed_gguf=not self.dtype,
            compile=self.compile,
            cuda_graphs=not self.no_cuda_graphs,
            triton=not self.no_triton,
            plain=self.plain or in_plain_mode(),  # ranks that this process starts must use the same mode
            check_first_step=not self.no_check_first_step,
            seq_len=self.context,
            cache_tokens=self.cache_tokens,
            cache_dtype=self.cache_dtype,
            tp=self.tp,
        )
        return resolve_engine(config)

    def _load_rank(
        self,
        source: "ResolvedModel",
        config: EngineConfig,
        world: "World | None",
        *,
        keeps_bfloat16: bool = False,
    ) -> "tuple[LoadedModel, Draft | None]":
        """Load this rank's part of the model, and its draft."""
        model = self._load_part(source, config, world, keeps_bfloat16=keeps_bfloat16)
        return model, self.load_draft(model)

    def _load_part(
        self,
        source: "ResolvedModel",
        config: EngineConfig,
        world: "World | None",
        *,
        keeps_bfloat16: bool = False,
    ) -> "LoadedModel":
        """Load this rank's part of the model and set the number of CPU threads.

        If ``world`` is None, the whole model is loaded.
        """
        import torch

        from tokenmill.inference.loading import load_resolved
        from tokenmill.inference.quick_start import StartOptions
        from tokenmill.models.cpu_threads import count_threads

        allow_imports(self.allow_modules or ())
        num_cores = max(count_free_cores() // self.tp, 1)
        torch.set_num_threads(self.threads or num_cores)
        start = StartOptions(is_quick=True, keeps_bfloat16=keeps_bfloat16)
        if source.is_adapter:
            from tokenmill.alignment.adapter_models import load_adapter

            loaded = load_adapter(source, config, world)
        else:
            loaded = load_resolved(source, config, world=world, start=start)
        if not self.threads:
            torch.set_num_threads(count_threads(num_cores, loaded.engine.model.config, trains=False))
        return loaded


@dataclass(frozen=True, kw_only=True)
class TextOptions:
    """Options for sampling and stopping. None means that the user did not give the option."""

    max_new_tokens: Annotated[
        int,
        typer.Option(
            "--max-new-tokens",
            "--max-tokens",
            metavar="N",
            min=1,
            help="Generate at most this many tokens per answer.",
        ),
    ] = 512
    temperature: Annotated[
        float | None,
        typer.Option(
            "--temperature",
            metavar="T",
            help="Sample at this temperature. The default is 0 (greedy decoding), but `chat` takes the "
            "model's own default.",
        ),
    ] = None
    top_k: Annotated[
        int | None,
        typer.Option(
            "--top-k", metavar="N", help="Sample from the k most probable tokens. 0 keeps all tokens."
        ),
    ] = None
    top_p: Annotated[
        float | None,
        typer.Option(
            "--top-p",
            metavar="P",
            help="Sample from the most probable tokens that together have this probability.",
        ),
    ] = None
    min_p: Annotated[
        float | None,
        typer.Option(
            "--min-p",
            metavar="P",
            help="Sample from the tokens with at least this share of the top probability.",
        ),
    ] = None
    repetition_penalty: Annotated[
        float | None,
        typer.Option(
            "--repetition-penalty",
            metavar="FACTOR",
            min=0.01,
            max=100,
            help="Penalize repeated tokens by this factor. 1 means no penalty.",
        ),
    ] = None
    seed: Annotated[int, typer.Option("--seed", metavar="N", help="Use this random seed for sampling.")] = 0
    stop: Annotated[
        list[str] | None,
        typer.Option(
            "--stop", metavar="TEXT", help="End an answer at this text. You can repeat this option."
        ),
    ] = None

    def with_defaults(self, defaults: SamplingDefaults) -> "TextOptions":
        """Return these options with the model's default filled in for each one that was not given."""
        missing: dict[str, Any] = {
            name: value for name, value in defaults.values.items() if getattr(self, name) is None
        }
        # The server's API also accepts top_k=-1 for all tokens, and top_p=0 for only the most probable one.
        if missing.get("top_k") == -1:
            missing["top_k"] = 0
        if missing.get("top_p") == 0:
            missing["top_p"] = sys.float_info.min
        return replace(self, **missing)

    def sampling(self) -> SamplingConfig:
        """Return the options of the sampler, with a neutral value for each that was not given."""
        return SamplingConfig(
            temperature=self.temperature or 0.0,
            top_k=self.top_k or 0,
            top_p=1.0 if self.top_p is None else self.top_p,
            min_p=self.min_p or 0.0,
            seed=self.seed,
        )

    def request(self, model: "LoadedModel", name: str, prompt: str | Conversation | Chat) -> "TextRequest":
        """Build the generation request for a prompt."""
        from tokenmill.inference.generation.sequences import TextRequest

        penalties = Penalties(repetition=self.repetition_penalty or 1.0)
        return TextRequest(
            name=name,
            ids=prompt_ids(model.tokenizer, prompt),
            max_new_tokens=self.max_new_tokens,
            sampling=self.sampling(),
            penalties=penalties or None,
            stop_ids=model.tokenizer.special.stop_ids,
            is_over=stop_condition(model.tokenizer, self.stop or ()),
        )


def print_activity(output: Output, text: str) -> None:
    """Print a progress message about a slow part of the startup."""
    # Only on a terminal, since programs read the first lines of a server for its address.
    if sys.stderr.isatty() and not (output.quiet or output.json):
        print(text, file=sys.stderr, flush=True)


def _report_compiling(output: Output) -> contextlib.AbstractContextManager[None]:
    """Return a context that reports when Numba starts compiling.

    Compiling takes so long that it is also reported if stderr is not a terminal, unlike other activities.
    """
    if sys.stderr.isatty() or output.quiet or output.json:
        return on_first_compile(functools.partial(report_activity, COMPILING))
    return compile_notice()


@contextlib.contextmanager
def compile_notice() -> Iterator[None]:
    """Print a notice if the ``with`` block starts to compile a kernel that is not cached."""
    with on_first_compile(lambda: print(COMPILING, file=sys.stderr, flush=True)):
        yield
