"""Shows a whole workflow, as stages or as a tree.

Start with `reader.py`, which collects its runs and messages. `layout.py` arranges them.
"""
