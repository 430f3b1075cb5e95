-- Delete the note of an idempotent function that has not run, or has failed.
-- KEYS[1]  the note
-- ARGV[1]  the run's token
-- reply    1 if the note was deleted; 0 if it is missing, or belongs to another run
if string.match(redis.call('get', KEYS[1]) or '', '^running:%d+:(.*)') ~= ARGV[1] then
  return 0
end
return redis.call('del', KEYS[1])
