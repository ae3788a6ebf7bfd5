"""Tests that search for faults: chaos, simulation, fuzzing, clusters, packet loss and mutants."""
