"""An lm-eval model class that runs on tokenmill's engine.

Importing this module registers it with lm-eval under the name ``tokenmill``.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.config.values import build
from tokenmill.errors import ConfigError
from tokenmill.evaluation.harness.answering import HarnessAnswerer
from tokenmill.evaluation.harness.catalog import lm_eval
from tokenmill.evaluation.harness.folder import HarnessItem, conversation_text
from tokenmill.evaluation.harness.prepare import request_of
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.loading import load_model
from tokenmill.parallel.devices import threads

_LM: Any = lm_eval("api.model").LM
_CHUNK = 2048
"""Number of items that are passed to the engine together."""


class TokenmillLM(_LM):  # type: ignore[misc]
    """An lm-eval model that runs a checkpoint, run, Hugging Face model or GGUF file on tokenmill's engine.

    Args:
        pretrained: the model, as ``tokenmill generate`` takes it.
        tokenizer: the tokenizer. Empty uses the model's own.
        seed: sampling seed.
        chat_template_args: variables of the chat template.
        allow_modules: modules that a checkpoint may import for its custom layers, separated by spaces.
        options: fields of ``EngineConfig``. lm-eval's batch sizes have no effect: batching is continuous.

    Raises:
        ConfigError: no model is named, or an option is unknown.
    """

    def __init__(
        self,
        pretrained: str = "",
        tokenizer: str = "",
        seed: int = 0,
        chat_template_args: Mapping[str, Any] | None = None,
        allow_modules: str = "",
        **options: Any,
    ) -> None:
        super().__init__()
        if not pretrained:
            raise ConfigError(
                "no model was specified", where="--model_args", fix="--model_args pretrained=MODEL"
            )
        options = {
            key: value for key, value in options.items() if key not in ("batch_size", "max_batch_size")
        }
        if options.get("device") == "cuda:0":  # lm-eval's default, also on a machine without a GPU
            del options["device"]
        self._model = load_model(
            pretrained,
            build(EngineConfig, options, "--model_args"),
            tokenizer=tokenizer,
            allow_modules=allow_modules.split(),
        )
        self._answerer = HarnessAnswerer(self._model.engine, self._model.tokenizer, seed, chat_template_args)

    @property
    def tokenizer_name(self) -> str:
        """The key of lm-eval's request cache. It is constant, since the requests suit every tokenizer."""
        return "tokenmill"

    def chat_template(self, chat_template: bool | str = False) -> str | None:
        """The model's chat template, for lm-eval's results."""
        return self._model.tokenizer.special.chat_template if chat_template else None

    def apply_chat_template(
        self, chat_history: Sequence[Mapping[str, str]], add_generation_prompt: bool = True
    ) -> str:
        """Embed a conversation in a text as messages. The template is applied later, when it is answered."""
        return conversation_text(chat_history, add_generation_prompt)

    def loglikelihood(self, requests: Sequence[Any]) -> list[tuple[float, bool]]:
        """Log-probability of each continuation, and whether greedy decoding generates it."""
        return [(logprob, is_greedy) for logprob, is_greedy in self._answers(requests)]

    def loglikelihood_rolling(self, requests: Sequence[Any]) -> list[float]:
        """Log-probability of each whole text."""
        return self._answers(requests)

    def generate_until(self, requests: Sequence[Any]) -> list[str]:
        """The generated answer to each request, without reasoning."""
        return self._answers(requests)

    def _answers(self, instances: Sequence[Any]) -> list[Any]:
        """Answer lm-eval's request instances, in order. lm-eval lists a request once for each repeat."""
        places: dict[tuple[Any, Any], list[int]] = {}
        for place, instance in enumerate(instances):
            places.setdefault((instance.task_name, instance.doc_id), []).append(place)
        items = [
            HarnessItem(
                task=str(task),
                id=str(number),
                prompt_version="",
                requests=[request_of(instances[place]) | {"repeats": 1} for place in own],
            )
            for (task, number), own in places.items()
        ]
        owned = {(item.task, item.id): own for item, own in zip(items, places.values(), strict=True)}
        chunks = (items[start : start + _CHUNK] for start in range(0, len(items), _CHUNK))
        answers: dict[int, Any] = {}
        with threads(self._model.engine.config.num_threads):
            for chunk in chunks:
                for record in self._answerer.records(chunk):
                    pairs = zip(owned[record["task"], record["id"]], record["responses"], strict=True)
                    answers |= {place: answer for place, (answer,) in pairs}
        return [answers[place] for place in range(len(instances))]


# Load lm-eval's own models first, because it registers them only while its registry is empty.
lm_eval("models")
lm_eval("api.registry").register_model("tokenmill")(TokenmillLM)
