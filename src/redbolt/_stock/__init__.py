"""The keys and calls of a `Stock`, for threads and tasks. Its scripts are in ``_redis/lua/stock``.

No call goes through the reservations one by one, so calls stay short even if 100,000 are open or expire
together. A reservation that is confirmed, released or cancelled leaves only its id. One that expires also
leaves its entries in the list of reservations, although its goods are for sale at once. The next call that
changes the article's count adds them to its key, and each such call deletes a few expired entries.

Some articles are never asked for again, so the sales of others with the same prefix clean up after them.
About once a second, each process that is selling checks 100 entries. As long as it finds expired ones, each
of its sales sends one extra request to delete some. If nothing is sold any more, the entries stay.
"""
