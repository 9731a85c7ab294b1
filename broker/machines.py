"""Former import path of `broker.client.Outcome`, kept for compatibility."""

import sys

from broker.wire import commands

sys.modules[f"{__name__}.commands"] = commands
