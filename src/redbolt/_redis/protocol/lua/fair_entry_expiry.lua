-- Compute when the queue entries of a fair lock will expire if they are refreshed now. Returns a table of
-- expiry times by owner, and the expiry time for all owners that are not in the table. The scan of the queue
-- stops at the owner `last`, if given.
local function entry_expiries(queue, timeouts, entry_ttl_ms, last)
  local by_owner, expiry = {}, now + entry_ttl_ms
  if tonumber(redis.call('zrange', timeouts, -1, -1, 'WITHSCORES')[2] or 0) > expiry then
    -- Redisson clients have a long queue timeout, usually 5 minutes. When such a client acquires the lock or
    -- gives up, it subtracts that timeout from the expiry time of every other entry. Compensate by adding 5
    -- minutes for each Redisson waiter ahead. An owner name without "@" belongs to Redisson.
    for _, other in ipairs(redis.call('lrange', queue, 0, -1)) do
      if other == last then
        break
      elseif not string.find(other, '@', 1, true) then
        expiry = math.max(expiry + 300000, tonumber(redis.call('zscore', timeouts, other) or 0) + entry_ttl_ms)
      end
      by_owner[other] = expiry
    end
  end
  return by_owner, expiry
end
