"""The header of a shard keeps the keys that stored shards have, so that both can be merged."""

from types import SimpleNamespace

from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.shard_header import make_header
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.manager import TaskManager


def test_header_omits_options_that_stored_headers_lack():
    config = EvaluateConfig(truncate=True, conversations=ConversationsConfig())
    backend = SimpleNamespace(engine=None, model={}, tokenizer_info={})
    manager = TaskManager(config.suite, config.formats, config.asks, [], [], config.conversations)
    described = make_header(config, backend, manager)["config"]
    assert "truncate" not in described
    assert "fallback_columns" not in described["conversations"]
