"""Stream engines, their input, and the faults that their checks inject."""
