"""Gives a final state to a task that could not store its own: a lost, removed or unknown task.

Start with `finalizer.py`. It gathers the facts with `evidence.py`, has `worker.outcome` decide, and
carries out the plan with `plans.py`, which stores the state and calls the errbacks.
`final_states.py` and `original_results.py` also apply when a run stores its own final state.
"""
