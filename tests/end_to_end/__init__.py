"""A test with real parts for each promise of README.md that one machine can keep."""
