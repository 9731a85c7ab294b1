"""The depth, age and rates of queues over time, for charts. Task runs are in `services.history`.

Start with `recorder.py`, which takes the samples. None of this is replicated through the log.
"""
