"""Tasks that will not run, such as expired or lost ones, until a worker finalizes them."""
