"""Sets up secured nodes from a cluster file, by writing the settings that an operator would."""
