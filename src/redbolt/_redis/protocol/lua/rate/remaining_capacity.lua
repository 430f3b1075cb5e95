-- Part of rate.lua. Find the limit with the least capacity left, ignoring quotas, and set these variables:
--   limit      the count that this limit allows per period
--   remaining  its remaining capacity
--   reset      the time until its oldest booking leaves the window
-- If the call is booked, the values describe the moment just after its booked time.
local limit, remaining, reset
do
  local log = logs[1]
  local now, latest, sum, weight = log[1], log[2], log[3], 0
  if books then
    now, weight = now + wait, log[4]
  end
  for index = 1, unpack_from('>d', demand, 9) do
    local count, period = unpack_from('>dd', demand, 1 + 16 * index)
    local start = now - period
    -- Find the running total before the window, and the time of the first booking in the window.
    local before, first = sum, books and now
    if oldest and latest > start then
      before, first = 0, nil
      for rank = 1, #oldest do
        local at, up_to = unpack_from('>dd', oldest[rank])
        if at > start then
          first = at
          break
        end
        before = up_to
      end
      -- If none of the oldest bookings is in the window, do an exponential search from the newest booking,
      -- followed by a binary search.
      local inside, outside = 1, first and 2
      first = first or latest
      while outside ~= inside + 1 do
        local rank = outside and math.floor((inside + outside) / 2) or 2 * inside
        local rank_text = format('%d', -rank)
        local member = call('zrange', KEYS[1], rank_text, rank_text)[1]
        local at, up_to = start, before
        if member then
          at, up_to = unpack_from('>dd', member)
        end
        if at > start then
          inside, first = rank, at
        else
          outside, before = rank, up_to
        end
      end
    end

    local left, until_reset = count - (sum - before) - weight, first and first - start or 0
    if left < 0 then
      left = 0
    end
    if not limit or left < remaining or left == remaining and until_reset > reset then
      limit, remaining, reset = count, left, until_reset
    end
  end
end
