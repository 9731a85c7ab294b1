"""Linearizability checkers for recorded histories of lock and cache operations.

Clients and a fenced register record what they observe (history.py, register.py). A lock history is
then checked in two ways:

- rules.py finds the violations that time intervals and tokens alone reveal.
- search.py searches for a valid order of each lock's operations, using the model in model.py, which
  shares no code with the product.
"""
