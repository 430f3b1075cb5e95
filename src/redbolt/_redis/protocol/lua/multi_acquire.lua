-- Acquire several plain locks with one token, but only if all of them are free.
-- KEYS     the locks' keys; duplicates are allowed
-- ARGV[1]  the token
-- ARGV[2]  the TTL in milliseconds
-- reply    1 if all were acquired; 0 if any of them is held
if redis.call('exists', unpack(KEYS)) > 0 then
  return 0
end
for _, key in ipairs(KEYS) do
  redis.call('set', key, ARGV[1], 'PX', ARGV[2])
end
return 1
