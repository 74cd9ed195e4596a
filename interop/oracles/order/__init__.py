"""Records list-append transactions under faults and DDL, and checks their history. Start at run.py."""
