"""Mutation tests: known bugs of real systems, injected one at a time to test the test suite.

edit       temporarily patches the source of a product function
mutant     the registry, with one function per bug whose docstring describes it
judges     the simulations and tests that must detect the mutants
<others>   the mutants, grouped by the part of the product that they affect
"""
