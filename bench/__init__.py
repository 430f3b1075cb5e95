"""Compares redbolt with a C baseline and with other lock libraries: ``python -m bench``.

A *cycle* is one acquire and one release. A *row* is one benchmark case, and one line in a result table. A
*scenario* is a group of rows that are compared with each other. A *slice* is a short timed run of one row,
and a *pass* runs one slice of every row. A *peer* is a library or a row that redbolt is compared with. A
*target* is a performance bound that a row should meet.
"""
