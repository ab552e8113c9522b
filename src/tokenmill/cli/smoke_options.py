"""The options of ``--smoke-test`` that ``submit`` and ``map`` share, and the test's first message."""

from dataclasses import dataclass

from tokenmill.api.options import SmokeSecondsOption, SmokeTestOption, print_warning
from tokenmill.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class CommandSmokeOptions:
    """The options that test a user's own command on this machine."""

    smoke_test: SmokeTestOption = False
    smoke_seconds: SmokeSecondsOption = None

    def begin_smoke_test(self) -> None:
        """Check the options. In a smoke test, say before anything else where the command writes."""
        if self.smoke_seconds and not self.smoke_test:
            raise ConfigError("--smoke-seconds has no effect without --smoke-test", fix="add --smoke-test")
        if self.smoke_test:
            print_warning(
                "YOUR COMMAND REALLY RUNS in this smoke test, and writes its files where it always does. "
                "tokenmill itself writes only to a scratch folder, and submits and sends nothing."
            )
