"""Skip marks for features that some supported Kombu versions lack."""

import pytest
from kombu import Producer

needs_batches = pytest.mark.skipif(
    not hasattr(Producer, "batch"), reason="Producer.batch() requires Kombu 5.7"
)
