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
local every, least, early, began = tonumber(ARGV[2]), tonumber(ARGV[3]), tonumber(ARGV[5]), now - ARGV[4]
local last, due = string.match(redis.call('get', record) or '', '^(%d+) (%d+)$')
last, due = tonumber(last) or 0, tonumber(due) or 0
if last - now > math.max(every, least) then -- the clock of the server was set back
  last, due = 0, 0
end
local free = math.max(began + least, last)
if held then
  redis.call('del', KEYS[1])
end
local outcome, due_before = tonumber(ARGV[6]), due
if outcome > 1 then
  due = math.max(due, outcome)
  free = math.max(free, outcome - early)
elseif outcome == 1 then
  if held or not has_lock or due <= began + early then
    -- Schedule the next run one period after this run's scheduled time, so that delays do not accumulate. If
    -- this run started far from its scheduled time, count the period from its actual start instead.
    if due > began + early or due + every <= began + 2 * early then
      due = began
    end
    due = due + every
    free = math.max(free, began + math.floor(every / 3))
  end
  free = math.max(free, due - early)
end
local ttl = math.max(free, due + every) - now
-- Record a cron run even if the next run is already due. A slow caller may still be about to start the run
-- that has just finished, and only the record stops it.
if free > now or (outcome > 1 and ttl > 0) then
  redis.call('set', record, string.format('%.0f %.0f', free, due), 'px', ttl)
  -- Store the run's start time for `redbolt who`, in a separate key because earlier versions cannot parse a
  -- longer record. This write is optional. Its key is not declared in KEYS, so an ACL user without access to
  -- it can still run jobs. The EXISTS call skips the write if a cluster is migrating these keys.
  if outcome > 0 and due ~= due_before and tonumber(redis.pcall('exists', record, record .. ':last')) then
    redis.pcall('set', record .. ':last', string.format('%.0f %.0f', due, began), 'px', ttl)
  end
end
return held and 1 or 0
