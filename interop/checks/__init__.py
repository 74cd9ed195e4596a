"""One module per check, found automatically.

A module defines `check(context: Context) -> str`, which returns its figures or raises. It may also define
`SUITES`, a set of "quick" and "all" (default: only "all"), and `add_options(parser)`. The first line of its
docstring appears in --help.

The rest of the docstring says what the check proves and needs. Give each check a row in scripts/checks.txt.
"""
