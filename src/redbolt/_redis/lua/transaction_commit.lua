-- include transaction.lua
-- Set and delete strings, and pass on the locks that guard them.
-- KEYS and ARGV begin as transaction.lua says; the keys to set are in front of those to delete   then ARGV: the values
-- reply: as transaction.lua says; each key counts as a command
local first, last = locks + 2, locks + 2 + #ARGV - at
for i = first, last do
  local kind = is_string[KEYS[i]] and 'string' or call('type', KEYS[i]).ok
  if kind ~= 'string' and kind ~= 'none' then
    return refuse('FAILED ' .. i - first + 1 .. ' WRONGTYPE it holds a ' .. kind)
  end
end
-- The first SET fails if the server is out of memory, or if this user may not write, and the first DEL if the user may
-- not delete. Both come before the data, so that all of it is written or none.
call('set', receipt, signature .. 'DONE', 'PX', 20000)
local freed = pcall('del', unpack(KEYS, 1, locks))
if fault(freed) then
  call('set', receipt, earlier, 'PX', 20000)
  return freed
end
for i = first, last do
  call('set', KEYS[i], ARGV[at + i - first], kept(KEYS[i]))
end
for i = last + 1, #KEYS do
  call('del', KEYS[i])
end
-- include transaction_end.lua
