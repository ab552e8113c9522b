"""A datatrove script with a team's own blocks, for tools.compare.datatrove_scripts.

    custom_peer.py FOLDER_OF_DOCUMENTS

It has a block with state, a subclass of a stock filter, a lambda and a function. Its second stage depends on
the value that the first one's ``run`` returns, and has a rank without input.
"""

import sys

from datatrove.data import Document, DocumentsPipeline
from datatrove.executor import LocalPipelineExecutor
from datatrove.pipeline.base import PipelineStep
from datatrove.pipeline.filters import FineWebQualityFilter, LambdaFilter
from datatrove.pipeline.readers import JsonlReader
from datatrove.pipeline.writers import JsonlWriter


class Numbering(PipelineStep):
    """Numbers documents, which shows whether every rank gets a fresh copy of the block."""

    name = "Numbering"

    def __init__(self) -> None:
        super().__init__()
        self.count = 0

    def run(self, data: DocumentsPipeline, rank: int = 0, world_size: int = 1) -> DocumentsPipeline:
        """Note each document's place."""
        for document in data:
            self.count += 1
            document.metadata["place"] = [rank, world_size, self.count]
            self.stat_update("lines", value=document.text.count("\n"))
            yield document


class NoQuestions(FineWebQualityFilter):
    """Decides otherwise than its parent, so it must not be replaced."""

    def filter(self, document: Document) -> bool | tuple[bool, str]:
        """Drop documents with a question mark."""
        return (False, "question") if "?" in document.text else True


def shout(data: DocumentsPipeline, rank: int = 0, world_size: int = 1) -> DocumentsPipeline:
    """A function as a block."""
    for document in data:
        document.text = document.text.upper()
        yield document


def main() -> None:
    """Run both stages."""
    questions = NoQuestions(exclusion_writer=JsonlWriter("questions"))
    first = [JsonlReader(sys.argv[1]), Numbering(), questions, JsonlWriter("numbered", compression=None)]
    stats = LocalPipelineExecutor(first, tasks=4, workers=2, logging_dir="logs/first").run()
    mean_length = stats.stats[-1]["doc_len"].mean
    long = LambdaFilter(lambda document: len(document.text) > mean_length, JsonlWriter("short"))
    second = [JsonlReader("numbered"), long, shout, JsonlWriter("long")]
    LocalPipelineExecutor(second, tasks=5, workers=1, logging_dir="logs/second").run()


if __name__ == "__main__":
    main()
