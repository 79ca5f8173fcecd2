"""Compares our VMM with others: see docs/benchmarks/vmm.md."""
