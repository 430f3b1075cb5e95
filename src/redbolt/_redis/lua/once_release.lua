-- include now.lua
-- Release the lock of a job that runs once in a period, and remember the run.
-- KEYS[1] the lock   KEYS[2] what is remembered; see once_acquire   ARGV[1] token   and in milliseconds: ARGV[2] the
-- period   ARGV[3] for how long the job may not run again in any case   ARGV[4] how long ago the run has begun
-- ARGV[5] by how much the next run may come early   ARGV[6] 0 if the job has failed; otherwise 1, or for a cron
-- schedule the time of the next run
-- reply: 1 released, 0 the token was gone
-- With only the second key, the run is remembered for a holder who releases the lock afterwards.
-- A server that was too slow to set the token remembers the run as well, so that a quorum does when another one fails.
-- It may arrive twice, or after the release of a later run if the lock was lost: then it leaves what is remembered.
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
    -- A run that begins late or early does not move the ones that follow, unless the next one would come at once.
    if due > began + early or due + every <= began + 2 * early then
      due = began
    end
    due = due + every
    free = math.max(free, began + math.floor(every / 3))
  end
  free = math.max(free, due - early)
end
local ttl = math.max(free, due + every) - now
-- A scheduled run is recorded even if the next one is due: a caller may have read the clock before that.
if free > now or (outcome > 1 and ttl > 0) then
  redis.call('set', record, string.format('%.0f %.0f', free, due), 'px', ttl)
  -- Only for `redbolt who`. Earlier versions allow no third number in the record. The key is not declared, so that a
  -- user without access to it can still run jobs. EXISTS fails if a moving slot may have it on the other server.
  if outcome > 0 and due ~= due_before and tonumber(redis.pcall('exists', record, record .. ':last')) then
    redis.pcall('set', record .. ':last', string.format('%.0f %.0f', due, began), 'px', ttl)
  end
end
return held and 1 or 0
