"""Whole-system verification: simulation, linearizability, generated inputs, mutants and workloads."""
