-- Set for how much longer an owner writes. If it reads as well, the lock does not live shorter than before.
-- KEYS[1] the lock's key   ARGV[1] the owner   ARGV[2] milliseconds, above 0   reply: 1 done, 0 the owner does not write
if redis.call('hexists', KEYS[1], ARGV[1]) == 0 then
  return 0
end
if redis.call('hlen', KEYS[1]) == 2 or redis.call('pttl', KEYS[1]) < tonumber(ARGV[2]) then
  redis.call('pexpire', KEYS[1], ARGV[2])
end
return 1
