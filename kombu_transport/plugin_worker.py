"""Former import path of `kombu_transport.report_worker`, kept for compatibility."""

from kombu_transport.worker_report import report_worker

__all__ = ["report_worker"]
