-- When the places of some owners in the queue of a fair lock end, if they are confirmed now: a table by owner, and the
-- end for those that it lacks. `last` is the last owner of interest, or nil.
local function ends_of_places(queue, places, patience, last)
  local by_owner, ends = {}, now + patience
  if tonumber(redis.call('zrange', places, -1, -1, 'WITHSCORES')[2] or 0) > ends then
    -- A client of Redisson has a long patience, usually 5 minutes. It takes that off all other places when it gets the
    -- lock or gives up. Owners of redbolt have an "@".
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
