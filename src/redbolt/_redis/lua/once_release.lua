-- include now.lua
-- Release the lock of a periodic job, and record the run. All times are in milliseconds.
-- KEYS[1]  the lock's key
-- KEYS[2]  the run record; see once_acquire.lua
-- ARGV[1]  the token
-- ARGV[2]  the period
-- ARGV[3]  the minimum time from the start of this run to the next run, even after a failure
-- ARGV[4]  how long ago the run started
-- ARGV[5]  how early the next run may start
-- ARGV[6]  0 if the job failed; otherwise 1, or for a cron schedule the time of the next run
-- reply    1 if released; 0 if the key did not hold the token
--
-- If the run record is the only key, the script only records the run; the holder releases the lock
-- afterwards.
-- The run is recorded even on a server that was too slow to grant the lock, so that a quorum still has the
-- record if another server fails.
-- The request may arrive twice or, if the lock was lost, after the release of a later run. In both cases it
-- leaves the record unchanged.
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
    -- A late or early run does not shift the schedule, unless the next run would then follow immediately.
    if due > began + early or due + every <= began + 2 * early then
      due = began
    end
    due = due + every
    free = math.max(free, began + math.floor(every / 3))
  end
  free = math.max(free, due - early)
end
local ttl = math.max(free, due + every) - now
-- Record a cron run even if the next run is already due. Another caller may have read the clock earlier, and
-- would otherwise repeat this run.
if free > now or (outcome > 1 and ttl > 0) then
  redis.call('set', record, string.format('%.0f %.0f', free, due), 'px', ttl)
  -- Store the start time, which only `redbolt who` reads. It needs a separate key, because earlier versions
  -- reject a third number in the record. The key is not declared in KEYS, so that an ACL user without access
  -- to it can still run jobs. During a slot migration, EXISTS fails if the key may be on the other server,
  -- and the write is then skipped.
  if outcome > 0 and due ~= due_before and tonumber(redis.pcall('exists', record, record .. ':last')) then
    redis.pcall('set', record .. ':last', string.format('%.0f %.0f', due, began), 'px', ttl)
  end
end
return held and 1 or 0
