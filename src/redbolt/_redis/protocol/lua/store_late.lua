-- Store the record of a run that has lost its lock. Its note proves that no later run has begun.
-- KEYS[1]  the record
-- KEYS[2]  the note, which then gives the record's age
-- ARGV[1]  the run's token
-- ARGV[2]  the record
-- ARGV[3]  how long to keep it, in milliseconds
-- reply    the status OK; LOST if the note is gone
local record = redis.call('get', KEYS[1])
if not record and string.match(redis.call('get', KEYS[2]) or '', '^running:%d+:(.*)') == ARGV[1] then
  record = ARGV[2]
elseif record ~= ARGV[2] then
  return redis.status_reply('LOST')
end
-- A repeated call writes again, so that the replicas confirm it.
redis.call('set', KEYS[1], record, 'PX', ARGV[3])
redis.call('set', KEYS[2], ARGV[3], 'PX', ARGV[3])
return redis.status_reply('OK')
