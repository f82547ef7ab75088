"""An import-linter contract that lists what is allowed, so that a new package is forbidden by default."""

from typing import Any

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output


class AllowlistContract(Contract):
    """``source`` may depend on only the ``allowed`` children of ``target``, directly or through other modules."""

    # import-linter replaces each field with its configured value.
    source: Any = fields.StringField()
    target: Any = fields.StringField()
    allowed: Any = fields.ListField(subfield=fields.StringField())

    def check(self, graph: ImportGraph, verbose: bool, **_: Any) -> ContractCheck:
        """Find an import chain to each forbidden package."""
        forbidden = graph.find_children(self.target) - {f"{self.target}.{name}" for name in self.allowed}
        chains = [
            chain
            for package in sorted(forbidden)
            if (chain := graph.find_shortest_chain(self.source, package, as_packages=True))
        ]
        return ContractCheck(kept=not chains, metadata={"chains": chains})

    def render_broken_contract(self, check: ContractCheck) -> None:
        """Print the chains."""
        for chain in check.metadata["chains"]:
            output.print_error(" -> ".join(chain))
