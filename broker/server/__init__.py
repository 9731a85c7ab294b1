"""The node process: connects the sans-I/O core and services to sockets, a disk and a clock.

Start with `node.py`, the event loop. It drives `engine.py`, whose steps are in `iteration.py`.

    Starting     `process` runs a node, and `startup` picks `bootstrap`, `joining` or `rebuilding`
    Resources    `resources` measures disk and memory, `pressure_updates` reacts to a shortage,
                 and `space` deletes expendable data
    Monitoring   `health_indicators` and `limit_usage` measure what `broker.health` checks
"""
