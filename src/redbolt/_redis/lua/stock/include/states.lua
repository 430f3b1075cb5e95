-- Each item with reservations has a field in the states hash, with the value "since powers":
--   since   reservations that expired by this time have been added back to the count. Their sorted-set
--           members are deleted a few at a time.
--   powers  every reserved quantity of the item is less than 2^powers; see members.lua
-- The field with the empty name holds the common state, "since cursor": the latest `since` of all deleted
-- states, and the scan cursor of abandoned.lua.

-- Return `since` and `cursor` from the field that all items share, which is described above.
local function common_state(call)
  local since, cursor = string.match(redis.call('hget', call.states, '') or '0 ', '^(%d+) (.*)')
  return tonumber(since), cursor
end

-- Return an item's `since` and `powers`. Pass `state` if the item's field has already been read.
local function state_of(call, article, state)
  state = state or redis.call('hget', call.states, article)
  if not state then
    return common_state(call), 0
  end
  local since, powers = string.match(state, '(%d+) (%d+)')
  return tonumber(since), tonumber(powers)
end

-- Return the current time for expiry checks on the items in `goods`. Even if the clock is set back, the
-- result is never earlier than the last time that any of these items had expired reservations returned.
local function time_for(call, goods)
  local time = now_ms(call)
  for article in pairs(goods) do
    time = math.max(time, (state_of(call, article)))
  end
  return time
end
