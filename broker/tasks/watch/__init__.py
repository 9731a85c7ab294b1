"""Follows many workflows together, for `watch()`.

Reading workflows takes several requests, so `tracker` counts the runs that finish afterward, and
decides when another reading is needed. `watcher` has the threads, and `updates` the iterator.
"""
