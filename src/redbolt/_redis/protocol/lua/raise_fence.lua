-- Raise a fence counter to a minimum value.
-- KEYS[1]  the counter
-- ARGV[1]  the minimum value
-- ARGV[2]  the counter's TTL in milliseconds, set only if the counter is raised
-- reply    1
if tonumber(redis.call('get', KEYS[1]) or 0) < tonumber(ARGV[1]) then
  redis.call('set', KEYS[1], ARGV[1], 'PX', ARGV[2])
end
return 1
