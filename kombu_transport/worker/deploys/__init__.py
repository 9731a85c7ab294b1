"""Keeps a deploy from failing tasks or losing their progress.

`declining.py` requeues a call that this worker's code cannot run, such as one with a new task name
or argument. `checkpoints.py` saves the progress of a resumable task, and stops it at a shutdown.
"""
