"""Mutation tests: each mutant breaks one rule of the code, and a check must detect it."""
