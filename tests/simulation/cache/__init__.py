"""Simulation level that checks clients' cached copies against a model of the true values."""
