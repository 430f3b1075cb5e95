-- The shared end of transaction_commit.lua and transaction_run.lua, which have already deleted the locks. It
-- hands off each lock that has a next holder, and leaves the other locks free.
-- PUBLISH uses pcall: the user may lack permission for it, and an error would not undo the earlier writes.
for i = 1, locks do
  local channel, successor, lease = ARGV[4 * i + 1], ARGV[4 * i + 2], ARGV[4 * i + 3]
  if successor ~= '' and channel == '' then
    call('set', KEYS[i], successor, 'PX', lease)
  elseif successor ~= '' then
    call('hset', KEYS[i], successor, 1)
    call('pexpire', KEYS[i], lease)
  elseif channel ~= '' then
    redis.pcall('publish', channel, 0)
  end
end
return {ok = 'DONE'}
