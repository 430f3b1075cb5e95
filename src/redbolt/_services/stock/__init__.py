"""The shared implementation of the sync and asyncio `Stock`. Its Lua scripts are in
``_redis/protocol/lua/stock``.

No call iterates over the reservations, so calls stay fast even if 100,000 are open or expire together. A
reservation that is confirmed, released or cancelled leaves only the record for its id. An expired reservation
also leaves its entries in the set of reserved quantities ("holds"), although its goods are available again
immediately. The next call that changes the item's count adds those goods back to the stored count. Each such
call also deletes a few expired entries.

Some items are never accessed again, so sales of other items with the same prefix delete their expired
entries. About once a second, each process that is selling checks 100 entries. As long as the process finds
expired entries, each of its sales sends one extra request to delete some. If all sales stop, the entries
remain.
"""
