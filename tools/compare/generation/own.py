"""tokenmill's side of compare/generation; a spawned rank cannot import a package's ``__main__``."""

from tokenmill.checkpoint import open_folder
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher, TextRequest
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.parallel.collectives import World

MAX_TEXTS = 32
Texts = list[list[int]]


def together(engine: Engine, prompts: Texts, num_new: int, sampling: SamplingConfig) -> Texts:
    """Generate with staggered starts, so that requests join a running batch."""
    batcher, texts = Batcher(engine, max_rows=MAX_TEXTS), []
    for number, ids in enumerate(prompts):
        request = TextRequest(name=str(number), ids=tuple(ids), max_new_tokens=num_new, sampling=sampling)
        texts.append(batcher.add(request))
        if number % 3 == 0:
            batcher.step()
    while batcher.num_waiting or batcher.num_growing:
        batcher.step()
    return [text.ids for text in texts]


def alone(engine: Engine, prompts: Texts, num_new: int, sampling: SamplingConfig) -> Texts:
    """Texts one by one."""
    result = []
    for number, ids in enumerate(prompts):
        batcher = Batcher(engine)
        request = TextRequest(name=str(number), ids=tuple(ids), max_new_tokens=num_new, sampling=sampling)
        text = batcher.add(request)
        while batcher.num_waiting or batcher.num_growing:
            batcher.step()
        result.append(text.ids)
    return result


def by_gang(world: World, folder: str, prompts: Texts, num_new: int) -> Texts:
    """Texts of one rank."""
    engine = Engine.from_checkpoint(open_folder(folder), EngineConfig(), world)
    return together(engine, prompts, num_new, SamplingConfig())
