-- include now.lua
-- Release the lock of a periodic job, and record the run. All times are in milliseconds.
-- KEYS[1]  the lock's key
-- KEYS[2]  the run record; see once_acquire.lua
-- ARGV[1]  the token
-- ARGV[2]  the period
-- ARGV[3]  the minimum time from the start of this run to the next run, even after a failure
-- ARGV[4]  how long ago the run started
-- ARGV[5]  how long before its scheduled time the next run may start
-- ARGV[6]  0 if the job failed. After a success: 1, or for a cron job the scheduled time of the next run
-- reply    1 if released; 0 if the key did not hold the token
--
-- If the caller omits the lock's key, the script only records the run. The caller then releases the lock
-- itself.
--
-- A server on which the lock is free records the run too. It may have been too slow to grant the lock, and
-- its copy of the record preserves the quorum if another server fails.
--
-- A duplicate of this request leaves the record unchanged. So does a request that arrives after a later run
-- has been recorded, which can happen if the lock was lost.
local record, has_lock = KEYS[#KEYS], #KEYS == 2
local held = has_lock and redis.call('get', KEYS[1])
if held and held ~= ARGV[1] then
  return 0
end
local every, min_interval, early_tolerance, started =
  tonumber(ARGV[2]), tonumber(ARGV[3]), tonumber(ARGV[5]), now - ARGV[4]
local stored_earliest_start, due = string.match(redis.call('get', record) or '', '^(%d+) (%d+)$')
stored_earliest_start, due = tonumber(stored_earliest_start) or 0, tonumber(due) or 0
-- Ignore a record that lies too far ahead, because the server's clock was set back.
if stored_earliest_start - now > math.max(every, min_interval) then
  stored_earliest_start, due = 0, 0
end
local earliest_start = math.max(started + min_interval, stored_earliest_start)
if held then
  redis.call('del', KEYS[1])
end
local outcome, previous_due = tonumber(ARGV[6]), due
if outcome > 1 then
  due = math.max(due, outcome)
  earliest_start = math.max(earliest_start, outcome - early_tolerance)
elseif outcome == 1 then
  if held or not has_lock or due <= started + early_tolerance then
    -- Schedule the next run one period after this run's scheduled time, so that delays do not accumulate. If
    -- this run started far from its scheduled time, count the period from its actual start instead.
    if due > started + early_tolerance or due + every <= started + 2 * early_tolerance then
      due = started
    end
    due = due + every
    earliest_start = math.max(earliest_start, started + math.floor(every / 3))
  end
  earliest_start = math.max(earliest_start, due - early_tolerance)
end
local ttl = math.max(earliest_start, due + every) - now
-- Record a cron run even if the next run is already due. A slow caller may still be about to start the run
-- that has just finished, and only the record stops it.
if earliest_start > now or (outcome > 1 and ttl > 0) then
  redis.call('set', record, string.format('%.0f %.0f', earliest_start, due), 'px', ttl)
  -- Store the run's start time for `redbolt who`, in a separate key because earlier versions cannot parse a
  -- longer record. This write is optional. Its key is not declared in KEYS, so an ACL user without access to
  -- it can still run jobs. The EXISTS call skips the write if a cluster is migrating these keys.
  if outcome > 0 and due ~= previous_due and tonumber(redis.pcall('exists', record, record .. ':last')) then
    redis.pcall('set', record .. ':last', string.format('%.0f %.0f', due, started), 'px', ttl)
  end
end
return held and 1 or 0
