"""A taskset of verifiers with a harness of its own, since the built-in ones install packages."""

import httpx
import verifiers.v1 as vf

__all__ = ["EchoHarness", "EchoTaskset"]


class EchoData(vf.TaskData):
    word: str


class EchoTask(vf.Task[EchoData]):
    @vf.reward(weight=2.0)
    async def repeated(self, trace: vf.Trace) -> float:
        if trace.last_reply == "crash":
            raise ValueError("the reward has crashed")
        return float(trace.last_reply == self.data.word)

    @vf.reward(weight=0.5)
    async def short(self, trace: vf.Trace) -> float:
        return float(len(trace.last_reply) < 5)


class NamedTask(EchoTask):
    @property
    def key(self):
        return self.data.name


class EchoConfig(vf.TasksetConfig):
    words: tuple[str, ...] = ("one", "two", "one")
    has_own_keys: bool = False


class EchoTaskset(vf.Taskset[EchoTask, EchoConfig]):
    def load(self):
        kind = NamedTask if self.config.has_own_keys else EchoTask
        for number, word in enumerate(self.config.words):
            yield kind(EchoData(prompt=f"Say {word}.", word=word, name=f"task {number}"), self.config.task)


class EchoHarness(vf.Harness[vf.HarnessConfig]):
    EXECUTES_CODE = False
    NEEDS_CONTAINER = False

    async def launch(self, ctx, trace, runtime, endpoint, secret, mcp_urls, data):
        body = {"model": ctx.model, "messages": [{"role": "user", "content": data.prompt}]}
        async with httpx.AsyncClient(trust_env=False, timeout=None) as client:
            headers = {"Authorization": f"Bearer {secret}"}
            response = await client.post(f"{endpoint}/chat/completions", json=body, headers=headers)
        return vf.ProgramResult(exit_code=int(response.is_error), stdout=response.text, stderr="")
