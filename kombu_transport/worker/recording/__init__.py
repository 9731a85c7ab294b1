"""Records how a run has ended: its row in the task history, and its state in the result backend.

Start with `records.py`, which builds the row. `pending_results.py` delays the acknowledgement until
the result is confirmed. The other modules each handle one special case.
"""
