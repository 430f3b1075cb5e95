-- Adds and removes an order's holds, which are its reserved quantities of each item. Needs receipts.lua,
-- members.lua, states.lua and shrink.lua.

local function add_holds(call, order)
  for article, quantity in pairs(order.goods) do
    local members, needed = members_of(article, quantity, order.ends, order.customer, order.id)
    for i = 1, #members do
      write('zadd', call.holds, '0', members[i])
    end

    local since, powers = state_of(call, article)
    if needed > powers then
      write('hset', call.states, article, string.format('%d %d', since, needed))
    end
  end
end

local function remove_holds(call, order)
  for article, quantity in pairs(order.goods) do
    local members = members_of(article, quantity, order.ends, order.customer, order.id)
    write('zrem', call.holds, unpack(members))
  end
end

-- Clean up the states hash for each item in `goods`; see shrink.lua. Call this after `remove_holds`, and
-- after any `add_holds` that follows it.
local function shrink_states(call, goods)
  for article in pairs(goods) do
    shrink_state(call, article, state_of(call, article))
  end
end
