-- Note that an idempotent function is about to run; see redbolt._services.idempotent.notes.
-- KEYS[1]  the lock
-- KEYS[2]  the record
-- KEYS[3]  the note
-- ARGV[1]  the token
-- ARGV[2]  how long to keep the note, in milliseconds
-- reply    the status OK; LOST if the caller lacks the lock; OTHER if another run has left a record or a note
if redis.call('get', KEYS[1]) ~= ARGV[1] then
  return redis.status_reply('LOST')
end
local token = string.match(redis.call('get', KEYS[3]) or '', '^running:%d+:(.*)')
if (token and token ~= ARGV[1]) or redis.call('exists', KEYS[2]) == 1 then
  return redis.status_reply('OTHER')
end
redis.call('set', KEYS[3], 'running:' .. ARGV[2] .. ':' .. ARGV[1], 'PX', ARGV[2])
return redis.status_reply('OK')
