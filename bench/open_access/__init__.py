"""The parts of bench/open."""
