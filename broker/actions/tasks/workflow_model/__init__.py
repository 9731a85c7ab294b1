"""The steps of a workflow and its verdict, which every reader of workflows shares. Does no I/O."""
