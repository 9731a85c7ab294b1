"""The public names that `broker` defines, behind the check for an application's own `broker`."""

import raftmq._require_broker  # noqa: F401
from broker.client import *
from broker.text.secret_arguments import SECRET_NAMES as SECRET_NAMES
from broker.version import __version__ as __version__
lazy from broker.client.aio import AsyncElection as AsyncElection
lazy from broker.client.aio import AsyncLeadership as AsyncLeadership
lazy from broker.client.aio import AsyncLock as AsyncLock
lazy from broker.client.aio import AsyncLocks as AsyncLocks
lazy from broker.client.aio_cache import AsyncCache as AsyncCache
lazy from broker.client.aio_cache import AsyncMemoized as AsyncMemoized
lazy from broker.tasks.watch.updates import WorkflowUpdates as WorkflowUpdates
lazy from broker.tasks.workflow.status_views import RunningStep as RunningStep
lazy from broker.tasks.workflow.status_views import StepFailure as StepFailure
lazy from broker.tasks.workflow.status_views import WorkflowState as WorkflowState
lazy from broker.tasks.workflow.status_views import WorkflowStatus as WorkflowStatus
lazy from broker.wire.cancellations import Cancellation as Cancellation
