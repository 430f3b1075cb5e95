-- Compute when the queue entries of a fair lock will expire if they are refreshed now. Returns a table of
-- expiry times by owner, and the expiry time for all owners that are not in the table. The scan of the queue
-- stops at the owner `last`, if given.
local function ends_of_places(queue, places, patience, last)
  local by_owner, ends = {}, now + patience
  if tonumber(redis.call('zrange', places, -1, -1, 'WITHSCORES')[2] or 0) > ends then
    -- Redisson clients have a long queue timeout, usually 5 minutes. When such a client acquires the lock or
    -- gives up, it subtracts that timeout from the expiry time of every other entry. Compensate by adding 5
    -- minutes for each Redisson waiter ahead. An owner name without "@" belongs to Redisson.
    for _, other in ipairs(redis.call('lrange', queue, 0, -1)) do
      if other == last then
        break
      elseif not string.find(other, '@', 1, true) then
        ends = math.max(ends + 300000, tonumber(redis.call('zscore', places, other) or 0) + patience)
      end
      by_owner[other] = ends
    end
  end
  return by_owner, ends
end
